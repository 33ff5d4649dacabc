// What a device downloads and saves. The figures for time and memory come from `npm run bench`.

import assert from "node:assert/strict";
import { stat } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { utf8 } from "../src/bytes.js";
import { asBytes, asUint } from "../src/relay/cbor.js";
import { decodeEnvelope, encodeEnvelope, newEnvelope, Tag, type Frame } from "../src/relay/frames.js";
import { addSilentMembers, hasAddedAll } from "../bench/crowd.js";
import { agree, flush, SLOW, texts, until, warnings, World, type Proxy } from "./support.js";

function record(proxy: Proxy): { count: (tag: number) => number; frames: Frame[] } {
  const frames: Frame[] = [];
  proxy.toClient = (frame) => (frames.push(frame), [frame]);
  return { frames, count: (tag) => frames.filter((frame) => frame.tag === tag).length };
}

test("a catch-up reads each handshake message once, and a reconnection only the last of each log", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  await (await world.add(alice, "Bob")).close();
  for (let commits = 0; commits < 3; commits++) {
    await Promise.all(Array.from({ length: 200 }, () => alice.send("hello")));
    await alice.refreshKeys();
  }

  const catchUp = record(proxy);
  const first = await world.reopen("Bob", proxy.url);
  await agree(alice, first);
  assert.equal(texts(first).length, 600);
  assert.ok(catchUp.count(Tag.SUB_ACK) >= 3);
  assert.equal(catchUp.count(Tag.HANDSHAKE), 4);

  // Own messages are not downloaded again either.
  await alice.close();
  await first.send("first");
  first.useTransport(undefined);
  await Promise.all(Array.from({ length: 50 }, () => first.send("own")));
  await first.close();
  const reconnection = record(proxy);
  await (await world.reopen("Bob", proxy.url)).ready();
  assert.deepEqual([Tag.HANDSHAKE, Tag.PUSH].map(reconnection.count), [1, 1]);
});

test("the next page is fetched early, and again if this one casts doubt on the handshake log", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  await (await world.add(alice, "Bob")).close();
  const sent = Array.from({ length: 600 }, (_, number) => `message ${number}`);
  await Promise.all(sent.map((text) => alice.send(text)));

  // Junk in the second page looks like a message whose commit this device has missed.
  const requests: { from: number; resumes: boolean }[] = [];
  proxy.toRelay = (frame) => {
    const { tag, fields } = frame;
    if (tag === Tag.SUB) requests.push({ from: asUint(fields[1]), resumes: fields.length > 2 });
    return [frame];
  };
  proxy.toClient = (frame) => {
    const push = frame.tag === Tag.PUSH ? decodeEnvelope(asBytes(frame.fields[0])) : undefined;
    if (push?.seq !== 300 || !push.envelope) return [frame];
    const junk = { ...newEnvelope(push.group, push.envelope.epoch, utf8("junk")), seq: push.seq };
    return [{ tag: Tag.PUSH, fields: [encodeEnvelope(junk)] }, frame];
  };

  const bob = await world.reopen("Bob", proxy.url);
  await bob.ready();
  assert.deepEqual(texts(bob), sent);
  const [, , third, again] = requests;
  assert.ok(third && again, `${requests.length} requests`);
  assert.deepEqual([third.resumes, again.resumes, again.from], [true, false, third.from]);
});

test("a relay without the extension serves a room and its conversations", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const away = await world.add(alice, "Bob");
  await away.close();
  const direct = await alice.startConversation([away.device]);
  for (const text of ["one", "two"]) {
    await Promise.all([direct.send(text), ...Array.from({ length: 150 }, () => alice.send(text))]);
    await alice.refreshKeys();
  }

  // The relay refuses a fourth field in the way in which an earlier one refuses the third.
  let refusals = 0;
  proxy.toRelay = (frame) => {
    if (frame.tag !== Tag.SUB || frame.fields.length === 2) return [frame];
    refusals++;
    return [{ ...frame, fields: [...frame.fields, utf8("")] }];
  };
  const bob = await world.reopen("Bob", proxy.url);
  await bob.ready();
  assert.deepEqual([texts(bob).length, bob.safetyCode, warnings(bob), refusals], [300, alice.safetyCode, [], 1]);
  assert.equal((await bob.conversations[0]?.page())?.length, 3);
});

test("a guest does not download the history, and follows authors that its inviter has never heard", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const founder = await world.found("Alice");
  await Promise.all(Array.from({ length: 300 }, () => founder.send("before")));
  const bob = await world.add(founder, "Bob", { host: true });
  await founder.close();

  const seen = record(proxy);
  const carol = await world.add(bob, "Carol", { relay: proxy.url });
  const alice = await world.reopen("Alice");
  await flush(alice, carol);
  await flush(bob, carol);
  assert.ok(seen.count(Tag.PUSH) < 20, `${seen.count(Tag.PUSH)} envelopes`);
  assert.deepEqual(warnings(carol), []);
});

test("a restore is noticed even if the relay has as many handshake messages as before", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const first = await world.found("Alice");
  await (await world.add(first, "Bob")).close();
  const restore = await world.backUp();
  await first.refreshKeys();
  await first.close();
  await restore();

  // A knock takes the place of the lost commit, and no envelope is missing.
  const { identity, state } = await world.keysOf("Bob");
  await world.publish(identity, state.group, Uint8Array.of(0x81, 1));
  const seen = record(proxy);
  const alice = await world.reopen("Alice", proxy.url);
  await agree(alice, await world.reopen("Bob"));
  assert.ok(seen.frames.some(({ tag, fields }) => tag === Tag.HANDSHAKE && asUint(fields[1]) === 0));
});

test("what a message adds to the store does not grow with the members", SLOW, async (t) => {
  const world = await World.start(t);
  const founder = await world.found("Alice");
  await founder.close();
  await addSilentMembers(world.store("Alice"), 12);

  const alice = await world.reopen("Alice");
  await until("all are members", () => hasAddedAll(alice));
  await alice.send("first");
  await alice.close();

  const room = await world.reopen("Alice");
  await room.send("second");
  const path = join(world.relay.folder, "devices", "Alice");
  const before = await stat(path);
  await room.send("third");
  const after = await stat(path);
  assert.equal(after.ino, before.ino);
  assert.ok(before.size > 100_000 && after.size - before.size < 5000, `${before.size} and ${after.size} bytes`);
});
