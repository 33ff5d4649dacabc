// What a hostile relay, a stranger whom it admits, and a member who cheats cannot do. A proxy plays the relay's part.

import assert from "node:assert/strict";
import { test } from "node:test";
import * as mls from "ts-mls";
import { EMPTY, utf8, type Bytes } from "../src/bytes.js";
import { Identity, random, suite } from "../src/crypto.js";
import { InviteKeys, parseLink } from "../src/format/invite.js";
import { encodeContent, type Ordering } from "../src/format/content.js";
import { signPayload } from "../src/format/payload.js";
import type { Room } from "../src/index.js";
import { Group } from "../src/mls/group.js";
import { newKeyPackage } from "../src/mls/leaf.js";
import { asBytes, encode } from "../src/relay/cbor.js";
import { Connection } from "../src/relay/connection.js";
import { decodeEnvelope, encodeEnvelope, newEnvelope, Tag, type Frame } from "../src/relay/frames.js";
import { flush, names, SLOW, texts, until, warnings, World, type Keys } from "./support.js";

async function connect(world: World, identity: Identity, group: Bytes): Promise<Connection> {
  const connection = await Connection.open(world.relay.url, {});
  world.atEnd(() => connection.close());
  await connection.authenticate(identity, group);
  return connection;
}

function handshake(group: Bytes, message: Bytes, seq = 0): Frame {
  return { tag: Tag.HANDSHAKE, fields: [group, seq, message] };
}

interface Forgery extends Ordering {
  signer?: Identity;
  sentAt?: number;
}

/** An envelope from a device, at a counter of the caller's choice and with no predecessor. */
async function forge(keys: Keys, text: string, ctr: number, forgery: Forgery = {}): Promise<Bytes> {
  const { group, state } = keys;
  const { signer = keys.identity, sentAt = 0, ...ordering } = forgery;
  const payload = { ...encodeContent({ type: "message", text }, ordering), ctr, previous: new Uint8Array(32), sentAt };
  const encrypted = await group.encrypt(await signPayload(payload, state.group, group.epoch, signer));
  keys.group = encrypted.group;
  return encodeEnvelope(newEnvelope(state.group, group.epoch, encrypted.ciphertext));
}

test("a removed device cannot decrypt later envelopes or calls, and cannot write", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const eve = await world.add(alice, "Eve");
  await eve.close();
  const keys = await world.keysOf("Eve");

  const seen: Frame[] = [];
  proxy.toClient = (frame) => (seen.push(frame), [frame]);
  await alice.send("before");
  await alice.remove(eve.device);
  await alice.send("after");
  await alice.joinCall(() => undefined);
  await until("Bob has it all", () => texts(bob).includes("after") && bob.members.some((member) => member.isInCall));

  // Eve is handed every frame, and tries the keys from before and after the commit, under the true and the old epoch.
  const [before, after] = seen
    .filter(({ tag }) => tag === Tag.PUSH)
    .map(({ fields }) => decodeEnvelope(asBytes(fields[0])).envelope);
  assert.ok(before && after);
  assert.ok(await keys.group.decrypt(before.ct, before.epoch));
  const commit = asBytes(seen.findLast(({ tag }) => tag === Tag.HANDSHAKE)?.fields[2]);
  const signal = asBytes(seen.find(({ tag }) => tag === Tag.CALL)?.fields[4]);
  const [message] = mls.decodeMlsMessage(after.ct, 0) ?? [];
  assert.equal(message?.wireformat, "mls_private_message");
  const relabelled = mls.encodeMlsMessage({
    ...message,
    privateMessage: { ...message.privateMessage, epoch: BigInt(before.epoch) },
  });

  for (const group of [keys.group, (await keys.group.applyCommit(commit, keys.hosts)).group as Group]) {
    await assert.rejects(group.decrypt(after.ct, after.epoch));
    await assert.rejects(group.decrypt(relabelled, before.epoch));
    await assert.rejects((await group.exportCipher("call signal")).decrypt(signal.slice(0, 12), signal.slice(12)));
  }

  proxy.inject({ tag: Tag.PUSH, fields: [await forge(keys, "from the old epoch", 0)] });
  await flush(alice, bob);
  assert.deepEqual(texts(bob, "Eve"), []);
  await assert.rejects(connect(world, keys.identity, keys.state.group), {
    relayCode: "denied/writer_not_in_access_set",
  });
  await assert.rejects((await world.reopen("Eve")).ready(), { code: "removed" });
});

