// A removed device reads nothing new, even if the relay hands it every frame.

import assert from "node:assert/strict";
import { test } from "node:test";
import { fromUtf8, type Bytes } from "../src/bytes.js";
import { asBytes } from "../src/relay/cbor.js";
import { decodeEnvelope, Tag, type Frame } from "../src/relay/frames.js";
import { Eavesdropper } from "./eavesdropper.js";
import { Release } from "./release.js";
import { SLOW, World } from "./support.js";

/** The MLS messages in frames. */
function ciphertextsIn(frames: Frame[]): Bytes[] {
  return frames.flatMap(({ tag, fields }) => {
    if (tag === Tag.HANDSHAKE) return [asBytes(fields[2])];
    if (tag === Tag.SEND || tag === Tag.PUSH) return decodeEnvelope(asBytes(fields[0])).envelope?.ct ?? [];
    return [];
  });
}

/** Those of `texts` that a device finds in the frames, if it begins with the keys that it has saved. */
async function overheard(world: World, name: string, frames: Frame[], texts: string[]): Promise<string[]> {
  const eavesdropper = new Eavesdropper([(await world.keysOf(name)).group.encode()]);
  let read = "";
  for (const bytes of ciphertextsIn(frames)) read += fromUtf8((await eavesdropper.overhear(bytes)) ?? new Uint8Array());
  return texts.filter((text) => read.includes(text));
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

test("a room that 0.3.0 has left open to a removed device gets new keys before the first message", SLOW, async (t) => {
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
