// What a room does when its operator's limits or states stand in the way, and what the operator sees of a healthy one.

import assert from "node:assert/strict";
import { test } from "node:test";
import { utf8 } from "../src/bytes.js";
import { asBytes } from "../src/relay/cbor.js";
import { refusal, Tag } from "../src/relay/frames.js";
import { errorFrame } from "./file-path.js";
import { agree, deviceOf, flush, names, reads, SLOW, texts, until, watchKnocks, World, type Proxy } from "./support.js";

/** The library pauses for this long after a lasting refusal, so whatever is quicker has not waited for that. */
const REFUSED_PAUSE_MS = 30_000;

function setWorkspace(world: World, ...options: string[]): Promise<string> {
  return world.relay.command("workspace", "set", "localhost", ...options);
}

/** Returns a list that gets the tag of each frame that goes to the relay from now on. */
function recordTags(proxy: Proxy): number[] {
  const tags: number[] = [];
  proxy.toRelay = (frame) => (tags.push(frame.tag), [frame]);
  return tags;
}

/** Returns a list that gets the code of each refusal that the relay sends from now on. */
function recordRefusals(proxy: Proxy): unknown[] {
  const codes: unknown[] = [];
  proxy.toClient = (frame) => {
    if (frame.tag === Tag.ERROR) codes.push(refusal(frame.fields).relayCode);
    return [frame];
  };
  return codes;
}

test("a full room removes a member without a pause, and nothing is written with the old keys", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve");
  const invite = await alice.invite();
  let heard = 0;
  const call = await alice.joinCall(() => undefined);
  await bob.joinCall(() => heard++);
  const speaking = setInterval(() => call.send(new Uint8Array(80)), 20);
  t.after(() => clearInterval(speaking));
  await until("Bob hears Alice", () => heard > 0);

  // An earlier commit has been refused already, so the device is in its pause when the removal comes.
  await setWorkspace(world, "--log-bytes", "1000");
  const startedAt = performance.now();
  const renewing = alice.refreshKeys();
  await until("the renewal is refused", () => alice.problem?.relayCode === "quota/log_budget_exhausted");
  const tags = recordTags(proxy);
  await Promise.all([alice.remove(eve.device), renewing]);

  const whileRemoving = tags.slice(tags.indexOf(Tag.ACCESS), tags.lastIndexOf(Tag.HANDSHAKE));
  assert.ok(whileRemoving.length > 0 && !whileRemoving.includes(Tag.MEDIA) && !whileRemoving.includes(Tag.SEND));
  await agree(alice, bob);
  heard = 0;
  await until("Bob hears Alice again", () => heard > 0 && eve.status === "removed");
  assert.ok(performance.now() - startedAt < REFUSED_PAUSE_MS);

  // The note for the other hosts does not fit, which must not keep the cancellation from ending.
  await alice.cancelInvite(invite.id);
  await assert.rejects(world.redeem("Dave", invite), { code: "invite-used" });
});

test("a removal in a read-only room shuts the device out, says why it stops, and ends later", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve");
  const invite = await alice.invite();
  await setWorkspace(world, "--state", "read_only");
  await alice.cancelInvite(invite.id);

  const readOnly = { code: "refused", relayCode: "denied/service_read_only", message: /is shut out.*read-only/ };
  await assert.rejects(alice.remove(eve.device), readOnly);
  assert.equal(await world.admits(deviceOf(eve).state), false);
  const tags = recordTags(proxy);
  const sent = alice.send("not for Eve");

  // An app that keeps repeating the call causes one attempt a second.
  const startedAt = performance.now();
  for (let call = 0; call < 4; call++) await assert.rejects(alice.remove(eve.device), readOnly);
  assert.ok(performance.now() - startedAt > 1900);

  // Repeating the call tries at once, and does not fail for the refusal from before.
  await setWorkspace(world, "--state", "active");
  assert.ok(!tags.includes(Tag.SEND));
  await alice.remove(eve.device);
  await sent;
  await flush(alice, bob);
  assert.deepEqual([names(bob), texts(bob)[0]], [["Alice", "Bob"], "not for Eve"]);
  await assert.rejects(world.redeem("Dave", invite), { code: "invite-used" });
});

test("a removal on a read-only relay does not claim to have shut the device out, and is not lost", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const eve = await world.add(alice, "Eve");
  const restart = async (mode: string) => {
    await world.relay.kill("SIGTERM");
    await world.relay.run(undefined, { WEALD_RELAY_WRITE_MODE: mode });
  };

  await restart("read_only");
  await assert.rejects(alice.remove(eve.device), { code: "refused", message: /^This room is read-only/ });
  await restart("full");
  await until("the removal is complete", () => eve.status === "removed" && alice.members.length === 1);
});

