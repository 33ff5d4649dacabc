// A removed device reads nothing new, even if the relay hands it every frame, and keys do not live for ever.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fromUtf8, type Bytes } from "../src/bytes.js";
import { asBytes } from "../src/relay/cbor.js";
import { decodeEnvelope, Tag, type Frame } from "../src/relay/frames.js";
import { Eavesdropper } from "./eavesdropper.js";
import { OLD, Release } from "./release.js";
import { agree, clockOf, flush, SLOW, texts, until, warnings, World } from "./support.js";

const DAY_MS = 24 * 3600 * 1000;

/** The MLS messages in frames. */
function ciphertextsIn(frames: Frame[]): Bytes[] {
  return frames.flatMap(({ tag, fields }) => {
    if (tag === Tag.HANDSHAKE) return [asBytes(fields[2])];
    if (tag === Tag.SEND || tag === Tag.PUSH) return decodeEnvelope(asBytes(fields[0])).envelope?.ct ?? [];
    return [];
  });
}

/** Those of the texts that a device finds in the frames, if it begins with the keys that it has saved. */
async function overheard(world: World, name: string, frames: Frame[], said: string[]): Promise<string[]> {
  const eavesdropper = new Eavesdropper([(await world.keysOf(name)).group.encode()]);
  let read = "";
  for (const bytes of ciphertextsIn(frames)) read += fromUtf8((await eavesdropper.overhear(bytes)) ?? new Uint8Array());
  return said.filter((text) => read.includes(text));
}

test("a device that is removed from a room of two cannot follow its keys", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const eve = await world.add(alice, "Eve");
  await eve.close();

  const frames: Frame[] = [];
  proxy.toRelay = (frame) => (frames.push(frame), [frame]);
  const said = ["before the removal", "after the removal", "after a refresh", "to the next guest"] as const;
  await alice.send(said[0]);
  await alice.remove(eve.device);
  await alice.send(said[1]);
  await alice.refreshKeys();
  await alice.send(said[2]);
  await world.add(alice, "Carol");
  await alice.send(said[3]);

  assert.deepEqual(await overheard(world, "Eve", frames, [...said]), [said[0]]);
});

test("a room that 0.3.0 has left open to a removed device gets new keys before the first message", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const earlier = await release.join("Alice", world.relay.firstInvite);
  const eve = await release.join("Eve", await earlier.invite());
  await Promise.all([eve.close(), earlier.close()]);

  const proxy = await world.proxy();
  const frames: Frame[] = [];
  proxy.toRelay = (frame) => (frames.push(frame), [frame]);
  const exposed = await release.reopen("Alice", proxy.url);
  await exposed.ready();
  await exposed.remove(eve.device);
  await exposed.send("with the earlier release");
  await exposed.close();

  await (await world.reopen("Alice", proxy.url)).send("with this release");
  const said = ["with the earlier release", "with this release"];
  assert.deepEqual(await overheard(world, "Eve", frames, said), ["with the earlier release"]);
});

test("a message that was encrypted for a dead connection is encrypted again after a removal", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const asleep = await world.add(alice, "Bob", { relay: proxy.url });
  const eve = await world.add(alice, "Eve");
  await flush(asleep, alice);
  await eve.close();

  const swallowed: Frame[] = [];
  proxy.toRelay = (frame) => (frame.tag === Tag.SEND && swallowed.push(frame) ? [] : [frame]);
  const said = ["delivered twice by the relay", "never sent"];
  for (const text of said) asleep.send(text).catch(() => undefined);
  await until("the first has left", () => swallowed.length > 0);
  await asleep.close();

  // The relay has got the first envelope after all, and shows it only to Alice.
  const direct = await world.proxy();
  await alice.remove(eve.device);
  await alice.close();
  const host = await world.reopen("Alice", direct.url);
  await host.ready();
  direct.inject({ tag: Tag.PUSH, fields: swallowed[0]?.fields ?? [] });
  await until("Alice has it", () => texts(host).includes(said[0] ?? ""));

  const frames: Frame[] = [];
  proxy.toRelay = (frame) => (frames.push(frame), [frame]);
  await flush(await world.reopen("Bob", proxy.url), host);
  assert.deepEqual(texts(host, "Bob").slice(1, -1), said);
  assert.deepEqual(warnings(host), []);
  assert.deepEqual(await overheard(world, "Eve", frames, said), []);
});

test("keys are renewed soon after joining and then every month or two, and past ones expire", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.redeem("Bob", await alice.invite());
  await bob.ready();
  const atJoining = bob.safetyCode;
  await until("Bob has new keys", () => bob.safetyCode !== atJoining);
  await agree(alice, bob);
  await bob.close();
  await alice.send("before the renewal");

  const renewed = alice.safetyCode;
  clock.advance(29 * DAY_MS);
  await alice.send("after 29 days");
  assert.equal(alice.safetyCode, renewed);
  clock.advance(32 * DAY_MS);
  await until("Alice has new keys", () => alice.safetyCode !== renewed);
  clock.advance(15 * DAY_MS);
  await alice.send("after the renewal");
  await alice.close();
  const { group } = await world.keysOf("Alice");
  assert.deepEqual([group.epoch, group.pastEpochs], [3, []]);

  const back = await world.reopen("Bob");
  await back.ready();
  assert.deepEqual(texts(back), ["before the renewal", "after 29 days", "after the renewal"]);
});

test("a member on 0.3.0 follows a commit whose path ends below the root, and the other way round", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const carol = await world.add(alice, "Carol", { host: true });
  const erin = await release.join("Erin", await alice.invite());
  await agree(carol, erin);

  await Promise.all([carol.remove(alice.device), carol.remove(bob.device)]);
  await flush(carol, erin);
  await erin.refreshKeys();
  await flush(erin, carol);
  assert.deepEqual([carol, erin].flatMap(warnings), []);
});

test("a regular renewal waits for the end of a call", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.redeem("Bob", await alice.invite());
  const call = await bob.joinCall(() => undefined);
  await until("Alice sees the call", () => alice.members.some(({ isInCall }) => isInCall));
  const { safetyCode } = bob;

  clock.advance(60_000);
  await flush(bob, alice);
  await flush(alice, bob);
  assert.equal(bob.safetyCode, safetyCode);
  await call.leave();
  await until("Bob has new keys", () => bob.safetyCode !== safetyCode);
});
