// The life of an invite: any host can act on it, and it ends when it is cancelled, expires, or loses its issuer.

import assert from "node:assert/strict";
import { test } from "node:test";
import { equal } from "../src/bytes.js";
import { asBytes, encode } from "../src/relay/cbor.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { OLD, Release } from "./release.js";
import { agree, clockOf, flush, names, SLOW, until, World } from "./support.js";

const DAY_MS = 24 * 3600 * 1000;

test("any host lets a guest in, also one that came after the invite, and no other member can", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const carol = await world.add(alice, "Carol");
  const invite = await alice.invite();
  const bob = await world.add(alice, "Bob", { host: true });
  await flush(alice, bob);
  await flush(alice, carol);
  assert.deepEqual(bob.invites, alice.invites);
  assert.deepEqual([bob.invites.map(({ issuer }) => issuer), carol.invites], [[alice.device], []]);
  await Promise.all([alice.close(), bob.close()]);

  const dave = await world.redeem("Dave", invite);
  await until("Dave says what he waits for", () => dave.status === "waiting" && dave.problem?.code === "waiting");
  const host = await world.reopen("Bob");
  await agree(host, dave);
  const inviter = await world.reopen("Alice");
  await agree(inviter, dave);
  assert.deepEqual([names(inviter), inviter.invites, host.invites], [["Alice", "Bob", "Carol", "Dave"], [], []]);
  await assert.rejects(inviter.cancelInvite(invite.link), { code: "invite-used" });
});

test("a cancelled invite admits nobody, even if its guest is waiting already", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const first = await world.found("Alice", { relay: proxy.url });
  const second = await world.add(first, "Bob", { host: true });
  await second.close();
  const unused = await first.invite();
  const taken = await first.invite();
  await assert.rejects(first.cancelInvite("no such id"), { code: "invalid" });
  await first.cancelInvite(first.invites[0]?.id ?? "");
  await assert.rejects(world.redeem("Eve", unused), { code: "invite-used" });

  // Alice does not hear the knock, but Bob will.
  proxy.toClient = (frame) => (frame.tag === Tag.HANDSHAKE ? [] : [frame]);
  const guest = await world.redeem("Dave", { ...taken, relay: world.relay.url });
  await until("Dave waits", () => guest.status === "waiting");
  await first.cancelInvite(taken.link);
  await assert.rejects(guest.ready(), { code: "invite-used" });

  const bob = await world.reopen("Bob");
  await flush(bob, first);
  assert.deepEqual([bob.invites, names(bob)], [[], ["Alice", "Bob"]]);
});

test("a cancellation wins against another host's commit that is on its way", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const first = await world.found("Alice");
  const carol = await world.add(first, "Carol", { host: true, relay: proxy.url });
  const invite = await first.invite();
  await first.close();

  const lost: Frame[] = [];
  proxy.toRelay = (frame) => (frame.tag === Tag.HANDSHAKE && lost.push(frame) ? [] : [frame]);
  const guest = await world.redeem("Dave", invite);
  await until("Carol's commit is lost", () => lost.length > 0);
  await carol.close();

  // Alice hears nothing of the guest, and so does not let it in herself.
  proxy.toRelay = (frame) => [frame];
  proxy.toClient = (frame) => (frame.tag === Tag.HANDSHAKE ? [] : [frame]);
  const deaf = await world.reopen("Alice", proxy.url);
  await deaf.cancelInvite(invite.link);
  await deaf.close();

  const [alice, host] = [await world.reopen("Alice"), await world.reopen("Carol")];
  await until("the guest has come and gone", () => host.history.some(({ type }) => type === "removed"));
  await flush(host, alice);
  assert.deepEqual([names(alice), guest.members], [["Alice", "Carol"], []]);
});

test("a host's removal cancels all invites that it knows, also those that it has kept to itself", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve", { host: true });
  const secretive = await release.join("Mallory", await alice.invite({ host: true }));
  await agree(alice, eve, secretive);
  const spares = [await eve.invite(), await secretive.invite()];
  const known = await alice.invite();

  await Promise.all([alice.remove(eve.device), alice.remove(secretive.device)]);
  for (const spare of [...spares, known]) await assert.rejects(world.redeem("Spare", spare), { code: "invite-used" });
  await (await world.redeem("Bob", await alice.invite())).ready();
});

test("a host's removal shuts out a device that has used an invite which no other host knows", SLOW, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const alice = await world.found("Alice");
  const secretive = await release.join("Mallory", await alice.invite({ host: true }));
  const spare = await secretive.invite();
  await secretive.close();
  await (await world.redeem("Second", spare)).close();

  const { state } = await world.keysOf("Second");
  assert.equal(await world.admits(state), true);
  await alice.remove(secretive.device);
  assert.equal(await world.admits(state), false);
});

test("a removal fetches no shared invite, and works on a relay that cannot revoke orphans", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { host: true });
  const eve = await world.add(alice, "Eve");
  await bob.invite();
  await until("Alice knows the invite", () => alice.invites.length === 1);

  // The request for orphans is changed into one that this relay does not know either.
  const counts = { fetches: 0, unknown: 0 };
  proxy.toRelay = (frame) => {
    if (frame.tag === Tag.JOIN) counts.fetches++;
    if (frame.tag !== Tag.INVITE || !equal(asBytes(frame.fields[0]), encode([100]))) return [frame];
    counts.unknown++;
    return [{ ...frame, fields: [encode([101])] }];
  };
  await alice.remove(eve.device);
  assert.deepEqual([counts.fetches, counts.unknown > 0, alice.invites.length], [0, true, 1]);
});

test("a guest whose invite has expired is told so", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const invite = await alice.invite();
  await alice.close();
  await (await world.redeem("Bob", invite)).close();

  // A week later, the relay answers as it does for a removed device.
  clockOf(t).advance(8 * DAY_MS);
  const refusal = [new TextEncoder().encode("denied"), new TextEncoder().encode("writer_not_in_access_set"), 0];
  proxy.toClient = (frame) => {
    if (frame.tag === Tag.CONNECT_ACK) return [{ ...frame, fields: frame.fields.with(1, Date.now()) }];
    return [frame.tag === Tag.AUTH_ACK ? { tag: Tag.ERROR, fields: refusal } : frame];
  };
  const bob = await world.reopen("Bob", proxy.url);
  await assert.rejects(bob.ready(), { code: "invite-used", message: /expired/ });
  assert.equal(bob.status, "closed");
});
