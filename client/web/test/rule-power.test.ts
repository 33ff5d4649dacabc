// The first rule of rooms: nothing that a removed device knew, made or published lets it connect, read, write or block.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { encodeMlsMessage } from "ts-mls";
import { EMPTY, hex, unhex, type Bytes } from "../src/bytes.js";
import type { Subgroup } from "../src/conversation/subgroup.js";
import { Identity, random } from "../src/crypto.js";
import { headerOf } from "../src/format/handshake.js";
import { writeReadmission } from "../src/format/report.js";
import type { Room } from "../src/index.js";
import { Group } from "../src/mls/group.js";
import { newKeyPackage } from "../src/mls/leaf.js";
import { asBytes } from "../src/relay/cbor.js";
import { Tag } from "../src/relay/frames.js";
import { newKey } from "./cheat.js";
import { OLD, Release } from "./release.js";
import { agree, flush, names, reads, SLOW, texts, textsIn, until, World } from "./support.js";
import { Wiretap } from "./wiretap.js";

/** Alice, Bob, and Eve, whose room is closed so that she can cheat. */
async function roomOfThree(world: World, eveIsHost: boolean, relay = world.relay.url) {
  const alice = await world.found("Alice", { relay });
  const bob = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve", { host: eveIsHost });
  await agree(alice, bob, eve);
  await eve.close();
  return { alice, bob, eve };
}

const isOutOfStep = (room: Room) => room.problem?.code === "out-of-step";

test(
  "a key that a host plants in a report, or in the list of hosts, has no power after its removal",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const { alice, bob, eve } = await roomOfThree(world, true);
    const phantom = await newKey();
    const planted = await world.cheat("Eve", async (cheat) => {
      await cheat.commit({ hosts: [...cheat.hosts, hex(phantom.publicKey)] });
      return cheat.plantHost();
    });
    const { safetyCode } = alice;
    await world.reopen("Eve");
    await until("Eve's commit has won", () => alice.safetyCode !== safetyCode);

    await alice.remove(eve.device);
    const group = Buffer.from(alice.id, "hex");
    for (const { seed } of [planted, phantom]) assert.equal(await world.admits({ seed, group }), false);

    // Even if the relay carried the planted key's report, nobody would follow it.
    await bob.close();
    await world.cheat("Bob", (cheat) => cheat.claimToBeAhead(planted));
    await flush(await world.reopen("Bob"), alice);
    assert.equal(alice.problem, undefined);
  },
);

test("those whom a host has put out of step go on after its removal, and take no Welcome of its", SLOW, async (t) => {
  const world = await World.start(t);
  const { alice, bob, eve } = await roomOfThree(world, true);
  await world.cheat("Eve", (cheat) => cheat.claimToBeAhead());
  await until("both are out of step", () => [alice, bob].every(isOutOfStep));
  await bob.close();

  // Eve answers Bob's request with a group of her own, while he is away.
  const { rejoining } = (await world.keysOf("Bob")).state.membership.rejoin;
  await world.cheat("Eve", async (cheat) => {
    const { self, state } = cheat.device;
    const own = await Group.create(state.group, await newKeyPackage(self.identity, "Eve"));
    const { welcome } = await own.commit({ add: asBytes(rejoining?.keyPackage.message) }, [self.key]);
    const readmission = { welcome: asBytes(welcome), hosts: [self.key], removed: [], replaced: [] };
    await cheat.publish(await writeReadmission(state, self.identity, readmission));
  });

  await alice.remove(eve.device);
  const back = await world.reopen("Bob");
  await agree(alice, back);
  await flush(back, alice);
  assert.deepEqual([names(back), back.device, alice.readmissions], [["Alice", "Bob"], bob.device, []]);
});

test("a host's report of another's removal stops the writing only until its own removal", SLOW, async (t) => {
  const world = await World.start(t);
  const { alice, bob, eve } = await roomOfThree(world, true);
  await world.cheat("Eve", (cheat) => cheat.report({ removed: [alice.device] }));
  await flush(alice, bob);
  const sent = bob.send("waits");
  await until("Bob waits", () => bob.problem?.message.includes("removed device"));

  await alice.remove(eve.device);
  await sent;
  assert.deepEqual(names(bob), ["Alice", "Bob"]);
});

test("a host's removal ends an invite whose issuer is away, and its guests are shown first", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve", { host: true });
  const known = await alice.invite();
  const zoe = await world.add(alice, "Zoe", { host: true });
  await until("Zoe knows the invite", () => zoe.invites.length === 1);
  await alice.close();

  const puppet = await world.add(eve, "Puppet", { host: true });
  await agree(zoe, await world.add(puppet, "Doll"));
  assert.deepEqual(
    zoe.admittedBy(eve.device).map(({ name }) => name),
    ["Puppet", "Doll"],
  );
  await zoe.remove(eve.device);
  await assert.rejects(world.redeem("Spare", known), { code: "invite-used" });
});

