// What a newcomer does first: `npm start`.

import { spawn } from "node:child_process";
import { once } from "node:events";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { App, launch } from "./browser.js";
import { SLOW, until } from "./support.js";

const FOLDER = fileURLToPath(new URL("..", import.meta.url));

test("npm start prints an address at which two windows of one browser can talk", SLOW, async (t) => {
  const start = spawn("npm", ["start"], { cwd: FOLDER, detached: true, stdio: ["ignore", "pipe", "inherit"] });
  const browser = await launch();
  t.after(async () => {
    // Ctrl-C reaches the whole process group.
    if (start.pid) process.kill(-start.pid, "SIGINT");
    await Promise.all([once(start, "close"), browser.close()]);
  });
  let output = "";
  start.stdout.on("data", (chunk: Buffer) => (output += chunk.toString()));
  await until("the address is printed", () => output.includes("second window"));

  const context = await browser.newContext();
  const first = await (await App.open(context, /http:\S+/.exec(output)?.[0] ?? "")).enter("Alice");
  const { link, code } = await first.invite();
  const second = await (await App.open(context, link)).enter("Bob", code);
  await second.say("hello");
  await first.shows(".message", "hello");
});