test("a member cannot silence another in a call by announcing the same stream", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve");
  await flush(eve, bob);
  const heard = new Set<string>();
  await alice.joinCall(({ device }) => heard.add(device));

  // A stream's id is four random bytes, so Eve and Bob now get the same.
  const fill = crypto.getRandomValues.bind(crypto);
  t.mock.method(crypto, "getRandomValues", (bytes: Uint8Array<ArrayBuffer>) =>
    bytes.length === 4 ? bytes : fill(bytes),
  );
  const calls = [await eve.joinCall(() => undefined), await bob.joinCall(() => undefined)];
  await until("Alice sees both", () => alice.members.every((member) => member.isInCall));

  await until("Alice hears both", () => {
    for (const call of calls) call.send(utf8("hello"));
    return heard.has(bob.device) && heard.has(eve.device);
  });
});

test("a device that the relay admits, but that lacks the link's secret, does not become a member", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const bob = await world.add(first, "Bob");
  const invite = await first.invite();
  await first.close();
  const keys = await world.keysOf("Alice");
  const { group } = keys.state;
  const alice = await world.reopen("Alice");
  const safetyCode = alice.safetyCode;

  // The relay knows token and code, so it can give the seat to a device of its own.
  const stranger = await Identity.fromSeed(random(32));
  const joining = await Connection.open(world.relay.url, {});
  await joining.ask(Tag.JOIN, [0, parseLink(invite.link).token, utf8(invite.code), random(16), stranger.publicKey]);
  joining.close();
  const connection = await connect(world, stranger, group);

  const guessed = new InviteKeys(random(32), group);
  const keyPackage = await newKeyPackage(stranger, "Stranger");
  await connection.request({
    tag: Tag.KEYS,
    fields: [1, [await guessed.sealKeyPackage(keyPackage.message), keyPackage.message]],
  });

  // It is even given a valid GroupInfo, with which plain MLS would let it join by an external commit.
  const cs = await suite();
  const [state] = mls.decodeGroupState(keys.group.encode(), 0) ?? [];
  const [decoded] = mls.decodeMlsMessage(keyPackage.message, 0) ?? [];
  assert.ok(state && decoded?.wireformat === "mls_key_package");
  const info = await mls.createGroupInfoWithExternalPubAndRatchetTree(state as mls.ClientState, [], cs);
  const { publicMessage } = await mls.joinGroupExternal(info, decoded.keyPackage, keyPackage.privateKeys, false, cs);
  const external = mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_public_message", publicMessage });

  for (const message of [
    guessed.knock(stranger.publicKey),
    external,
    keyPackage.message,
    random(100),
    encode([1, EMPTY]),
  ]) {
    await connection.post(handshake(group, message));
  }
  await flush(bob, alice);
  await flush(alice, bob);
  for (const room of [alice, bob]) {
    assert.deepEqual(names(room), ["Alice", "Bob"]);
    assert.equal(room.safetyCode, safetyCode);
  }
});

test("a guest is not diverted into a group of the relay's making, and an invite admits one device", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const invite = await first.invite();
  await first.close();
  const waiting = await world.redeem("Bob", invite);
  await until("Bob waits", () => waiting.status === "waiting");
  await waiting.close();
  const { identity, state } = await world.keysOf("Bob");
  const { joining } = state.membership.epochs;
  assert.ok(joining);

  // Suppose that the relay has Bob's key package. Its Welcome is valid MLS, for a group with the right id.
  const impostor = await Identity.fromSeed(random(32));
  const fake = await Group.create(state.group, await newKeyPackage(impostor, "Not Alice"));
  const { welcome = EMPTY } = await fake.commit({ add: joining.keyPackage.message }, []);
  const connection = await connect(world, identity, state.group);
  await connection.post(handshake(state.group, new InviteKeys(random(32), state.group).wrapWelcome(welcome, [])));
  await connection.post(handshake(state.group, welcome));

  const bob = await world.reopen("Bob");
  const alice = await world.reopen("Alice");
  await bob.ready();
  assert.deepEqual(names(bob), ["Alice", "Bob"]);

  // Even a right proof is worth nothing once the invite has been used.
  await connection.post(handshake(state.group, new InviteKeys(joining.secret, state.group).knock(impostor.publicKey)));
  await flush(bob, alice);
  await alice.close();
  assert.deepEqual((await world.keysOf("Alice")).state.membership.invites.open, []);
});

