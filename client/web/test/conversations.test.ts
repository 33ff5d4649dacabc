// Conversations among some of a room's members, on a real relay.

import assert from "node:assert/strict";
import { test } from "node:test";
import { utf8 } from "../src/bytes.js";
import { GenerationReader } from "../src/conversation/generations.js";
import type { Conversation, Room, Signal } from "../src/index.js";
import { ROUND_MS } from "../src/log/attestation.js";
import { PAST_EPOCH_LIFE_MS } from "../src/log/channel.js";
import { asBytes } from "../src/relay/cbor.js";
import { decodeEnvelope, Tag, type Envelope } from "../src/relay/frames.js";
import { OLD, Release } from "./release.js";
import {
  agree,
  clockOf,
  deviceOf,
  flush,
  names,
  reads,
  seenBy,
  SLOW,
  textsIn,
  until,
  World,
  type Proxy,
} from "./support.js";

async function typesIn(conversation: Conversation): Promise<string[]> {
  return (await conversation.page()).map(({ type }) => type);
}

/** Records all that the relay stores for the device behind the proxy, or sends to it. */
function record(proxy: Proxy): { handshakes: Uint8Array[]; envelopes: Envelope[] } {
  const seen = { handshakes: [] as Uint8Array[], envelopes: [] as Envelope[] };
  proxy.toClient = proxy.toRelay = (frame) => {
    if (frame.tag === Tag.HANDSHAKE) seen.handshakes.push(asBytes(frame.fields[2]));
    const isEnvelope = frame.tag === Tag.PUSH || frame.tag === Tag.SEND;
    const envelope = isEnvelope && decodeEnvelope(asBytes(frame.fields[0])).envelope;
    if (envelope) seen.envelopes.push(envelope);
    return [frame];
  };
  return seen;
}

/** What a closed store can decrypt in its first conversation, if it is handed every Welcome and envelope. */
async function readableBy(world: World, name: string, seen: ReturnType<typeof record>): Promise<string> {
  const { conversations, membership } = (await world.keysOf(name)).device;
  const [subgroup] = conversations.all;
  assert.ok(subgroup);
  const reader = new GenerationReader(subgroup, membership.packages, () => Promise.resolve(true));
  for (const [seq, message] of seen.handshakes.entries()) {
    reader.forgetPlace();
    reader.offer(seq, message, true);
  }
  await reader.apply(() => true);

  const opened = await Promise.all(seen.envelopes.map((envelope) => subgroup.unseal(envelope).catch(() => undefined)));
  return opened.map((unsealed) => Buffer.from(unsealed?.plaintext ?? []).toString("latin1")).join();
}

test("any member starts a conversation with others who are away, and the rest learn nothing of it", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const away = await world.add(alice, "Bob");
  await away.close();

  // Carol has joined after Bob was last online, and is no host.
  const carol = await world.add(alice, "Carol");
  const dave = await world.add(alice, "Dave");
  const plans = await carol.startConversation([away.device, dave.device], "Plans");
  await plans.send("one");
  const { file } = await plans.sendFile(new File(["a cake"], "gift.txt"));
  await alice.refreshKeys();
  await (await reads(dave, plans, "one")).send("two");
  await Promise.all([carol.close(), dave.close()]);

  const bob = await world.reopen("Bob");
  await bob.ready();
  const [own] = bob.conversations;
  assert.ok(own && file);
  assert.deepEqual([own.id, own.name, names(own)], [plans.id, "Plans", ["Bob", "Carol", "Dave"]]);
  assert.deepEqual(await textsIn(own), ["one", "", "two"]);
  assert.deepEqual(await typesIn(own), ["joined", "message", "message", "message"]);
  assert.deepEqual(await bob.download(file), utf8("a cake"));

  await flush(bob, alice);
  assert.deepEqual(alice.conversations, []);
  assert.deepEqual(
    (await typesIn(alice)).filter((type) => type !== "joined"),
    ["message"],
  );
});

