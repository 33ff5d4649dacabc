// An app's own messages, their ids and their order, bots, leaving and promotions.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fromUtf8, utf8 } from "../src/bytes.js";
import { signPayload } from "../src/format/payload.js";
import { Room, type Conversation, type Data, type Entry } from "../src/index.js";
import { Connection } from "../src/relay/connection.js";
import { encodeEnvelope, newEnvelope, Tag } from "../src/relay/frames.js";
import { Person } from "./person.js";
import { OLD, Release } from "./release.js";
import { agree, clockOf, flush, names, SLOW, texts, until, warnings, World } from "./support.js";

async function idsIn(conversation: Conversation, limit = 1000): Promise<string[]> {
  return (await conversation.page({ limit })).flatMap((entry) => ("messageId" in entry ? [entry.messageId] : []));
}

function notices(room: Room): string[] {
  return room.history.flatMap((entry) =>
    entry.type === "message" || entry.type === "data" || entry.type === "gap"
      ? []
      : [`${entry.name} ${entry.type} ${entry.by?.name ?? ""}`.trim()],
  );
}

test("an app's messages are kept in the history, and so are those of an unknown kind", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const first = await world.add(alice, "Bob");
  const got: Data[] = [];
  first.on("data", (data) => got.push(data));
  first.on("message", () => assert.fail("data is no text"));

  const bytes = utf8("yes");
  const sending = alice.sendData("vote", bytes);
  bytes.fill(0);
  const { messageId } = await sending;
  await until("Bob has it", () => got.length === 1);
  assert.deepEqual(
    got.map((data) => [data.kind, fromUtf8(data.data), data.messageId]),
    [["vote", "yes", messageId]],
  );
  for (const kind of ["", "drover/7", "x".repeat(65)])
    await assert.rejects(alice.sendData(kind, bytes), { code: "invalid" });
  await assert.rejects(alice.sendData("vote", "yes" as never), { code: "invalid" });
  await assert.rejects(alice.sendData("vote", new Uint8Array(65 * 1024)), { code: "invalid" });

  await alice.close();
  const { group, identity, state } = await world.keysOf("Alice");
  const payload = { ...state.room.ownChain, kind: 0x40, body: utf8("a patch"), sentAt: Date.now() };
  const { ciphertext } = await group.encrypt(await signPayload(payload, state.group, group.epoch, identity));
  await Connection.during(world.relay.url, {}, async (connection) => {
    await connection.authenticate(identity, state.group);
    const envelope = encodeEnvelope(newEnvelope(state.group, group.epoch, ciphertext));
    await connection.request({ tag: Tag.SEND, fields: [envelope] }, Tag.SEND_ACK);
  });
  await until("Bob has it", () => got.length === 2);
  await first.close();

  const bob = await world.reopen("Bob");
  const kept = bob.history.flatMap((entry) => (entry.type === "data" ? [[entry.kind, fromUtf8(entry.data)]] : []));
  assert.deepEqual(kept, [
    ["vote", "yes"],
    ["drover/64", "a patch"],
  ]);
});

test(
  "all devices show one order with the same ids, also for what was written offline or by release 0.3.0",
  OLD,
  async (t) => {
    const clock = clockOf(t);
    const world = await World.start(t);
    const release = await Release.load(world);
    const link = await world.link();
    const alice = await world.found("Alice");
    const earlier = await release.join("Erin", await alice.invite());
    const bob = await world.add(alice, "Bob", { relay: link.url });
    await agree(alice, bob, earlier);

    link.isDown = true;
    bob.useTransport(undefined);
    await until("Bob is offline", () => bob.status === "connecting");
    const offline = bob.send("written offline");
    Object.assign((await bob.page()).at(-1) ?? {}, { text: "changed by the app" });
    clock.advance(1000);
    await Promise.all(["a", "b", "c"].map((text) => earlier.send(text)));
    await flush(earlier, alice);

    // An answer follows its question even if the clock of its author is behind.
    clock.advance(-60_000);
    await alice.send("answer");
    link.isDown = false;
    await offline;
    await until("all have all", () => [alice, bob, earlier].every((room) => texts(room).length === 6));
    assert.notDeepEqual(texts(alice), texts(bob));

    await earlier.close();
    const upgraded = await world.reopen("Erin");
    const ordered = (await alice.page()).flatMap((entry) => (entry.type === "message" ? [entry.text] : []));
    assert.deepEqual(ordered.toSpliced(4, 1), ["written offline", "a", "b", "c", "answer"]);
    assert.equal(new Set(await idsIn(alice)).size, 6);
    assert.deepEqual(await idsIn(bob), await idsIn(alice));

    // Release 0.3.0 saved its own messages with another time than it sent them with, so only the others' ids are the same.
    const ofOthers = (room: Room) =>
      room.history.flatMap((entry) => (entry.type === "message" && entry.name !== "Erin" ? [entry.messageId] : []));
    assert.deepEqual(ofOthers(upgraded), ofOthers(alice));
  },
);

