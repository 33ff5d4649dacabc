// The fourth rule of rooms: an idle room stores nothing, every list has a bound, and every wait ends.

import assert from "node:assert/strict";
import { once } from "node:events";
import { createServer, type AddressInfo } from "node:net";
import { test } from "node:test";
import { utf8 } from "../src/bytes.js";
import type { Room, Store } from "../src/index.js";
import { limits } from "../src/limits.js";
import { ROUND_MS } from "../src/log/attestation.js";
import { asArray, asBytes, decode, encode } from "../src/relay/cbor.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import {
  agree,
  clockOf,
  deviceOf,
  flush,
  readmit,
  reads,
  SLOW,
  until,
  warnings,
  World,
  type Proxy,
} from "./support.js";

/** Counts the frames of one kind that pass a proxy in one direction. */
function count(proxy: Proxy, direction: "toClient" | "toRelay", tag: number): { frames: number } {
  const counter = { frames: 0 };
  const before = proxy[direction];
  proxy[direction] = (frame) => {
    if (frame.tag === tag) counter.frames++;
    return before(frame);
  };
  return counter;
}

async function reconnect(room: Room): Promise<void> {
  room.useTransport(undefined);
  await room.ready();
}

test("a gap that cannot be filled is asked for once, and costs a newcomer nothing", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob");
  await (await world.add(alice, "Eve")).close();

  await world.cheat("Eve", async (cheat) => {
    cheat.device.room.state.ownChain.ctr += 5;
    await cheat.store(await cheat.sealText("after a hole"));
    await cheat.attestFalsely([bob.device]);
  });
  await until("Alice has the gaps", () => warnings(alice).length >= 2);
  await Promise.all(Array.from({ length: 40 }, () => alice.send("more")));
  await reconnect(alice);

  const pushes = count(proxy, "toClient", Tag.PUSH);
  await reconnect(alice);
  await world.add(alice, "Dan", { relay: proxy.url });
  assert.ok(pushes.frames < 10, `${pushes.frames} envelopes were downloaded`);
});

test("an idle room stores nothing, over rounds and over connections", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const direct = await alice.startConversation([bob.device]);
  await direct.send("hello");
  await reads(bob, direct, "hello");
  await flush(alice, bob);

  const sends = count(proxy, "toRelay", Tag.SEND);
  const beats = count(proxy, "toRelay", Tag.LIVE);
  const stored = [];
  for (let round = 0; round < 4; round++) {
    const before = { sends: sends.frames, beats: beats.frames };
    clock.advance(ROUND_MS);
    await Promise.all([alice, bob].map(reconnect));
    await until("both say that they are there", () => beats.frames >= before.beats + 4);
    const devices = [alice, bob].map(deviceOf);
    const channels = devices.flatMap((device) => device.channels);
    await until("no attestation is owed", () => channels.every(({ state }) => !state.owesAttestation));
    await Promise.all(devices.map(({ turns }) => turns.settled()));
    await until("all is stored", () => channels.every(({ hasUnsent }) => !hasUnsent));
    stored.push(sends.frames - before.sends);
  }
  assert.deepEqual([(stored[0] ?? 0) > 0, stored.slice(1)], [true, [0, 0, 0]]);
});

test("a member's requests and direct messages crowd out nobody else's, and end with it", SLOW, async (t) => {
  const { conversationsFollowed } = limits;
  limits.conversationsFollowed = 4;
  t.after(() => (limits.conversationsFollowed = conversationsFollowed));
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  await (await world.add(alice, "Eve")).close();

  await world.cheat("Eve", async (cheat) => {
    for (let left = 2 * limits.requestsPerMember; left > 0; left--) await cheat.askInVain();
    for (let left = 2 * limits.conversationsFollowed; left > 0; left--) await cheat.announceDirect(alice.device);
  });
  const eve = await world.reopen("Eve");
  await until(
    "Alice has too many",
    () => alice.conversations.length === 8 && alice.problem?.message.includes("conversations"),
  );
  assert.equal(alice.readmissions.length, limits.requestsPerMember);

  const direct = await bob.startConversation([alice.device]);
  await direct.send("still heard");
  await reads(alice, direct, "still heard");

  await alice.remove(eve.device);
  const { conversations, roster } = deviceOf(alice);
  await until("Eve's take no place", () => conversations.active.length === 1 && !alice.problem);
  assert.deepEqual(roster.record.reports, []);
});