test("a row of guests costs one ACCESS frame each", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  await world.add(alice, "Bob");

  // Each guest renews its keys before the next comes, so other commits lie between the host's.
  const tags = recordTags(proxy);
  for (const name of ["Carol", "Dave", "Erin"]) await world.add(alice, name);
  assert.equal(tags.filter((tag) => tag === Tag.ACCESS).length, 3);
});

test("an invite waits out the relay's limit on requests, but not a suspension", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  await world.add(alice, "Bob");

  const waitsS = [1, 1];
  proxy.toClient = (frame) => {
    const waitS = frame.tag === Tag.INVITE ? waitsS.shift() : undefined;
    return [waitS ? errorFrame("quota/rate_limited", waitS) : frame];
  };
  const { id } = await alice.invite();
  assert.deepEqual([waitsS, alice.invites.map((invite) => invite.id)], [[], [id]]);

  waitsS.push(300);
  await assert.rejects(alice.invite(), { code: "refused", retryAfterMs: 300_000 });
});

test("a host that wrongly takes its own access set for the newest undoes no other host's change", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });

  // Alice does not see that Bob is online.
  const refusals = recordRefusals(proxy);
  const record = proxy.toClient;
  proxy.toClient = (frame) => (frame.tag === Tag.LIVE ? [] : record(frame));
  const bob = await world.add(alice, "Bob", { host: true });
  const eve = await world.add(alice, "Eve");
  const mallory = await world.add(alice, "Mallory");
  await bob.remove(eve.device);
  await alice.remove(mallory.device);
  assert.ok(refusals.length > 0);

  const [carol, dave] = await Promise.all([world.add(alice, "Carol"), world.add(bob, "Dave")]);
  await agree(alice, bob, carol, dave);
  const admitted = [alice, bob, carol, dave, eve, mallory].map((room) => world.admits(deviceOf(room).state));
  assert.deepEqual(await Promise.all(admitted), [true, true, true, true, false, false]);
});

test("a host asks for the newest access set while another host is online", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  await world.add(alice, "Bob", { host: true });
  await until("Alice sees Bob", () => alice.members.every(({ isOnline }) => isOnline));

  const bodies: number[] = [];
  proxy.toRelay = (frame) => (frame.tag === Tag.ACCESS && bodies.push(asBytes(frame.fields[0]).length), [frame]);
  await world.add(alice, "Carol");
  assert.equal(bodies[0], 0);
});

test("a refusal's advice follows the wait that the relay asks for", () => {
  const adviceAfter = (seconds: number) => refusal([utf8("quota"), utf8("rate_limited"), seconds]).message;
  assert.match(adviceAfter(0), /Ask the relay's operator about it\.$/);
  assert.match(adviceAfter(5), /Try again in a moment\.$/);
  assert.match(adviceAfter(60), /Try again in a minute\.$/);
  assert.match(adviceAfter(900), /try again in 5 minutes\.$/);
});

test("a suspended room names its wait, and reconnects on request, but not in a tight loop", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  const alice = await world.found("Alice", { relay: link.url });
  await setWorkspace(world, "--state", "suspended");
  await until("Alice is refused", () => alice.status === "connecting" && alice.problem?.code === "refused");
  assert.match(alice.problem?.message ?? "", /may be suspended.*try again in 5 minutes/);

  const dials = link.dialledAt.length;
  const startedAt = performance.now();
  const stop = alice.on("change", () => alice.reconnect());
  alice.reconnect();
  await until("Alice has tried three times", () => link.dialledAt.length >= dials + 3);
  assert.ok(performance.now() - startedAt > 1900);
  stop();

  await setWorkspace(world, "--state", "active");
  alice.reconnect();
  await until("Alice is back", () => alice.status === "online");
});

test("reconnecting keeps a connection that works, and sends what a full room has refused", SLOW, async (t) => {
  const world = await World.start(t);
  const link = await world.link();
  const alice = await world.found("Alice", { relay: link.url });
  await setWorkspace(world, "--log-bytes", "1");
  const startedAt = performance.now();
  const sent = alice.send("too much");
  await until("the message is refused", () => alice.problem?.code === "refused");

  const dials = link.dialledAt.length;
  await setWorkspace(world, "--log-bytes", "unlimited");
  alice.reconnect();
  await sent;
  assert.ok(performance.now() - startedAt < REFUSED_PAUSE_MS);
  assert.equal(link.dialledAt.length, dials);
});

