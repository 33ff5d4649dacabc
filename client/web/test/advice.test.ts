// Doing just what the manual advises works: after an error, and to back up, restore or move a bot.

import assert from "node:assert/strict";
import { openAsBlob } from "node:fs";
import { copyFile, rm, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { Room, type RoomError, type Store } from "../src/index.js";
import { clockOf, flush, readmit, SLOW, texts, until, warnings, World } from "./support.js";

const HOUR_MS = 3600 * 1000;

test("after store-failed, the room opens again at once, and closing the failed one does no harm", SLOW, async (t) => {
  const world = await World.start(t);
  const real = world.store("Alice");
  let isFull = false;
  const store: Store = {
    ...real,
    save: (state, records) => (isFull ? Promise.reject(new Error("disk full")) : real.save(state, records)),
  };
  const failed = await world.found("Alice", { store });

  isFull = true;
  await assert.rejects(failed.send("lost"), { code: "store-failed" });
  isFull = false;
  const alice = await Room.open({ store });
  world.atEnd(() => alice.close());

  await failed.close();
  await assert.rejects(world.reopen("Alice"), { code: "store-in-use" });
  await alice.send("saved");
  assert.deepEqual(texts(alice), ["saved"]);
});

test("a join that has failed succeeds with the same store once its cause is corrected", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  const alice = await world.found("Alice");
  const cancelled = await alice.invite();
  await alice.cancelInvite(cancelled.link);
  const invite = await alice.invite();
  const store = world.store("Bob");
  const attempt = (changes = {}) => world.redeem("Bob", { ...invite, store, ...changes });

  link.isDown = true;
  await assert.rejects(Room.open({ store }), { code: "no-room" });
  await assert.rejects(attempt({ relay: link.url }), { code: "unreachable" });
  await assert.rejects(attempt({ link: invite.link.split("#")[0] }), { code: "bad-link" });
  await assert.rejects(attempt(cancelled), { code: "invite-used" });
  await assert.rejects(attempt({ code: "0000-0000-0000" }), { code: "wrong-code" });
  await assert.rejects(attempt({ name: "" }), { code: "invalid" });
  const first = await attempt();

  await assert.rejects(attempt(), { code: "store-in-use" });
  await first.close();
  await assert.rejects(first.send("too late"), { code: "closed" });
  await flush(await attempt(), alice);
});

test("a refused call says how long the relay asks to wait", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");

  // The relay limits the signals of a call, and leaving sends one too.
  let refusal: RoomError | undefined;
  while (!refusal) {
    refusal = await alice
      .joinCall(() => undefined)
      .then((call) => call.leave().then(() => undefined))
      .catch((error: unknown) => error as RoomError);
  }
  assert.deepEqual([refusal.code, refusal.retryable, refusal.retryAfterMs], ["refused", true, 60_000]);
});

test("no call fails because of a wrong clock, and correcting it ends the warning", SLOW, async (t) => {
  const world = await World.start(t);
  const real = world.store("Alice");
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  await alice.close();
  await Promise.all(Array.from({ length: 300 }, () => bob.send("more than a page")));
  await bob.close();

  // While its store hangs, the device cannot catch up, so a call that needs the relay gives up.
  const clock = clockOf(t);
  clock.advance(HOUR_MS);
  let finish: () => void = () => undefined;
  const saving = new Promise<void>((resolve) => (finish = resolve));
  world.atEnd(finish);
  const room = await Room.open({ store: { ...real, save: (...what) => saving.then(() => real.save(...what)) } });
  world.atEnd(() => room.close());
  await assert.rejects(room.invite(), { code: "unreachable" });

  finish();
  await room.invite();
  assert.equal(room.problem?.code, "clock-skew");
  clock.advance(-HOUR_MS);
  await until("the warning is over", () => !room.problem);
});

test("a file that can no longer be read is refused with a RoomError", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const path = join(world.relay.folder, "report.txt");
  await writeFile(path, "first");
  const file = new File([await openAsBlob(path)], "report.txt");

  await writeFile(path, "changed since");
  await assert.rejects(alice.sendFile(file), { name: "RoomError", code: "invalid" });
});

test("a bot is moved by copying its files, and comes back from a backup taken while it ran", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const invite = await alice.invite();
  const pathOf = (name: string) => join(world.relay.folder, "devices", name);
  const start = async (machine: string) => {
    const bot = await world.redeem("Bot", { ...invite, store: world.store(machine), keepHistory: false });
    const answer = async () => {
      for await (const { message } of bot.unhandled()) if (message.type === "message") await bot.send(message.text);
    };
    const answering = answer();
    await bot.ready();
    return { bot, stop: () => Promise.all([bot.close(), answering]) };
  };
  const ask = async (text: string) => {
    await alice.send(text);
    await until(`the bot has answered ${text}`, () => texts(alice, "Bot").includes(text));
  };

  // The bot saves between the copies of the two files.
  const old = await start("old");
  await ask("before the backup");
  await copyFile(pathOf("old"), pathOf("backup"));
  await ask("during the backup");
  await copyFile(pathOf("old.journal"), pathOf("backup.journal"));

  await old.stop();
  await world.copyStore("old", "new");
  await rm(pathOf("old"));
  const moved = await start("new");
  await ask("after the move");
  assert.deepEqual([moved.bot.problem, alice.readmissions], [undefined, []]);

  await moved.stop();
  await world.copyStore("backup", "new");
  const [restored] = await Promise.all([start("new"), readmit(alice, "Bot")]);
  await ask("after the restore");
  assert.deepEqual([restored.bot.status, warnings(alice)], ["online", []]);
});
