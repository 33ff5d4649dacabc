// The third rule of rooms: a key is deleted when all that it could open has been read, so timing costs no message.

import assert from "node:assert/strict";
import { readFile, writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { hex } from "../src/bytes.js";
import { encodeContent } from "../src/format/content.js";
import { signPayload } from "../src/format/payload.js";
import type { Room } from "../src/index.js";
import { limits } from "../src/limits.js";
import { PAST_EPOCH_LIFE_MS } from "../src/log/channel.js";
import { asBytes } from "../src/relay/cbor.js";
import { decodeEnvelope, newEnvelope, Tag, type Frame } from "../src/relay/frames.js";
import { toJson } from "../src/store/patch.js";
import { OLD, Release } from "./release.js";
import { agree, clockOf, deviceOf, flush, reads, SLOW, texts, textsIn, until, warnings, World } from "./support.js";
import { gate, hasPastKeys, holdReading } from "./timing.js";
import { Wiretap } from "./wiretap.js";

async function burst(room: Room): Promise<void> {
  for (let count = 0; count < limits.pastEpochs + 4; count++) await room.refreshKeys();
}

test("a member that is slower than the commits reads what has come between them", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve");
  const bob = await world.add(alice, "Bob");
  const direct = await alice.startConversation([bob.device]);
  await direct.send("hello");
  const own = await reads(bob, direct, "hello");

  // Bob is held up in the middle of the first commit, while all the rest arrives.
  const slow = gate();
  const { epochs } = deviceOf(bob).membership;
  const receiveCommit = epochs.receiveCommit.bind(epochs);
  epochs.receiveCommit = (group, message) => slow.opened.then(() => receiveCommit(group, message));
  await alice.refreshKeys();
  await Promise.all([alice.send("from Alice"), direct.send("in private")]);
  await eve.send("last words");
  await alice.remove(eve.device);
  await burst(alice);
  slow.open();

  await flush(alice, bob);
  assert.deepEqual([texts(bob).slice(0, 2), warnings(bob)], [["from Alice", "last words"], []]);
  assert.deepEqual(await textsIn(own), ["hello", "in private"]);
});

test("a message that the relay stores late reaches everybody once, and also a newcomer", OLD, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const release = await Release.load(world, "0.4.0");
  const alice = await world.found("Alice");
  const erin = await release.join("Erin", await alice.invite());
  await erin.refreshKeys();
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const direct = await bob.startConversation([alice.device]);
  await direct.send("hello");
  await flush(bob, alice);

  /** Holds Bob's envelopes up on their way to the relay, until `meanwhile` is over. */
  const crossing = async (send: () => Promise<unknown>, meanwhile: () => Promise<unknown>) => {
    const [held, stall] = [gate(), gate()];
    proxy.toRelay = async (frame) => {
      if (frame.tag === Tag.SEND) await (held.open(), stall.opened);
      return [frame];
    };
    const sent = send();
    await held.opened;
    await meanwhile();
    stall.open();
    await sent;
  };

  const newcomers: Room[] = [];
  await crossing(
    () => bob.send("beside a join"),
    async () => newcomers.push(await world.add(alice, "Dan")),
  );
  await crossing(
    () => Promise.all([bob.send("beside a burst"), direct.send("in private")]),
    () => burst(alice),
  );

  for (const room of [alice, erin, ...newcomers]) {
    await flush(bob, room);
    const crossed = texts(room).filter((text) => text.startsWith("beside"));
    assert.deepEqual(crossed, ["beside a join", "beside a burst"]);
  }
  assert.deepEqual([alice, ...newcomers].flatMap(warnings), []);
  const ofAlice = await reads(alice, direct, "in private");
  assert.deepEqual(
    (await ofAlice.page()).map(({ type }) => type),
    ["joined", "message", "message"],
  );
});

test(
  "two members agree on whose commit has won, even if the other's overtakes the acknowledgement",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const [ofAlice, ofBob] = [await world.proxy(), await world.proxy()];
    const alice = await world.found("Alice", { relay: ofAlice.url });
    const bob = await world.add(alice, "Bob", { relay: ofBob.url });
    await agree(alice, bob);

    // Bob's commit is stored after Alice's, but reaches her first.
    const [made, stored] = [gate(), gate()];
    ofBob.toRelay = async (frame) => {
      if (frame.tag === Tag.HANDSHAKE) await (made.open(), stored.opened);
      return [frame];
    };
    const held: Frame[] = [];
    ofAlice.toClient = (frame) => {
      if (frame.tag !== Tag.HANDSHAKE || held.length === 2) return [frame];
      stored.open();
      return held.unshift(frame) === 2 ? held : [];
    };
    await Promise.all([bob.refreshKeys(), made.opened.then(() => alice.refreshKeys())]);

    await flush(bob, alice);
    assert.deepEqual([alice.safetyCode, warnings(alice), warnings(bob)], [bob.safetyCode, [], []]);
  },
);

