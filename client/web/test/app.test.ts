// The app in Chromium, with a real relay and the Rust example.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { readdir, readFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import type { Browser } from "playwright-core";
import { Tag } from "../src/relay/frames.js";
import { program } from "../tools/relay.js";
import { App, launchFor, microphoneWithTone, serve, TONE_HZ } from "./browser.js";
import { SLOW, until, warnings, World } from "./support.js";

const chatProgram = program("CHAT_PROGRAM", ["--example", "chat"], "examples/chat");

async function found(world: World, browser: Browser, site: string): Promise<App> {
  const { link, code } = world.relay.firstInvite;
  return (await App.open(await browser.newContext(), `${site}#${link}&code=${code}`)).enter("Alice Adams");
}

async function add(browser: Browser, host: App, name: string): Promise<App> {
  const { link, code } = await host.invite();
  return (await App.open(await browser.newContext(), link)).enter(name, code);
}

function startChat(world: World, name: string, { link, code }: { link: string; code: string }) {
  const child = spawn(chatProgram, [name, link, code]);
  world.atEnd(() => child.kill());
  const chat = { output: "", exited: once(child, "close"), say: (text: string) => child.stdin.write(`${text}\n`) };
  for (const stream of [child.stdout, child.stderr])
    stream.on("data", (chunk: Buffer) => (chat.output += chunk.toString()));
  return chat;
}

test(
  "two browsers and the Rust example see every message once and in order, across a crash of the relay",
  SLOW,
  async (t) => {
    const world = await World.start(t, { WEALD_RELAY_LOG_LEVEL: "debug" });
    const browser = await launchFor(world);
    const alice = await found(world, browser, await serve(world));
    await alice.say("a secret from before");
    const rust = startChat(world, "Rusty Ferris", await alice.invite());
    await until("the example is in", () => rust.output.includes("you are in the room with Alice Adams"));
    const bob = await add(browser, alice, "Bobby Brown");

    // Alice's first message is from before the others joined, so they cannot read it.
    const speakers = { "Alice Adams": alice, "Bobby Brown": bob, "Rusty Ferris": rust };
    const said: string[] = [];
    const round = async () => {
      for (let turn = 0; turn < 3; turn++) {
        for (const [name, speaker] of Object.entries(speakers)) {
          const text = `<b>secret</b> number ${said.length} é`;
          said.push(`${name}: ${text}`);
          await speaker.say(text);
        }
      }
    };
    await round();
    await world.relay.kill();
    await alice.shows("#problem", /cannot be reached. Check your network/);
    await round();
    await bob.shows(".pending", `number ${said.length - 2} `);
    await bob.page.reload();
    await world.relay.run();
    await round();

    const rustLines = () => rust.output.split("\n").filter((line) => line.includes(": "));
    for (const [reader, lines] of [
      ["Alice Adams", async () => (await alice.lines()).slice(1)],
      ["Bobby Brown", () => bob.lines()],
      ["Rusty Ferris", rustLines],
    ] as const) {
      for (const author of Object.keys(speakers).filter((name) => reader !== "Rusty Ferris" || name !== reader)) {
        const of = (all: string[]) => all.filter((line) => line.startsWith(author));
        await until(`${reader} has the last of ${author}`, async () => of(await lines()).at(-1) === of(said).at(-1));
        assert.deepEqual(of(await lines()), of(said));
      }
    }

    // A picture crosses too, and its bytes are searched for below. Bob's page may have stopped at what he had missed.
    await bob.page.locator("#latest").dispatchEvent("click");
    const picture = await alice.page.locator("header img").screenshot();
    await alice.page.locator("#picture").setInputFiles({ name: "secret.png", mimeType: "image/png", buffer: picture });
    await bob.page.waitForFunction(() => document.querySelector<HTMLImageElement>(".message img")?.naturalWidth === 24);

    // OpenMLS follows a removal, whose commit has a path, and is then removed itself.
    const remove = async (name: string) => {
      await alice.page.getByLabel(`Remove ${name}`).click();
      await alice.page.locator("#confirm-removal").click();
      await alice.shows(".notice", `${name} was removed`);
    };
    await remove("Bobby Brown");
    await bob.shows("#problem", /removed from the room.*ask a host/);
    await alice.say("a secret without Bob");
    await until("the example has it", () => rust.output.includes("Alice Adams: a secret without Bob"));
    await remove("Rusty Ferris");
    assert.deepEqual(await rust.exited, [1, null]);

    assert.doesNotMatch(rust.output, /withheld|contradicts|could not be read/);
    for (const app of [alice, bob]) {
      assert.equal(await app.page.locator(".warning, .message b").count(), 0);
      assert.deepEqual(app.errors, []);
    }

    await world.relay.kill();
    const files = await readdir(join(world.relay.folder, "data"), { recursive: true, withFileTypes: true });
    const contents = await Promise.all(
      files.filter((file) => file.isFile()).map((file) => readFile(join(file.parentPath, file.name), "latin1")),
    );
    assert.ok(
      contents.some((text) => text.length === picture.length + 16),
      "the encrypted picture is among the files",
    );
    for (const text of [...contents, world.relay.log])
      assert.ok(!/secret<|a secret|secret\.png|IHDR|Adams|Brown|Ferris/.test(text));
  },
);

