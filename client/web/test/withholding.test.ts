// What a relay withholds, delays or adds does not go unnoticed, and does not cost messages that it does deliver.

import assert from "node:assert/strict";
import { test } from "node:test";
import { concat } from "../src/bytes.js";
import { random } from "../src/crypto.js";
import { decodeAttestation } from "../src/format/notes.js";
import type { Room } from "../src/index.js";
import { limits } from "../src/limits.js";
import { ROUND_MS } from "../src/log/attestation.js";
import { asBytes } from "../src/relay/cbor.js";
import { Connection } from "../src/relay/connection.js";
import {
  decodeEnvelope,
  encodeEnvelope,
  encodeFrame,
  newEnvelope,
  Tag,
  type Envelope,
  type Frame,
} from "../src/relay/frames.js";
import { agree, clockOf, deviceOf, flush, reported, SLOW, texts, until, warnings, World } from "./support.js";

/** Two rounds that pass in one step would look like a sleep. */
const STEP_MS = ROUND_MS / 3;

const gaps = (room: Room) =>
  room.history.flatMap((entry) => (entry.type === "gap" && entry.missing > 0 ? entry.name : []));
const suspects = (room: Room) => room.history.filter(({ type }) => type === "split-view").map(({ name }) => name);
const envelopeIn = ({ fields }: Frame) => decodeEnvelope(asBytes(fields[0])).envelope as Envelope;

test("an author's last message that is withheld shows as a gap when another member attests", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const carol = await world.add(alice, "Carol");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  await flush(alice, bob);

  proxy.toClient = (frame) => (frame.tag === Tag.PUSH ? [] : [frame]);
  await flush(alice, carol);
  await Promise.all([alice.close(), carol.close(), bob.refreshKeys()]);
  proxy.toClient = (frame) => [frame];
  await world.reopen("Carol");
  await until("Bob is warned", () => gaps(bob).includes("Alice"));

  await bob.close();
  const again = await world.reopen("Bob");
  assert.deepEqual(gaps(again), ["Alice"]);
  await until("the gap is filled", () => gaps(again).length === 0 && texts(again).length === 2);
});

test("a reader attests only who has written, and a writer everybody", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const carol = await world.add(alice, "Carol");
  for (const writer of [bob, carol]) await flush(writer, alice);
  const notes = t.mock.method(deviceOf(carol).listener, "receiveNote");

  for (let round = 0; round < 3; round++) {
    await flush(alice, bob);
    clock.advance(ROUND_MS);
    const channels = [alice, bob].map((room) => deviceOf(room).room);
    await until("both have attested", () => channels.every((one) => !one.state.owesAttestation && !one.hasUnsent));
  }

  const lastListedBy = ({ device }: Room) => {
    const [channel, , note] = notes.mock.calls.findLast((call) => call.arguments[1] === device)?.arguments ?? [];
    return channel && note ? [...decodeAttestation(channel.state.group, note.body).keys()] : [];
  };
  await until("Bob has listed only Alice", () => lastListedBy(bob).join() === alice.device);
  await until("Alice has listed all", () => lastListedBy(alice).length === 3);
});

test("members warn of one from whom a removal and all that follows it is withheld", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  await flush(alice, bob);

  proxy.toClient = (frame) => (frame.tag === Tag.PUSH || frame.tag === Tag.HANDSHAKE ? [] : [frame]);
  await alice.remove(eve.device);
  await until("Alice is warned", async () => {
    clock.advance(STEP_MS);
    await flush(bob, alice);
    return suspects(alice).includes("Bob");
  });
});