test("a message whose acknowledgement is lost leaves no gap for a newcomer", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  await flush(bob, alice);

  // The first two answers of a batch arrive, and Bob's store is that of a crash before it has saved them.
  let answers = 0;
  proxy.toClient = (frame) => (frame.tag === Tag.SEND_ACK && ++answers > 2 ? [] : [frame]);
  const stall = gate();
  proxy.toRelay = (frame) => stall.opened.then(() => [frame]);
  const sent = Promise.allSettled(["one", "two", "three"].map((text) => bob.send(text)));
  await until("the batch is sealed", () => deviceOf(bob).room.state.sealed.length >= 3);
  await deviceOf(bob).turns.settled();
  const file = join(world.relay.folder, "devices", "Bob");
  const saved = await readFile(file);
  stall.open();
  await until("the third is stored", () => texts(alice).includes("three"));
  await bob.close();
  await sent;
  await writeFile(file, saved);

  const carol = await world.add(alice, "Carol");
  await flush(await world.reopen("Bob"), carol);
  assert.deepEqual([texts(carol)[0], warnings(carol), warnings(alice)], ["three", [], []]);
});

test("an envelope that claims a later epoch makes nobody delete keys early", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve");
  await agree(alice, bob, eve);
  await Promise.all([bob.close(), eve.close()]);

  // Eve writes in an epoch whose commits she publishes only after Alice's messages.
  await world.cheat("Eve", async (cheat) => {
    const commits: Uint8Array[] = [];
    let { group } = cheat;
    while (commits.length <= limits.pastEpochs) {
      const made = await group.commit("refresh", cheat.hosts);
      commits.push(made.message);
      group = made.group;
    }
    const { room, self } = cheat.device;
    const payload = {
      ...room.state.ownChain,
      ...encodeContent({ type: "message", text: "early" }),
      sentAt: Date.now(),
    };
    const signed = await signPayload(payload, room.state.group, group.epoch, self.identity);
    await cheat.store(newEnvelope(room.state.group, group.epoch, (await group.encrypt(signed)).ciphertext));
    await alice.send("in between");
    for (const commit of commits) await cheat.publish(commit);
  });
  await alice.remove(eve.device);

  const back = await world.reopen("Bob");
  await back.ready();
  assert.deepEqual(texts(back, "Alice"), ["in between"]);
});

test("a member's last words in a conversation are read, even if the relay skips their push", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob");
  const direct = await bob.startConversation([alice.device]);
  await direct.send("hello");
  await reads(alice, direct, "hello");

  const skipped = gate();
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.PUSH || hex(decodeEnvelope(asBytes(frame.fields[0])).group) !== direct.id) return [frame];
    proxy.toClient = (later) => [later];
    skipped.open();
    return [];
  };
  await Promise.all([direct.send("last words"), skipped.opened]);
  await alice.remove(bob.device);
  await reads(alice, direct, "last words");
});

test("a generation that arrives while its reader is busy outlives the epoch before it", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const direct = await alice.startConversation([bob.device]);
  await direct.send("hello");
  await reads(bob, direct, "hello");

  const busy = holdReading(bob, direct.id);
  await direct.send("before the commit");
  await until("Bob is reading", () => busy.hasBegun);
  await alice.refreshKeys();
  await direct.send("after the commit");
  await busy.release();
  await reads(bob, direct, "after the commit");

  clock.advance(PAST_EPOCH_LIFE_MS);
  await until("Bob has deleted the old keys", () => !hasPastKeys(bob));
  await direct.send("two weeks later");
  await reads(bob, direct, "two weeks later");
});

for (const version of [undefined, "0.3.0"] as const) {
  test(`a message on a dead link after a long sleep is read, in a room of ${version ?? "today"}`, SLOW, async (t) => {
    const clock = clockOf(t);
    const world = await World.start(t);
    const link = await world.link();
    const alice = await world.found("Alice");
    if (version) await (await Release.load(world, version)).join("Erin", await alice.invite());
    const bob = await world.add(alice, "Bob", { relay: link.url });
    await flush(bob, alice);

    link.kill();
    await alice.refreshKeys();
    await deviceOf(alice).turns.settled();
    clock.advance(PAST_EPOCH_LIFE_MS);
    link.isDown = true;
    const sent = bob.send("good morning");
    await until("Alice has deleted the old keys", () => !hasPastKeys(alice));
    link.isDown = false;
    await sent;

    await flush(bob, alice);
    assert.deepEqual([texts(alice), warnings(alice)], [texts(bob), []]);
  });
}

test("a message that crosses a commit is no fork for a member on 0.3.0", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const erin = await (await Release.load(world)).join("Erin", await alice.invite());
  await agree(alice, bob, erin);
  await flush(bob, erin);

  let commit: Promise<void> | undefined;
  proxy.toRelay = async (frame) => {
    if (frame.tag === Tag.SEND) await (commit ??= alice.refreshKeys());
    return [frame];
  };
  await bob.send("crossing");
  await flush(bob, erin);
  assert.deepEqual([texts(erin), warnings(erin)], [texts(bob), []]);
});