test("a direct message whose partner has gone gets no more generations", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const host = await world.found("Host");
  const away = await world.add(host, "Alice", { relay: proxy.url });
  const bob = await world.add(host, "Bob");
  const direct = await away.startConversation([bob.device]);
  await direct.send("hello");
  await direct.send("and more");

  // Alice has an attestation to withdraw when she comes back, and so a reset to send.
  proxy.toRelay = (frame) => (frame.tag === Tag.SEND ? [] : [frame]);
  clock.advance(ROUND_MS);
  await until("it is sealed", () => deviceOf(away).state.conversations[0]?.sealed.length);
  await away.close();
  await host.remove(bob.device);

  proxy.toRelay = (frame) => [frame];
  const generations = count(proxy, "toRelay", Tag.HANDSHAKE);
  const alice = await world.reopen("Alice", proxy.url);
  await alice.ready();
  alice.conversations[0]?.signal("typing");
  for (let round = 0; round < 20; round++) await flush(alice, host);
  assert.ok(generations.frames <= 2, `${generations.frames} generations`);
});

test("a restored founder whom no host can readmit is told that it needs a new invite", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  await world.add(first, "Bob");
  await first.close();
  await world.copyStore("Alice", "Restored");
  const later = await world.reopen("Alice");
  await later.refreshKeys();
  await later.close();

  const restored = await world.reopen("Restored");
  await until("Alice is told", () => restored.problem?.code === "out-of-step" && !restored.problem.retryable);
  assert.match(restored.problem?.message ?? "", /No host can let it back in, so it needs a new invite/);
});

test("a restored founder is readmitted by a host that it has made later", SLOW, async (t) => {
  const world = await World.start(t);
  const founder = await world.found("Alice");
  const second = await world.add(founder, "Bob");
  await founder.close();
  await world.copyStore("Alice", "Restored");
  const promoting = await world.reopen("Alice");
  await promoting.refreshKeys();
  await promoting.makeHost(second.device);
  await until("the promotion is reported", () => deviceOf(second).roster.reports.length > 0);
  await promoting.close();

  const alice = await world.reopen("Restored");
  await readmit(second, "Alice");
  await agree(alice, second);
  assert.ok(alice.members.every(({ isHost }) => isHost));
});

test("a bot's loop can be cancelled, and throws if the bot was removed while it was stopped", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bot = await world.add(alice, "Bot");

  const loop = bot.unhandled();
  const waiting = loop.next();
  await loop.return();
  assert.equal((await waiting).done, true);
  await alice.send("for the next loop");
  for await (const { message } of bot.unhandled()) if (message.name === "Alice") break;
  await bot.close();

  await alice.remove(bot.device);
  const again = await world.reopen("Bot");
  await assert.rejects(
    async () => {
      for await (const { message } of again.unhandled()) assert.equal(message.name, "Alice");
    },
    { code: "removed" },
  );
});

test("calls that wait for the store or for a file say so, and end when the room is closed", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const real = world.store("Alice");
  let saving = Promise.resolve();
  const store: Store = { ...real, save: (state, records) => saving.then(() => real.save(state, records)) };
  const alice = await world.found("Alice", { store, relay: proxy.url });
  const { file } = await alice.sendFile(new File(["bytes"], "a.txt"));
  assert.ok(file);

  // The file's server accepts the request, and never answers.
  const silent = createServer().listen(0, "127.0.0.1");
  world.atEnd(() => silent.close());
  await once(silent, "listening");
  const address = utf8(`http://127.0.0.1:${(silent.address() as AddressInfo).port}/`);
  proxy.toClient = (frame) => [frame.tag === Tag.BLOB ? { ...frame, fields: [encode([4, [address, 60]])] } : frame];
  const downloading = alice.download(file);
  await once(silent, "connection");

  let finish: () => void = () => undefined;
  saving = new Promise((resolve) => (finish = resolve));
  const calls = [alice.startConversation([], "Notes"), alice.page()];
  const rejections = [...calls, downloading].map((call) => assert.rejects(call, { code: "closed" }));
  await until("the room says what it waits for", () => alice.problem?.code === "waiting");

  const closing = alice.close();
  await Promise.all(rejections);
  finish();
  await closing;
});

test(
  "a file is sent although the relay takes the retention record of this browser for another one",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const alice = await world.found("Alice");
    const bob = await world.add(alice, "Bob", { relay: proxy.url });

    // Alice has begun the chain just after Bob has asked. With a randomised signature, his record then does not fit.
    const formOf = ({ tag, fields }: Frame) => (tag === Tag.BLOB ? asArray(decode(asBytes(fields[0])))[0] : undefined);
    const script = [
      { form: 12, answer: { tag: Tag.BLOB, fields: [encode([12, [0, null, 1, null, []]])] } },
      { form: 9, answer: { tag: Tag.ERROR, fields: [utf8("reject"), utf8("malformed_header"), 0] } },
    ];
    proxy.toClient = (frame) => [
      script[0] && formOf(frame) === script[0].form ? (script.shift()?.answer as Frame) : frame,
    ];
    const { file } = await bob.sendFile(new File(["bytes"], "a.txt"));
    assert.deepEqual([script, file?.group], [[], undefined]);
  },
);