test("a tone played into one browser's microphone is heard in the other, over each transport", SLOW, async (t) => {
  const world = await World.start(t);
  const browser = await launchFor(world, await microphoneWithTone(world.relay.folder));
  const alice = await found(world, browser, await serve(world, { webTransport: await world.relay.webTransport() }));
  const bob = await add(browser, alice, "Bob");

  await alice.call();
  await bob.call();
  await bob.page.locator("#mute").click();
  await alice.shows("#transport", "WebTransport");

  for (const transport of ["WebSocket", "WebTransport"]) {
    await alice.page.locator("#mute").click();
    await until("Bob hears nothing", async () => (await bob.heard()) === 0);
    for (const app of [alice, bob]) {
      await app.page.getByLabel("Connect over").selectOption({ label: transport });
      await app.shows("#transport", transport);
    }

    await alice.page.locator("#mute").click();
    await until(`Bob hears the tone over ${transport}`, async () => Math.abs((await bob.heard()) - TONE_HZ) < 25);
    await bob.shows("#loss", /^\d+\.\d %$/);
    await bob.shows("#round-trip", /^\d+ ms$/);
  }

  // The call's keys change with the epoch, and the call goes on.
  await alice.page.locator("#mute").click();
  await until("Bob hears nothing", async () => (await bob.heard()) === 0);
  await (await world.redeem("Carol", await alice.invite())).ready();
  await alice.page.locator("#mute").click();
  await until("Bob hears the tone in the next epoch", async () => Math.abs((await bob.heard()) - TONE_HZ) < 25);
  assert.deepEqual([...alice.errors, ...bob.errors], []);
});

test("the app shows a withheld message as a gap, and says what to do when something fails", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const browser = await launchFor(world, ["--use-fake-device-for-media-stream", "--deny-permission-prompts"]);
  const site = await serve(world, { relay: proxy.url });
  const alice = await world.found("Alice");
  const { link, code } = await alice.invite();

  const context = await browser.newContext();
  const bob = await App.open(context, `${site}#${link}`);
  await bob.submit("Bob", "0000-0000-0000");
  await bob.shows("#join-error", /Check the code/);
  await bob.enter("Bob", code);
  assert.doesNotMatch(bob.page.url(), /join/);

  await alice.send("one");
  await bob.shows(".message", "one");
  let pushes = 0;
  proxy.toClient = (frame) => (frame.tag === Tag.PUSH && ++pushes === 1 ? [] : [frame]);
  for (const text of ["two", "three"]) await alice.send(text);
  await bob.shows(".warning", "Alice sent a message here that the relay has not delivered");
  assert.deepEqual(await bob.lines(), ["Alice: one", "Alice: three"]);

  await bob.page.getByRole("button", { name: "Start call" }).click();
  await bob.shows("#listening", /microphone is blocked. To speak, allow it/);

  // A second tab gets the device only when the first has let go of it, and then continues its chain.
  await bob.say("from the first tab");
  await bob.shows(".message:not(.pending)", "from the first tab");
  const second = await App.open(context, bob.page.url());
  await second.shows("#join-error", /open in another tab/);
  await bob.page.close();
  await second.page.getByRole("button", { name: "Continue as Bob" }).click();
  await second.say("from the second tab");
  await until("Alice has both", () =>
    alice.history.some((entry) => entry.type === "message" && entry.text.includes("second tab")),
  );
  assert.deepEqual(warnings(alice), []);

  const carol = await App.open(await browser.newContext(), `${site}#${link}`);
  await carol.submit("Carol", code);
  await carol.shows("#join-error", /has been used.*Ask a host/);
  proxy.close();
  await carol.submit("Carol", code);
  await carol.shows("#join-error", /cannot be reached. Check your network/);
});

test(
  "a host's page cancels an invite, readmits a device, shows a lost picture, and survives a slow reload",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const browser = await launchFor(world);
    const alice = await found(world, browser, await serve(world));
    const cancelled = await alice.invite();
    await alice.page.getByLabel(/Cancel the invite/).click();
    await alice.page.locator("#invites li").waitFor({ state: "detached" });

    const first = await world.redeem("Bob", await alice.invite());
    await first.refreshKeys();
    await assert.rejects(world.redeem("Eve", cancelled), { code: "invite-used" });
    await first.close();
    await world.copyStore("Bob", "Restored");
    const later = await world.reopen("Bob");
    const { file } = await later.sendFile(new File(["no picture"], "lost.png", { type: "image/png" }));
    await later.close();
    await alice.shows(".message", "Bob");
    assert.ok(file);
    await world.loseFile(file);

    // The page that is being replaced keeps the device's lock for longer than one that answers is waited for.
    const address = alice.page.url();
    const slow = await App.open(alice.page.context(), address.replace(/#.*/, "#rooms"));
    await alice.page.goto("about:blank");
    const lockName = `drover-${address.replace(/.*=/, "")}`;
    await slow.page.evaluate(`new Promise((held) => navigator.locks.request("${lockName}", () => new Promise(held)))`);
    await alice.page.goto(address);
    await sleep(2500);
    await slow.page.close();
    await alice.shows(".message", /This file is lost/);

    const bob = await world.reopen("Restored");
    await alice.invite();
    await alice.shows("#readmissions", "Bob asks to be let back in");
    await alice.page.getByRole("button", { name: "Review" }).click();
    assert.ok(bob.problem?.message.includes(await alice.page.locator("#readmission-code").innerText()));
    await alice.page.locator("#confirm-readmission").click();
    await bob.send("back again");
    await alice.shows(".notice", "Bob was let back in");
    await alice.shows(".message", "back again");
    assert.deepEqual(alice.errors, []);
  },
);