test("a member on 0.4.0 gets the messages of generations that it has dropped, once it is updated", SLOW, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world, "0.4.0");
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const erin = await release.join("Erin", await alice.invite());
  await erin.refreshKeys();
  await agree(alice, bob, erin);
  const team = await alice.startConversation([bob.device, erin.device], "Team");
  await team.send("first");
  const ofBob = await reads(bob, team, "first");

  // That release keeps 16 generations. Bob stands for that many writers, by making a new one for each message.
  for (let writer = 1; writer <= 16; writer++) {
    for (const generation of deviceOf(bob).state.conversations[0]?.generations ?? []) generation.madeFor = "";
    await ofBob.send(`writer ${writer}`);
  }
  const ofErin = await reads(erin, team, "writer 16");
  await team.send("second");
  await until("Erin cannot read it", async () => (await ofErin.page()).some(({ type }) => type === "unreadable"));
  await erin.close();

  const updated = await reads(await world.reopen("Erin"), team, "second");
  assert.deepEqual(await textsIn(updated), await textsIn(team));
});

test("a member that is away for many generations reads them all, and then keeps few", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const away = await world.add(alice, "Bob");
  await away.close();
  const direct = await alice.startConversation([away.device]);
  const sent = Array.from({ length: 20 }, (_, at) => `generation ${at}`);
  for (const text of sent) {
    await direct.send(text);
    await alice.refreshKeys();
  }

  const bob = await world.reopen("Bob");
  assert.deepEqual(await textsIn(await reads(bob, direct, "generation 19")), sent);
  const ofAlice = () => deviceOf(bob).state.conversations[0]?.generations.filter(({ maker }) => maker === alice.device);
  await until("the old ones are gone", () => (ofAlice()?.length ?? 0) <= limits.pastEpochs + 1);
});

for (const version of [undefined, "0.4.0"] as const) {
  test(
    `a withheld message leaves no key for the later ones in a store of ${version ?? "today"}`,
    version ? OLD : SLOW,
    async (t) => {
      const world = await World.start(t);
      const [ofAlice, ofBob] = [await world.proxy(), await world.proxy()];
      const wiretap = new Wiretap();
      ofAlice.toRelay = (frame) => (wiretap.record(frame), [frame]);
      const alice = await world.found("Alice", { relay: ofAlice.url });
      const release = version && (await Release.load(world, version));
      const invite = await alice.invite();
      const joined = await (release
        ? release.join("Bob", invite)
        : world.redeem("Bob", { ...invite, relay: world.relay.url }));
      await joined.ready();
      await joined.close();
      const reader = await (release ?? world).reopen("Bob", ofBob.url);
      await reader.refreshKeys();
      await flush(alice, reader);

      const held: Frame[] = [];
      ofBob.toClient = (frame) => (frame.tag === Tag.PUSH && held.length === 0 && held.push(frame) ? [] : [frame]);
      for (const text of ["withheld", "read"]) await alice.send(`<${text}>`);
      await until("Bob has the second", () => texts(reader).includes("<read>"));
      await reader.close();

      const readable = await wiretap.readRoomWith(toJson((await world.keysOf("Bob")).state));
      assert.deepEqual([readable.includes("<withheld>"), readable.includes("<read>")], [true, false]);
    },
  );
}

test("an epoch's keys leave the store's file as soon as they are deleted", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const secret = hex(deviceOf(alice).state.room.mls?.current.ratchets[0]?.application.secret ?? new Uint8Array());
  const saved = () => readFile(join(world.relay.folder, "devices", "Alice"), "utf8");
  assert.ok((await saved()).includes(secret));

  for (let count = 0; count <= limits.pastEpochs; count++) await alice.refreshKeys();
  await deviceOf(alice).turns.settled();
  assert.equal((await saved()).includes(secret), false);
});

test("a sleep is not taken for a wrong clock", SLOW, async (t) => {
  const clock = clockOf(t);
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { relay: proxy.url });

  // Every wall clock moves on by a night, also the relay's. The monotonic clock stands still.
  let greetings = 0;
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.CONNECT_ACK) return [frame];
    greetings++;
    return [{ ...frame, fields: frame.fields.with(1, Date.now()) }];
  };
  clock.advance(8 * 3600 * 1000);
  const { at } = await alice.send("before the clocks are compared");
  await until("both have asked the relay", () => greetings === 2);
  await agree(alice, bob);
  await flush(bob, alice);

  assert.deepEqual([alice.problem, bob.problem], [undefined, undefined]);
  for (const entry of alice.history.slice(-2)) assert.ok(Reflect.get(entry, "clock") >= at);
});