test("a message is saved although the room is closed at once, and sent after the next opening", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  await (await world.found("Alice")).close();
  link.isDown = true;
  const offline = await world.reopen("Alice", link.url);
  await Promise.all([assert.rejects(offline.send("last words"), { code: "closed" }), offline.close()]);

  const alice = await world.reopen("Alice");
  await until("it is sent", () => alice.history.some((entry) => entry.type === "message" && !entry.pending));
});

test("pages cover a long history once and in order, without the history in memory", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  const alice = await world.found("Alice");
  const first = await world.add(alice, "Bob", { relay: link.url });
  link.isDown = true;
  first.useTransport(undefined);
  const offline = Promise.all(Array.from({ length: 40 }, (_, count) => first.send(`offline ${count}`)));
  await Promise.all(Array.from({ length: 560 }, () => alice.send("online")));
  link.isDown = false;
  await offline;
  await flush(first, alice);
  await alice.close();

  const paged = await Room.open({ store: world.store("Alice"), keepHistory: false });
  world.atEnd(() => paged.close());
  assert.deepEqual(paged.history, []);
  const all: Entry[] = [];
  for (
    let page = await paged.page({ limit: 70 });
    page.length > 0;
    page = await paged.page({ before: page[0], limit: 70 })
  ) {
    all.unshift(...page);
  }

  assert.deepEqual(all, await paged.page({ limit: Infinity }));
  assert.equal(all.length, alice.history.length);
  assert.equal(new Set(await idsIn(paged)).size, 601);
  await until("Bob has all", () => texts(first).length === 601);
  assert.deepEqual(await idsIn(paged), await idsIn(first));
  await assert.rejects(paged.page({ before: first.history[5] }), { code: "invalid" });
  await assert.rejects(paged.page({ limit: 0 }), { code: "invalid" });
  await paged.close();
  await assert.rejects(paged.page(), { code: "closed" });
});

test("a bot that crashes again and again handles every message of every conversation", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bot = new Person("Bot", await world.link());
  world.atEnd(() => bot.close());
  const { device } = await bot.join(await alice.invite());
  await until("the bot is in", () => alice.members.length === 2);
  const direct = await alice.startConversation([device]);

  const questions = Array.from({ length: 40 }, (_, count) => `question ${count}`);
  const asking = Promise.all(questions.map((text, at) => (at % 2 === 0 ? alice : direct).send(text)));
  const handled: string[] = [];
  for (let crashes = 0; new Set(handled).size < questions.length; crashes++) {
    await bot.open();
    let count = 0;
    for await (const { message, conversation } of (bot.room as Room).unhandled()) {
      assert.equal(message.type, "message");
      if (count++ === 5) break;
      await conversation.send(`answer to ${message.text}`);
      handled.push(message.text);
      if (handled.length === questions.length) break;
    }
    await bot.crash();
  }

  await asking;
  assert.deepEqual(handled.toSorted(), questions.toSorted());
  await until("Alice has all answers", async () => (await idsIn(alice)).length + (await idsIn(direct)).length === 80);

  await bot.open();
  const room = bot.room as Room;
  const loop = room.unhandled();
  await loop.next();
  await assert.rejects(room.unhandled().next(), { code: "invalid" });
  const next = loop.next();
  await room.close();
  assert.equal((await next).done, true);
});

test("a member is made a host, the founder leaves, and the history says who did what", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const bob = await world.add(first, "Bob");
  const carol = await world.add(first, "Carol");
  await assert.rejects(first.leave(), { code: "invalid" });
  await assert.rejects(bob.makeHost(bob.device), { code: "not-host" });
  await first.makeHost(bob.device);

  // Bob lets Alice's guest in, and it is still she who has invited it.
  const invite = await first.invite();
  await first.close();
  const dave = await world.redeem("Dave", invite);
  await dave.ready();
  await bob.remove(dave.device);

  const alice = await world.reopen("Alice");
  const team = await alice.startConversation([bob.device, carol.device], "Team");
  await Promise.all([team.send("goodbye"), alice.leave()]);
  assert.equal(alice.status, "removed");
  await until("the others know", () => [bob, carol].every((room) => names(room).join() === "Bob,Carol"));
  await until(
    "Alice is shut out",
    async () => (await alice.close(), !(await world.admits((await world.keysOf("Alice")).state))),
  );

  assert.deepEqual(notices(carol), [
    "Carol joined Alice",
    "Bob promoted Alice",
    "Dave joined Alice",
    "Dave removed Bob",
    "Alice left",
  ]);
  await until(
    "Carol has the last words",
    async () => (await idsIn(carol.conversations[0] as Conversation)).length === 1,
  );
  await world.add(bob, "Erin");
  assert.deepEqual(warnings(carol), []);
});

test("of two hosts that leave at once, one stays", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { host: true });
  const carol = await world.add(alice, "Carol");
  await Promise.any([alice.leave(), bob.leave()]);

  const stayer = alice.status === "removed" ? bob : alice;
  await flush(stayer, carol);
  assert.deepEqual(
    carol.members.map(({ isHost }) => isHost),
    [true, false],
  );
});