test("two members who start their direct message offline get the same one", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  const alice = await world.found("Alice", { relay: link.url });
  const bob = await world.add(alice, "Bob", { relay: link.url });
  link.isDown = true;
  for (const room of [alice, bob]) room.useTransport(undefined);

  const fromAlice = await alice.startConversation([bob.device]);
  const fromBob = await bob.startConversation([alice.device]);
  const own = await alice.startConversation([], "Notes");
  const sent = [fromAlice.send("hello Bob"), fromBob.send("hello Alice"), own.send("only mine")];
  link.isDown = false;
  await Promise.all(sent);

  await reads(alice, fromAlice, "hello Alice");
  await reads(bob, fromBob, "hello Bob");
  assert.deepEqual(await textsIn(fromAlice), await textsIn(fromBob));
  assert.deepEqual(bob.conversations, [fromBob]);
  assert.equal(await alice.startConversation([bob.device, alice.device]), fromAlice);
  await assert.rejects(fromAlice.leave(), { code: "invalid" });
});

test(
  "a device reads nothing in a conversation after its removal, its leaving or its change of keys",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const seen = record(proxy);
    const alice = await world.found("Alice", { relay: proxy.url });
    const others = [await world.add(alice, "Bob"), await world.add(alice, "Eve"), await world.add(alice, "Lea")];
    const [first, eve, leaver] = others as [Room, Room, Room];
    const team = await alice.startConversation([first.device, eve.device, leaver.device], "Team");
    await team.send("to all");
    for (const room of others) await reads(room, team, "to all");
    await Promise.all(others.map((room) => room.close()));
    await world.copyStore("Bob", "Stolen");
    await world.copyStore("Lea", "Kept");
    await team.send("while they are away");

    const lea = await world.reopen("Lea");
    const left = await seenBy(lea, team);
    await left.leave();
    assert.deepEqual(lea.conversations, []);
    await assert.rejects(left.send("too late"), { code: "invalid" });
    await until("Alice knows", () => names(team).length === 3);
    await team.send("without Lea");

    await alice.remove(eve.device);
    await team.send("without Eve");
    const bob = await world.reopen("Bob");
    await bob.refreshKeys();
    await agree(alice, bob);
    await team.send("with new keys");

    const own = await reads(bob, team, "with new keys");
    assert.deepEqual(names(own), ["Alice", "Bob"]);
    assert.deepEqual((await typesIn(own)).filter((type) => type !== "message").sort(), ["joined", "left", "removed"]);

    const texts = ["while they are away", "without Lea", "without Eve", "with new keys"];
    for (const [store, count] of Object.entries({ Kept: 1, Eve: 2, Stolen: 3 })) {
      const readable = await readableBy(world, store, seen);
      assert.deepEqual(
        texts.filter((text) => readable.includes(text)),
        texts.slice(0, count),
        store,
      );
    }
  },
);

test(
  "a conversation survives a restore of the relay from before it began, and a restore of a member",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const alice = await world.found("Alice");
    await (await world.add(alice, "Bob")).close();
    const away = await world.add(alice, "Carol");
    await away.close();
    await world.copyStore("Bob", "Restored");
    const restore = await world.backUp();

    const later = await world.reopen("Bob");
    await later.ready();
    const team = await later.startConversation([alice.device, away.device], "Team");
    await team.send("before the restore");
    const ofAlice = await reads(alice, team, "before the restore");
    await later.close();
    await restore();
    await ofAlice.send("after the restore");

    const carol = await world.reopen("Carol");
    assert.deepEqual(await textsIn(await reads(carol, team, "after the restore")), await textsIn(ofAlice));

    const bob = await world.reopen("Restored");
    await until("Bob asks", () => alice.readmissions.length === 1);
    const formerKey = bob.device;
    const waiting = (await reads(bob, team, "before the restore")).send("with the old key");
    const direct = await bob.startConversation([alice.device]);
    const unannounced = direct.send("started while out of step");
    await alice.readmit(alice.readmissions[0]?.device ?? "");
    await (await seenBy(bob, team)).send("with a new key");
    const ofCarol = await reads(carol, team, "with a new key");
    await ofCarol.send("welcome back");
    const ofBob = await reads(bob, team, "welcome back");
    await Promise.all([waiting, unannounced]);
    await reads(alice, direct, "started while out of step");
    const authorsIn = async (one: Conversation) =>
      (await one.page()).flatMap((entry) => (entry.type === "message" ? [[entry.messageId, entry.device]] : []));
    assert.deepEqual((await authorsIn(ofBob)).slice(-3), (await authorsIn(ofCarol)).slice(-3));
    assert.ok(carol.history.some((entry) => entry.type === "readmitted" && entry.formerDevice === formerKey));
    assert.deepEqual(names(ofCarol), ["Alice", "Bob", "Carol"]);
    assert.deepEqual(new Set(await typesIn(ofCarol)), new Set(["joined", "message"]));
  },
);