test("whom a host lets in after its removal has been asked for goes with it", SLOW, async (t) => {
  const world = await World.start(t);
  const away = await world.found("Alice");
  const eve = await world.add(away, "Eve", { host: true });
  await away.close();
  await world.add(eve, "Accomplice", { host: true });

  // Alice decides before she has caught up, so nothing could show her the accomplice.
  const alice = await world.reopen("Alice");
  assert.deepEqual(alice.admittedBy(eve.device), []);
  await alice.remove(eve.device);
  await until("both are out", () => names(alice).join() === "Alice");
});

test("a flood of commits for far epochs does not hold up the removal, and is not read again", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const { alice: away, eve } = await roomOfThree(world, false);
  await away.close();

  await world.cheat("Eve", async (cheat) => {
    const header = { groupId: cheat.device.state.group, epoch: 1_000_000_000n, contentType: "commit" } as const;
    for (let count = 0; count < 34; count++) {
      const body = { authenticatedData: EMPTY, encryptedSenderData: random(32), ciphertext: new Uint8Array(500_000) };
      const privateMessage = { ...header, ...body };
      await cheat.publish(encodeMlsMessage({ version: "mls10", wireformat: "mls_private_message", privateMessage }));
    }
    await cheat.commit({ hosts: cheat.hosts });
  });
  const remover = await world.reopen("Alice");
  await remover.remove(eve.device);
  await remover.close();

  let handshakes = 0;
  proxy.toClient = (frame) => ((handshakes += Number(frame.tag === Tag.HANDSHAKE)), [frame]);
  await (await world.reopen("Alice", proxy.url)).ready();
  assert.ok(handshakes < 34, `${handshakes} handshake messages`);
});

test("a member that beats every commit of the host with its own is removed all the same", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const eve = await world.add(alice, "Eve");

  proxy.toRelay = async (frame) => {
    const isCommit = frame.tag === Tag.HANDSHAKE && headerOf(asBytes(frame.fields[2])).is === "commit";
    if (isCommit) await Promise.allSettled([eve.refreshKeys()]);
    return [frame];
  };
  await alice.remove(eve.device);
  assert.deepEqual(names(alice), ["Alice"]);
});

test("a member that has left a conversation neither reads nor writes there", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const wiretap = new Wiretap();
  proxy.toRelay = (frame) => (wiretap.record(frame), [frame]);
  const { alice, bob, eve } = await roomOfThree(world, false, proxy.url);
  const team = await alice.startConversation([bob.device, eve.device], "Team");
  await team.send("to all");
  const reader = await world.reopen("Eve");
  await (await reads(reader, team, "to all")).send("from Eve");
  await reader.close();

  const kept = await world.cheat("Eve", (cheat) =>
    cheat.leaveAndStay(cheat.device.conversations.all[0] as Subgroup, "after leaving"),
  );
  await until("Alice knows", () => names(team).length === 2);
  await team.send("without Eve");
  assert.deepEqual(await textsIn(await reads(bob, team, "without Eve")), ["to all", "from Eve", "without Eve"]);

  const read = await wiretap.readWith([await world.keysOf("Eve")], [kept]);
  assert.deepEqual([read.includes("to all"), read.includes("without Eve")], [true, false]);
});

test("a member that claims another's name keeps its own, and the history says so", SLOW, async (t) => {
  const world = await World.start(t);
  const { bob } = await roomOfThree(world, false);
  await world.cheat("Eve", (cheat) => cheat.commit({ name: "Alice" }));
  await (await world.reopen("Eve")).send("it is me");
  await until("Bob has it", () => texts(bob).includes("it is me"));

  const renamed = bob.history.flatMap((entry) => (entry.type === "renamed" ? [[entry.name, entry.text]] : []));
  assert.deepEqual(
    [texts(bob, "Eve"), names(bob), renamed],
    [["it is me"], ["Alice", "Bob", "Eve"], [["Eve", "Alice"]]],
  );
});

test("messages and files go on after a member has frozen the room and a conversation", SLOW, async (t) => {
  const world = await World.start(t);
  const { alice, bob, eve } = await roomOfThree(world, false);
  const team = await alice.startConversation([bob.device, eve.device], "Team");
  await team.send("before");
  const reader = await world.reopen("Eve");
  await reads(reader, team, "before");
  await reader.close();

  // She also tries to begin both chains with a key that nobody else has.
  await world.cheat("Eve", async (cheat) => {
    for (const { venue } of cheat.device.channels) {
      for (const retentionSeed of [(await newKey()).seed, venue.retentionSeed])
        await cheat.takeChain(2, { ...venue, retentionSeed });
    }
  });
  await alice.remove(eve.device);
  await Promise.all([flush(bob, alice), team.send("after")]);

  for (const text of ["first", "second"]) {
    const { file } = await bob.sendFile(new File([text], "a.txt"));
    await until("Alice has it", () =>
      alice.history.some((entry) => entry.type === "message" && entry.file?.hash === file?.hash),
    );
    const received = alice.history.findLast((entry) => entry.type === "message");
    assert.equal(Buffer.from(await alice.download(received?.file as NonNullable<typeof file>)).toString(), text);
  }
});

