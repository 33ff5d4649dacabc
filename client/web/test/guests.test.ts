// A host knows with which invite each member has come, whatever the member says.

import assert from "node:assert/strict";
import { test } from "node:test";
import { unhex } from "../src/bytes.js";
import { InviteKeys, parseLink } from "../src/format/invite.js";
import type { Invite, Room } from "../src/index.js";
import { limits } from "../src/limits.js";
import { Guests } from "../src/membership/guests.js";
import { OLD, Release } from "./release.js";
import { agree, clockOf, deviceOf, flush, readmit, SLOW, until, watchKnocks, World } from "./support.js";

const DAY_MS = 24 * 3600 * 1000;

function inviteOf(room: Room, device: string): string | undefined {
  return room.members.find((member) => member.device === device)?.invite;
}

/** The invites that a room names for a device: that of the member, and that of its `joined` entry. */
function named(room: Room, device: string): (string | undefined)[] {
  const entry = room.history.find((entry) => entry.type === "joined" && entry.device === device);
  return [inviteOf(room, device), entry?.type === "joined" ? entry.invite : undefined];
}

/** Lets a guest in under this name. `store` tells it from others with the same name. */
async function enter(world: World, store: string, invite: Invite, name = store): Promise<Room> {
  const room = await world.redeem(name, { ...invite, store: world.store(store) });
  await room.refreshKeys();
  return room;
}

test("the hosts tell two guests of one name apart, also after a restart and the invites' expiry", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { host: true });
  const carol = await world.add(alice, "Carol");
  const [first, second] = [await alice.invite(), await alice.invite()];
  assert.deepEqual([alice.invites[0]?.id, alice.invites[1]?.id], [first.id, second.id]);

  const impostor = await enter(world, "impostor", second, "Chief Executive");
  const chief = await enter(world, "chief", first, "Chief Executive");
  await agree(alice, bob, carol, impostor, chief);
  const seenBy = (room: Room) => [chief, impostor].flatMap(({ device }) => named(room, device));
  const expected = [first.id, first.id, second.id, second.id];
  assert.deepEqual([seenBy(alice), seenBy(bob)], [expected, expected]);
  assert.deepEqual([carol, chief].flatMap(seenBy).filter(Boolean), []);

  await alice.close();
  clockOf(t).advance(9 * DAY_MS);
  const restarted = await world.reopen("Alice");
  await restarted.ready();
  assert.deepEqual(seenBy(restarted), expected);
});

test(
  "hosts that are away while another lets the guest in name its invite, however late they return",
  OLD,
  async (t) => {
    const world = await World.start(t);
    const release = await Release.load(world, "0.13.0");
    const alice = await world.found("Alice");
    const carol = await world.add(alice, "Carol", { host: true });
    const bob = await release.join("Bob", await alice.invite({ host: true }));
    await agree(alice, bob, carol);

    // Carol misses the invite too. The host that lets the guest in runs an earlier release, and so does the guest.
    await carol.close();
    const invite = await alice.invite();
    await alice.close();
    const dave = await release.join("Dave", invite);
    await flush(dave, bob);
    await Promise.all([bob.close(), dave.close()]);

    clockOf(t).advance(9 * DAY_MS);
    for (const name of ["Alice", "Carol"]) {
      const host = await world.reopen(name);
      await host.ready();
      assert.deepEqual(named(host, dave.device), [invite.id, invite.id], name);
    }
  },
);

test("a member keeps its invite through its own readmissions, and through the host's", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const invite = await alice.invite();
  let bob = await enter(world, "Bob", invite);

  /** Puts a device out of step by going back to an older copy of its store, and has `host` readmit it. */
  const restoreAndReadmit = async (room: Room, name: string, host?: Room) => {
    await room.close();
    await world.copyStore(name, "backup");
    const original = await world.reopen(name);
    await original.send("after the backup");
    await original.close();
    await world.copyStore("backup", name);
    const restored = await world.reopen(name);
    await readmit(host ?? restored, name);
    await restored.ready();
    assert.notEqual(restored.device, room.device);
    return restored;
  };

  // A leaf lists four earlier keys, so the fifth readmission drops the one that has knocked.
  for (let round = 0; round < 5; round++) {
    bob = await restoreAndReadmit(bob, "Bob", alice);
    assert.equal(inviteOf(alice, bob.device), invite.id);
  }
  assert.equal(inviteOf(await restoreAndReadmit(alice, "Alice"), bob.device), invite.id);
});

test("a second knock in a guest's name does not move it to another invite", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  await (await world.add(alice, "Eve")).close();
  const [older, bobs, newer] = [await alice.invite(), await alice.invite(), await alice.invite()];
  await alice.close();

  const proxy = await world.proxy();
  const knocks = watchKnocks(proxy);
  const bob = await world.redeem("Bob", { ...bobs, relay: proxy.url });
  await until("the relay has Bob's knock", () => knocks.has(bob.device));
  await world.cheat("Eve", async (cheat) => {
    for (const { link } of [older, newer]) {
      const keys = new InviteKeys(parseLink(link).secret ?? new Uint8Array(), cheat.device.state.group);
      await cheat.publish(keys.knock(unhex(bob.device)));
    }
  });

  const host = await world.reopen("Alice");
  await agree(host, bob);
  assert.deepEqual(named(host, bob.device), [bobs.id, bobs.id]);
});

test("a host forgets the invites of its oldest former guests, and never a member's", SLOW, async (t) => {
  const { invites } = limits;
  limits.invites = 1;
  t.after(() => (limits.invites = invites));
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const invite = await alice.invite();
  const bob = await enter(world, "Bob", invite);
  for (const name of ["Carol", "Dave", "Erin"]) await alice.remove((await world.add(alice, name)).device);

  assert.equal(inviteOf(alice, bob.device), invite.id);
  assert.equal(Object.keys(deviceOf(alice).state.membership.invites.guests ?? {}).length, 2);
});

test("a store of 0.13.0 names its recent guests' invites, and opens in 0.13.0 again", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world, "0.13.0");
  const earlier = await release.join("Alice", world.relay.firstInvite);
  const invite = await earlier.invite();
  const id = earlier.invites[0]?.id ?? assert.fail();
  const bob = await enter(world, "Bob", invite);
  await earlier.close();

  const updated = await world.reopen("Alice");
  assert.equal(inviteOf(updated, bob.device), id);
  await world.add(updated, "Carol");
  await updated.close();

  const reverted = await release.reopen("Alice");
  await flush(reverted, bob);
  await reverted.close();
  assert.equal(inviteOf(await world.reopen("Alice"), bob.device), id);
});

test("an invite is cancelled while a member is removed", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob");
  const { id } = await alice.invite();
  await flush(alice, bob);

  await Promise.all([alice.cancelInvite(id), alice.remove(bob.device)]);
  assert.deepEqual([alice.invites, alice.members.length], [[], 1]);
});

test("a store that an earlier release has used in between names the invites of that time too", SLOW, async (t) => {
  const world = await World.start(t);
  const { roster } = deviceOf(await world.found("Alice"));

  const invites = [
    { token: unhex("bb"), guest: "bob" },
    { token: unhex("cc"), guest: "carol" },
  ];
  const guests = new Guests({ guests: { bob: "aa" } }, roster, invites);
  assert.deepEqual([guests.inviteOf("bob"), guests.inviteOf("carol")], ["aa", "cc"]);
});
