// A program in Node ends once it has closed its room.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";
import { SLOW, until, World } from "./support.js";

const CLOSER = fileURLToPath(new URL("closer.ts", import.meta.url));

test("a program ends after closing its room, although the relay has fallen silent", SLOW, async (t) => {
  const world = await World.start(t);
  await (await world.found("Ana")).close();
  const link = await world.link();

  const env = { ...process.env, STORE: join(world.relay.folder, "devices", "Ana"), RELAY: link.url };
  const program = spawn(process.execPath, ["--import", "tsx", CLOSER], { env, stdio: ["pipe", "pipe", "inherit"] });
  world.atEnd(() => program.kill());
  await once(program.stdout, "data");

  link.kill();
  program.stdin.end();
  await until("the program has ended", () => program.exitCode !== null);
  assert.equal(program.exitCode, 0);
});