test("a host of 0.4.0 that is updated no longer admits a key that has been planted on it", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world, "0.4.0");
  const earlier = await release.join("Alice", world.relay.firstInvite);
  const eve = await world.add(earlier, "Eve", { host: true });
  await eve.close();
  const { seed } = await world.cheat("Eve", (cheat) => cheat.plantHost());
  const planted = { seed, group: Buffer.from(earlier.id, "hex") };
  await earlier.remove(eve.device);
  assert.equal(await world.admits(planted), true);
  await earlier.close();

  await world.reopen("Alice");
  await until("the key is shut out", async () => !(await world.admits(planted)));
});

/** Founds a room, and looks among the founder's random numbers for the seed of the room's id. */
async function foundAndKeepSeed(t: TestContext, found: () => Promise<Room>) {
  const draws = t.mock.method(crypto, "getRandomValues");
  const founder = await found();
  const seeds = draws.mock.calls.map(({ result }) => result as Bytes).filter(({ length }) => length === 32);
  draws.mock.restore();

  const keys = await Promise.all(seeds.map((seed) => Identity.fromSeed(seed)));
  return { founder, seed: keys.find(({ publicKey }) => hex(publicKey) === founder.id)?.seed };
}

test("a founder never has the secret of the recovery key", SLOW, async (t) => {
  const world = await World.start(t);
  const { seed } = await foundAndKeepSeed(t, () => world.found("Alice"));
  assert.equal(seed, undefined);
});

/** Eve has founded a room with 0.5.0 and kept the seed of its id. Alice, a host on this release, has removed her. */
async function roomWithoutItsFounder(t: TestContext) {
  const world = await World.start(t);
  const release = await Release.load(world, "0.5.0");
  const { founder, seed } = await foundAndKeepSeed(t, () => release.join("Eve", world.relay.firstInvite));
  const admitsKeptKey = () => world.admits({ seed: asBytes(seed), group: unhex(founder.id) });
  const alice = await world.add(founder, "Alice", { host: true });
  assert.equal(await admitsKeptKey(), true);
  await alice.remove(founder.device);
  assert.equal(await admitsKeptKey(), false);
  return { world, release, alice, admitsKeptKey };
}

test("a room that has given up its founder's recovery key takes no host that needs it", OLD, async (t) => {
  const { world, release, alice, admitsKeptKey } = await roomWithoutItsFounder(t);
  const bob = await release.join("Bob", await alice.invite());
  await bob.close();
  await assert.rejects(alice.makeHost(bob.device), { code: "invalid", message: /Bob must open.*recovery key/ });

  await release.join("Carol", await alice.invite({ host: true }));
  assert.deepEqual(
    alice.members.filter(({ isHost }) => isHost).map(({ name }) => name),
    ["Alice"],
  );
  assert.equal(await admitsKeptKey(), false);

  // Bob updates to 0.6.0 while Alice is away, and she asks to make him a host before she has read of his update.
  await alice.close();
  const updated = await (await Release.load(world, "0.6.0")).reopen("Bob");
  await updated.refreshKeys();
  await (await world.reopen("Alice")).makeHost(bob.device);
  assert.equal(await admitsKeptKey(), false);
});

test("a host that goes back to 0.5.0 does not bring the founder's recovery key back", OLD, async (t) => {
  const { world, release, alice, admitsKeptKey } = await roomWithoutItsFounder(t);
  await (await world.add(alice, "Bob", { host: true })).close();
  const bob = await release.reopen("Bob");
  await bob.refreshKeys();
  await agree(alice, bob);

  await world.add(alice, "Carol");
  assert.equal(await admitsKeptKey(), false);
});

test("a room keeps its founder's recovery key for as long as it has had a host that needs it", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world, "0.5.0");
  const { founder, seed } = await foundAndKeepSeed(t, () => release.join("Eve", world.relay.firstInvite));
  const alice = await world.add(founder, "Alice", { host: true });
  const bob = await release.join("Bob", await alice.invite());
  await alice.makeHost(bob.device);
  await alice.remove(founder.device);

  // A host on the earlier release can still change the members, which it could not do without the room's id in the set.
  await bob.refreshKeys();
  await bob.remove(alice.device);
  await bob.close();

  await world.reopen("Bob");
  const keptKey = { seed: asBytes(seed), group: unhex(founder.id) };
  await until("the updated host has replaced the key", async () => !(await world.admits(keptKey)));
});