test("new conversations cause no refusal, and come back after a restore that has lost them", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { relay: proxy.url });
  const restore = await world.backUp();

  const refusals = recordRefusals(proxy);
  const started = await Promise.all([
    alice.startConversation([bob.device], "Plans"),
    alice.startConversation([bob.device], "Ideas"),
    alice.startConversation([bob.device]),
    bob.startConversation([alice.device]),
  ]);
  for (const [at, conversation] of started.entries()) {
    await conversation.send(`before ${at}`);
    await Promise.all([alice, bob].map((room) => reads(room, conversation, `before ${at}`)));
  }
  assert.deepEqual(refusals, []);

  await restore();
  await started[0].send("after");
  await reads(bob, started[0], "after");
});

test("a host that comes back to a waiting guest causes no refusal", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const [used, unused] = [await alice.invite(), await alice.invite()];
  await alice.close();
  const knocks = watchKnocks(proxy);
  const bob = await world.redeem("Bob", { ...used, relay: proxy.url });
  await until("the relay has Bob's knock", () => knocks.has(bob.device));

  // The commit is held up, so that the invite is still open when the host checks those of the relay.
  const way = await world.proxy();
  const refusals = recordRefusals(way);
  way.toRelay = (frame) => (frame.tag === Tag.HANDSHAKE ? [] : [frame]);
  const host = await world.reopen("Alice", way.url);
  await host.ready();
  await until("the host has checked the invites", () => deviceOf(host).membership.isRelayInformed);
  way.toRelay = (frame) => [frame];
  way.cut();
  await bob.ready();
  await (await world.redeem("Carol", unused)).ready();
  assert.deepEqual(refusals, []);
});

test("a waiting guest gets in although a restore has lost its invite, and only its knock is back", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice");
  const carol = await world.add(alice, "Carol");
  const restore = await world.backUp();
  const invite = await alice.invite();
  await flush(alice, carol);
  await alice.close();

  const knocks = watchKnocks(proxy);
  const guest = await world.redeem("Bob", { ...invite, relay: proxy.url });
  await until("the relay has Bob's knock", () => knocks.has(guest.device));
  await guest.close();
  await until("Carol has the knock", () => deviceOf(carol).state.membership.invites.knocks.length > 0);

  // Carol puts back all that the logs have lost, so they do not show the restore to the host.
  await restore();
  await carol.send("after the restore");
  const host = await world.reopen("Alice");
  const bob = await world.reopen("Bob");
  await agree(host, bob);
  assert.equal(host.members.find(({ device }) => device === bob.device)?.invite, invite.id);
});

test("at the limit on devices, an invite fails with the reason, and all else goes on", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const bob = await world.add(alice, "Bob", { host: true });
  const eve = await world.add(alice, "Eve");
  const [early, cancelled] = [await alice.invite(), await alice.invite()];
  await setWorkspace(world, "--devices", "3");

  const isFull = { code: "refused", relayCode: "quota/seats_exhausted", retryable: false, message: /limit on devices/ };
  await assert.rejects(alice.invite(), isFull);
  await assert.rejects(world.redeem("Carol", early), { code: "invite-used", message: /room may be full/ });
  await alice.cancelInvite(cancelled.id);
  await flush(alice, bob);
  for (const host of [alice, bob])
    assert.deepEqual([host.invites.map(({ id }) => id), host.problem], [[early.id], undefined]);

  // A removal makes room for the invite from before.
  await alice.remove(eve.device);
  await (await world.redeem("Carol", early)).ready();
  await assert.rejects(alice.invite(), isFull);
});

test(
  "a host's revocations go on when the limit on devices refuses an invite that a restore has lost",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const first = await world.found("Alice");
    const eve = await world.add(first, "Eve");
    const cancelled = await first.invite();
    await setWorkspace(world, "--devices", "2");
    const restore = await world.backUp();
    await setWorkspace(world, "--devices", "unlimited");
    await first.invite();
    await first.close();

    await restore();
    const alice = await world.reopen("Alice");
    await alice.cancelInvite(cancelled.id);
    await alice.remove(eve.device);
    assert.equal(alice.problem, undefined);
    await assert.rejects(world.redeem("Dave", cancelled), { code: "invite-used", message: /has been used/ });
  },
);