test("a member whose attestations are withheld is a warning, and honest rounds are none", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  for (let passedMs = 0; passedMs < 5 * ROUND_MS; passedMs += STEP_MS) {
    clock.advance(STEP_MS);
    await flush(alice, bob);
    await flush(bob, alice);
  }
  assert.deepEqual([alice, bob].flatMap(warnings), []);

  // The relay can tell an attestation from a message of this length by its size.
  const long = "x".repeat(1000);
  proxy.toClient = (frame) => (frame.tag === Tag.PUSH && envelopeIn(frame).ct.length < long.length ? [] : [frame]);
  await until("Bob is warned", async () => {
    clock.advance(STEP_MS);
    const { length } = texts(bob);
    await alice.send(long);
    await until("Bob has the message", () => texts(bob).length > length);
    return suspects(bob).includes("Alice");
  });
});

test("withheld messages are all read when they arrive later, however many", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  await flush(alice, bob);

  const held: Frame[] = [];
  proxy.toClient = (frame) => (frame.tag === Tag.PUSH && held.length < 1100 && held.push(frame) ? [] : [frame]);
  await Promise.all(Array.from({ length: 1101 }, (_, at) => alice.send(`message ${at}`)));
  await until("Bob has a gap", () => gaps(bob).length === 1);
  for (const frame of held) proxy.inject(frame);
  await until("the gap is filled", () => gaps(bob).length === 0);
  await reported(bob);
  assert.equal(new Set(texts(bob)).size, 1102);
});

test("junk with a high epoch costs an absent member nothing", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve");
  await (await world.add(alice, "Bob")).close();
  const { identity, state } = await world.keysOf("Bob");
  await Connection.during(world.relay.url, {}, async (connection) => {
    await connection.authenticate(identity, state.group);
    await connection.request(
      { tag: Tag.SEND, fields: [encodeEnvelope(newEnvelope(state.group, 2 ** 40, random(99)))] },
      Tag.SEND_ACK,
    );
  });

  await eve.send("from Eve");
  await alice.remove(eve.device);
  for (let epoch = 0; epoch < limits.pastEpochs + 2; epoch++) {
    await alice.send(`epoch ${epoch}`);
    await alice.refreshKeys();
  }
  const bob = await world.reopen("Bob");
  await agree(alice, bob);
  assert.deepEqual(texts(bob), texts(alice));
});

test("a message that the relay has re-encoded is rejected, and its author is not blamed", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  await flush(alice, bob);

  // After the version and the wire format comes the length of the group's id, which the copy has in two bytes.
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.PUSH) return [frame];
    const { group, epoch, seq, ct } = envelopeIn(frame);
    const longer = concat(ct.slice(0, 4), Uint8Array.of(0x40), ct.slice(4));
    return [{ tag: Tag.PUSH, fields: [encodeEnvelope({ ...newEnvelope(group, epoch, longer), seq })] }, frame];
  };
  await alice.send("one");
  await flush(alice, bob);
  assert.deepEqual(texts(bob), texts(alice));
  assert.deepEqual(warnings(bob), ["unreadable"]);
});

test("the relay learns no text, name or file, nor the length of a short text", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const frames: Frame[] = [];
  proxy.toRelay = (frame) => (frames.push(frame), [frame]);
  const alice = await world.found("Alice Secret", { relay: proxy.url });
  const bob = await world.add(alice, "Bob Secret", { relay: proxy.url });
  await bob.sendFile(new File(["Secret"], "Secret.txt"));
  await flush(alice, bob);
  await bob.close();

  const before = frames.length;
  for (const text of ["no", "yes", "Secret ".repeat(20)]) await alice.send(text);
  const sizes = frames.slice(before).flatMap((frame) => (frame.tag === Tag.SEND ? envelopeIn(frame).ct.length : []));
  assert.equal(new Set(sizes).size, 1);
  assert.ok(frames.every((frame) => !Buffer.from(encodeFrame(frame)).includes("Secret")));
});

test("a member who writes once after a long silence and leaves is no warning", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const alice = await world.found("Alice");
  clock.advance(5 * ROUND_MS);
  const bob = await world.add(alice, "Bob");
  await flush(bob, alice);
  await bob.close();

  for (let round = 0; round < 3; round++) {
    clock.advance(ROUND_MS);
    await alice.send("anybody there?");
  }
  assert.deepEqual(warnings(alice), []);
});