test("a member who is no host cannot change the members, sign for another, or fork unnoticed", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  await (await world.add(alice, "Eve")).close();
  const eve = await world.keysOf("Eve");
  const { hosts } = eve;
  const { group } = eve.state;
  const connection = await connect(world, eve.identity, group);
  const safetyCode = alice.safetyCode;

  const friend = await newKeyPackage(await Identity.fromSeed(random(32)), "Friend");
  const victim = eve.group.member(bob.device);
  assert.ok(victim);
  for (const commit of [
    await eve.group.commit({ add: friend.message }, hosts),
    await eve.group.commit({ remove: victim }, hosts),
    await eve.group.commit("refresh", [...hosts, eve.key]),
  ]) {
    await connection.post(handshake(group, commit.message));
  }

  const other = await Identity.fromSeed(random(32));
  for (const envelope of [
    await forge(eve, "yes", 0),
    await forge(eve, "no", 0),
    await forge(eve, "not mine", 1, { signer: other }),
  ]) {
    await connection.request({ tag: Tag.SEND, fields: [envelope] }, Tag.SEND_ACK);
  }
  await flush(bob, alice);
  assert.equal(alice.safetyCode, safetyCode);
  assert.deepEqual(texts(alice, "Eve"), ["yes"]);
  assert.deepEqual(warnings(alice), ["fork", "unreadable"]);
});

test(
  "a message with the highest possible clock or time leaves the later ones readable and in order",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const alice = await world.found("Alice");
    const bob = await world.add(alice, "Bob");
    const highest = Number.MAX_SAFE_INTEGER;
    for (const [name, forgery] of Object.entries({ Eve: { clock: highest }, Mallory: { sentAt: highest } })) {
      await (await world.add(alice, name)).close();
      const keys = await world.keysOf(name);
      const connection = await connect(world, keys.identity, keys.state.group);
      await connection.request({ tag: Tag.SEND, fields: [await forge(keys, name, 0, forgery)] }, Tag.SEND_ACK);
      await until("both have it", () => [alice, bob].every((room) => texts(room).includes(name)));
    }

    const sent = ["1", "2", "3", "4"];
    for (const [at, text] of sent.entries()) {
      const [writer, reader] = at % 2 === 0 ? [alice, bob] : [bob, alice];
      await writer.send(text);
      await until("it has arrived", () => texts(reader).includes(text) || warnings(reader).length > 0);
    }
    for (const room of [alice, bob]) {
      const ordered = (await room.page()).flatMap((entry) => (entry.type === "message" ? [entry.text] : []));
      assert.deepEqual([ordered, warnings(room)], [[...sent, "Mallory", "Eve"], []]);
    }
  },
);

test(
  "a withheld envelope is a gap, even a guest's first, and is fetched again; repeats are ignored",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const alice = await world.found("Alice");
    await alice.send("before Bob");
    const bob = await world.add(alice, "Bob", { relay: proxy.url });

    let pushes = 0;
    proxy.toClient = (frame) => {
      if (frame.tag !== Tag.PUSH) return [frame];
      return [1, 3, 4].includes(++pushes) ? [] : [frame, frame];
    };
    for (const text of ["1", "2", "3", "4", "5"]) await alice.send(text);
    await until("Bob has the last", () => texts(bob).includes("5"));
    const missing = (room: Room) => room.history.flatMap((entry) => (entry.type === "gap" ? [entry.missing] : []));
    assert.deepEqual(texts(bob), ["2", "5"]);
    assert.deepEqual(missing(bob), [1, 2]);

    await bob.close();
    const again = await world.reopen("Bob");
    assert.deepEqual(missing(again), [1, 2]);
    await until("the gaps are filled", () => texts(again).length === 5);
    assert.deepEqual(texts(again), ["2", "5", "1", "3", "4"]);
    assert.deepEqual(missing(again), [0, 0]);
    assert.deepEqual(warnings(again), ["gap", "gap"]);
  },
);

test("a withheld commit is noticed, and the relay's notice of skipped envelopes is acted on", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { relay: proxy.url });

  proxy.toClient = (frame) => (frame.tag === Tag.PUSH ? [] : [frame]);
  await alice.send("skipped");
  proxy.toClient = (frame) => (frame.tag === Tag.HANDSHAKE ? [] : [frame]);
  proxy.inject({ tag: Tag.SUB_ACK, fields: [random(32), 0] });
  await until("Bob has fetched it", () => texts(bob).includes("skipped"));

  await alice.refreshKeys();
  await alice.send("in the next epoch");
  await until("Bob is warned", () => warnings(bob).includes("unreadable"));
  assert.notEqual(bob.safetyCode, alice.safetyCode);
});

test("the relay cannot have a device sign a payload by sending it as the challenge", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  await (await world.found("Alice")).close();

  const sent: number[] = [];
  proxy.toRelay = (frame) => (sent.push(frame.tag), [frame]);
  proxy.toClient = (frame) => [frame.tag === Tag.AUTH_CHALLENGE ? { ...frame, fields: [random(150)] } : frame];
  const alice = await world.reopen("Alice", proxy.url);
  await until("Alice has given up", () => alice.problem?.code === "protocol");
  assert.ok(!sent.includes(Tag.AUTH));
});