test("a relay that withholds the end of a quiet conversation causes a gap, and keys expire", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const direct = await alice.startConversation([bob.device]);
  await direct.send("first");
  const own = await reads(bob, direct, "first");

  const isDirect = (bytes: Uint8Array) => Buffer.from(decodeEnvelope(bytes).group).toString("hex") === direct.id;
  proxy.toClient = (frame) => (frame.tag === Tag.PUSH && isDirect(asBytes(frame.fields[0])) ? [] : [frame]);
  await direct.send("withheld");
  clock.advance(ROUND_MS);
  await until("Bob sees a gap", async () => (await typesIn(own)).includes("gap"));

  proxy.toClient = (frame) => [frame];
  proxy.cut();
  await reads(bob, direct, "withheld");
  await until("the gap is filled", async () =>
    (await own.page()).some((entry) => entry.type === "gap" && !entry.missing),
  );

  // What Bob has read to its end loses its keys two weeks later.
  await bob.refreshKeys();
  await flush(alice, bob);
  const { room, state } = deviceOf(bob);
  // Generations of the current epoch stay. Bob may make one at any time, for his attestation.
  const hasOldGenerations = () => state.conversations[0]?.generations.some(({ epoch }) => epoch < room.epoch);
  assert.ok(hasOldGenerations());

  clock.advance(PAST_EPOCH_LIFE_MS);
  await until("Bob's old keys are gone", () => state.membership.packages.kept.length === 1);
  await until("so are the old generations", () => hasOldGenerations() === false);
});

test("a message in a new conversation is found once it is acknowledged, even if its author goes", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const started = await Promise.all(Array.from({ length: 20 }, () => alice.startConversation([bob.device], "Topic")));
  const last = started.at(-1) as Conversation;
  await last.send("hello");
  await alice.close();
  await reads(bob, last, "hello");
});

test("a signal reaches the members of its conversation who are online, and is not stored", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const carol = await world.add(alice, "Carol");
  await agree(alice, bob, carol);
  const direct = await alice.startConversation([bob.device]);
  const own = await seenBy(bob, direct);
  await bob.ready();

  const got = new Map<Conversation, Signal[]>([own, bob, carol].map((conversation) => [conversation, []]));
  for (const [conversation, signals] of got) conversation.on("signal", (signal) => signals.push(signal));
  await until("Bob has a signal", () => (direct.signal("typing"), got.get(own)?.length));
  assert.deepEqual(got.get(own)?.[0], { device: alice.device, name: "Alice", kind: "typing", data: new Uint8Array() });

  // Far more signals than the relay allows still end with the last.
  for (let count = 0; count <= 200; count++) alice.signal("pointer", Uint8Array.of(count));
  await until(
    "Carol has the last",
    () => (alice.signal("pointer", Uint8Array.of(200)), got.get(carol)?.at(-1)?.data[0] === 200),
  );
  assert.deepEqual(new Set(got.get(carol)?.map(({ kind }) => kind)), new Set(["pointer"]));
  assert.deepEqual(await typesIn(own), ["joined"]);
  assert.throws(() => alice.signal("large", new Uint8Array(2049)), { code: "invalid" });
});

test("a member on release 0.3.0 is not disturbed by conversations, and cannot be put into one", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const erin = await release.join("Erin", await alice.invite());
  await assert.rejects(alice.startConversation([erin.device]), { code: "invalid", message: /Erin/ });

  await (await alice.startConversation([bob.device])).send("private");
  await alice.sendData("poll", utf8("yes"));
  await alice.makeHost(erin.device);
  await flush(alice, erin);
  assert.deepEqual(new Set(erin.history.map(({ type }) => type)), new Set(["joined", "message"]));
  await erin.remove(bob.device);
});
