// A room heals when the relay or a device has gone back in time, and healing opens no door.

import assert from "node:assert/strict";
import { test } from "node:test";
import { hex, unhex, utf8 } from "../src/bytes.js";
import { Identity, random } from "../src/crypto.js";
import { writeReadmission } from "../src/format/report.js";
import type { Room } from "../src/index.js";
import { askBlob, beginChain } from "../src/log/retention.js";
import { Group } from "../src/mls/group.js";
import { newKeyPackage } from "../src/mls/leaf.js";
import { asArray, asBytes, asUint, encode } from "../src/relay/cbor.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { signed } from "../src/relay/records.js";
import { OLD, Release } from "./release.js";
import { agree, deviceOf, flush, names, readmit, SLOW, texts, until, warnings, World } from "./support.js";

const notices = (room: Room, type: string) =>
  room.history.filter((entry) => entry.type === type).map(({ name }) => name);

test("members put back the commits, the messages and the access set that a restore has lost", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const away = await world.add(alice, "Bob");
  const eve = await world.add(alice, "Eve");
  await away.close();
  const restore = await world.backUp();

  await eve.send("from Eve");
  await eve.close();
  const cancelled = await alice.invite();
  const open = await alice.invite();
  const dan = await world.add(alice, "Dan");
  await alice.cancelInvite(cancelled.link);
  await alice.remove(eve.device);
  await dan.send("from Dan");
  const { file } = await alice.sendFile(new File(["picture"], "lost.png"));
  await flush(alice, dan);

  // The relay has never heard of Dan, and Dan must not take that for a removal.
  await alice.close();
  await restore();
  await until("Dan waits", () => dan.problem?.code === "waiting");
  const sent = dan.send("after the restore");
  assert.equal(dan.status, "connecting");

  const host = await world.reopen("Alice");
  await sent;
  const bob = await world.reopen("Bob");
  await agree(host, bob, dan);
  await until("Bob has it all", () => texts(bob).includes("after the restore"));
  assert.deepEqual(texts(bob).slice(0, 3), ["from Eve", "from Dan", ""]);
  assert.equal(await world.admits((await world.keysOf("Eve")).state), false);
  assert.ok(file);
  await world.loseFile(file);
  await assert.rejects(bob.download(file), { code: "refused", retryable: false, message: /is lost/ });

  await assert.rejects(world.redeem("Gus", cancelled), { code: "invite-used" });
  await until("the open invite is back", () =>
    world.redeem("Frank", open).then(
      (frank) => frank.ready().then(() => true),
      () => false,
    ),
  );
  await host.remove(dan.device);
  await flush(host, bob);
  assert.deepEqual(names(bob), ["Alice", "Bob", "Frank"]);
  assert.deepEqual(
    [host, bob].flatMap((room) => room.history.filter(({ type }) => type === "fork" || type === "unreadable")),
    [],
  );
});

test("a member does not put back what a DROP has deleted", SLOW, async (t) => {
  const POLICY = 8;
  const DROP = 19;
  const world = await World.start(t);
  const proxy = await world.proxy();
  const numbers = new Map<string, number>();
  let storedAgain = 0;
  proxy.toClient = (frame) => {
    if (frame.tag !== Tag.SEND_ACK) return [frame];
    const hash = hex(asBytes(frame.fields[0]));
    const seq = asUint(frame.fields[1]);
    if ((numbers.get(hash) ?? seq) !== seq) storedAgain++;
    numbers.set(hash, seq);
    return [frame];
  };

  const alice = await world.found("Alice", { relay: proxy.url });
  const bob = await world.add(alice, "Bob", { host: true });
  await flush(alice, bob);
  await bob.close();
  await alice.send("the checkpoint");
  const checkpoint = unhex([...numbers.keys()].at(-1) ?? "");

  await world.cheat("Bob", async ({ connection, device }) => {
    const { venue } = device.room;
    const hosts = [device.self.identity, deviceOf(alice).self.identity];
    const authorizers = hosts
      .map(({ publicKey }) => hex(publicKey))
      .sort()
      .map(unhex);
    const policy = [venue.group, 1, 30, 0, 1, authorizers];
    const signatures = await Promise.all(hosts.map(async (host) => [host.publicKey, await host.sign(encode(policy))]));
    await beginChain(connection, venue);
    await until("both hosts are authorizers", () =>
      askBlob(connection, POLICY, [...policy, signatures]).catch(() => false),
    );

    const drop = [venue.group, checkpoint, [], 0, unhex("0000000000000001"), null];
    const [, counts] = await connection.ask(DROP, [
      1,
      await signed(await Identity.fromSeed(venue.retentionSeed), drop),
    ]);
    assert.ok(asUint(asArray(counts)[0]) > 0);
  });

  await flush(await world.reopen("Bob", proxy.url), alice);
  assert.equal(storedAgain, 0);
});

test("a restore that has lost many pages is found out, and a member on 0.3.0 goes on", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world);
  const alice = await world.found("Alice");
  const earlier = await release.join("Erin", await alice.invite());
  await (await world.add(alice, "Bob")).close();
  await alice.send("kept");
  const restore = await world.backUp();

  const lost = Array.from({ length: 600 }, (_, at) => `lost ${at}`);
  await Promise.all(lost.map((text) => alice.send(text)));
  await alice.refreshKeys();
  await flush(earlier, alice);
  await restore();

  await alice.refreshKeys();
  await flush(alice, earlier);
  const bob = await world.reopen("Bob");
  await agree(alice, bob, earlier);
  assert.deepEqual(texts(bob).slice(0, 601), ["kept", ...lost]);
  assert.deepEqual([...warnings(bob), ...warnings(earlier)], []);
});

test(
  "a restored device keeps its history, and is let back in by a host in place of any other copy",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const alice = await world.found("Alice");
    const carol = await world.add(alice, "Carol");
    const first = await world.add(alice, "Bob");
    await first.send("before the backup");
    await first.close();
    await world.copyStore("Bob", "Restored");
    await world.copyStore("Bob", "Stolen");
    const later = await world.reopen("Bob");
    await later.send("after the backup");
    await later.refreshKeys();
    await later.close();

    const bob = await world.reopen("Restored");
    const thief = await world.reopen("Stolen");
    const sent = bob.send("written while out of step");
    await until("both ask", () => alice.readmissions.length === 2);
    assert.deepEqual([bob.status, bob.problem?.code, carol.readmissions], ["waiting", "out-of-step", []]);
    await assert.rejects(carol.readmit(alice.readmissions[0]?.device ?? ""), { code: "not-host" });
    await alice.send("missed");

    const request = alice.readmissions.find(({ code }) => bob.problem?.message.includes(code));
    assert.ok(request && !thief.problem?.message.includes(request.code));
    await alice.readmit(request.device);
    await sent;
    await flush(alice, bob);
    await flush(bob, carol);

    assert.equal(bob.device, request.device);
    assert.deepEqual(names(carol), ["Alice", "Bob", "Carol"]);
    assert.deepEqual(texts(bob, "Bob").slice(0, 3).sort(), [
      "after the backup",
      "before the backup",
      "written while out of step",
    ]);
    assert.ok(bob.history.some((entry) => entry.type === "gap" && entry.name === "Alice" && entry.missing > 0));
    for (const room of [alice, bob, carol])
      assert.deepEqual([notices(room, "readmitted"), notices(room, "removed")], [["Bob"], []]);
    assert.deepEqual([warnings(carol), alice.readmissions], [[], []]);
    await until("the other copy is shut out", () => thief.status === "removed");
    assert.equal(await world.admits((await world.keysOf("Bob")).state), false);
  },
);

test("a device that is readmitted while it is away reads the pages that follow its Welcome", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  await (await world.add(alice, "Bob")).close();
  await world.copyStore("Bob", "Restored");
  const later = await world.reopen("Bob");
  await later.refreshKeys();
  await later.close();

  const restored = await world.reopen("Restored");
  await until("Bob asks", () => alice.readmissions.length === 1);
  await restored.close();
  await readmit(alice, "Bob");
  await until("Bob is back in", () => notices(alice, "readmitted").length === 1);
  const sent = Array.from({ length: 550 }, (_, number) => `message ${number}`);
  await Promise.all(sent.map((text) => alice.send(text)));

  // The second page is already on its way when the first one leads to the Welcome.
  const bob = await world.reopen("Restored");
  await agree(alice, bob);
  assert.deepEqual([texts(bob), warnings(bob)], [sent, []]);
});

test("a room's only host lets itself back in, also on a relay that then forgets its new key", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const bob = await world.add(first, "Bob");
  await first.close();
  await world.copyStore("Alice", "Restored");
  const later = await world.reopen("Alice");
  await world.add(later, "Carol");
  await later.close();
  const restore = await world.backUp();

  const alice = await world.reopen("Restored");
  await readmit(alice, "Alice");
  await flush(alice, bob);
  await restore();

  const earlier = await world.keysOf("Alice");
  await until("the earlier key is out", async () => !(await world.admits(earlier.state)));
  await flush(alice, bob);
  await world.add(alice, "Dan");
  await until("Bob knows Dan", () => names(bob).join() === "Alice,Bob,Carol,Dan");
});

test("a device and the relay that are restored together do not write unseen", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const first = await world.add(alice, "Bob");
  await flush(first, alice);
  await first.close();
  await world.copyStore("Bob", "Restored");
  const restore = await world.backUp();

  // All that the later Bob writes is an attestation.
  const proxy = await world.proxy();
  await alice.send("something to attest");
  const acknowledged = new Promise(
    (resolve) => (proxy.toClient = (frame) => (frame.tag === Tag.SEND_ACK && resolve(0), [frame])),
  );
  const attesting = await world.reopen("Bob", proxy.url);
  await acknowledged;
  await flush(alice, attesting);
  await Promise.all([attesting.close(), alice.close()]);
  await restore();

  const host = await world.reopen("Alice");
  await host.send("back");
  const bob = await world.reopen("Restored");
  const sent = bob.send("seen");
  await readmit(host, "Bob");
  await sent;
  await until("Alice has it", () => texts(host).includes("seen"));
});

test(
  "the losing side of a split is let back in without its guests, and neither side's removal is undone",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const first = await world.found("Alice");
    const away = await world.add(first, "Bob", { host: true });
    const eve = await world.add(first, "Eve");
    const mallory = await world.add(first, "Mallory");
    await agree(first, away);
    await Promise.all([away.close(), eve.close(), mallory.close()]);
    const restore = await world.backUp();

    await first.remove(eve.device);
    for (let count = 0; count < 5; count++) await first.refreshKeys();
    await first.close();
    await restore();

    const bob = await world.reopen("Bob");
    await bob.remove(mallory.device);
    const frank = await world.add(bob, "Frank");
    await frank.send("on the losing side");
    await frank.close();

    const alice = await world.reopen("Alice");
    await until("Bob notices", () => bob.problem?.code === "out-of-step");
    await readmit(alice, "Bob");
    const guest = await world.reopen("Frank");
    await assert.rejects(guest.ready(), { code: "removed", message: /new invite/ });
    await agree(alice, bob);

    assert.deepEqual([names(alice), alice.readmissions], [["Alice", "Bob"], []]);
    assert.ok(texts(guest).includes("on the losing side") && warnings(alice).includes("unreadable"));
    assert.ok(bob.members.some(({ name, isHost }) => name === "Bob" && isHost));
    for (const name of ["Eve", "Mallory"]) assert.equal(await world.admits((await world.keysOf(name)).state), false);
  },
);

test("a message on the losing side leaves a gap although its author is readmitted twice in a row", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  await (await world.add(first, "Bob")).close();
  const restore = await world.backUp();
  for (let count = 0; count < 3; count++) await first.refreshKeys();
  await first.close();
  await restore();

  const bob = await world.reopen("Bob");
  await bob.refreshKeys();
  await bob.send("on the losing side");

  // Bob falls out of step again before his second key has written anything.
  const { epochs, rejoin } = deviceOf(bob).membership;
  const takeOffer = epochs.takeOffer.bind(epochs);
  epochs.takeOffer = async (offer) => {
    epochs.takeOffer = takeOffer;
    const isTaken = await takeOffer(offer);
    await rejoin.noteCopy();
    return isTaken;
  };

  const alice = await world.reopen("Alice");
  await readmit(alice, "Bob");
  await readmit(alice, "Bob");
  await agree(alice, bob);
  await bob.send("back");
  await until("Alice hears from Bob", () => texts(alice).includes("back"));
  assert.deepEqual(notices(alice, "gap"), ["Bob"]);
});

test("a removal survives on the side that wins a split without it", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const away = await world.add(first, "Bob", { host: true });
  const eve = await world.add(first, "Eve");
  await agree(first, away);
  await Promise.all([away.close(), eve.close()]);
  const restore = await world.backUp();
  await first.remove(eve.device);
  await first.close();
  await restore();

  const bob = await world.reopen("Bob");
  for (let count = 0; count < 3; count++) await bob.refreshKeys();
  const alice = await world.reopen("Alice");
  await readmit(bob, "Alice");
  await agree(alice, bob);
  assert.deepEqual(names(bob), ["Alice", "Bob"]);
});

test(
  "a relay that pretends to be restored moves nobody back, and a removed device cannot ask its way in",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const first = await world.found("Alice");
    const bob = await world.add(first, "Bob");
    const removed = await world.add(first, "Eve", { host: true });
    await removed.close();
    const restore = await world.backUp();
    await first.remove(removed.device);
    await agree(first, bob);
    const { safetyCode } = first;
    await Promise.all([first.close(), bob.close()]);
    await restore();

    // Eve is a host on the restored relay. She goes further than the room has, says so, and also asks to be let back in.
    const eve = await world.reopen("Eve");
    for (let count = 0; count < 3; count++) await eve.refreshKeys();
    await eve.close();
    const keys = await world.keysOf("Eve");
    const { rejoin } = keys.device.membership;
    await rejoin.noteCopy();
    const asking = { keyPackage: asBytes(rejoin.rejoining?.keyPackage.message) };
    for (const message of [await rejoin.writeReport(), await rejoin.writeReport(asking)]) {
      await world.publish(keys.identity, keys.state.group, message);
    }

    const alice = await world.reopen("Alice");
    const member = await world.reopen("Bob");
    await flush(alice, member);
    assert.deepEqual([alice.safetyCode, member.safetyCode, alice.readmissions], [safetyCode, safetyCode, []]);
    await until("Eve is out again", async () => !(await world.admits(keys.state)));
  },
);

test(
  "a device that asks to be let back in takes no Welcome from a stranger or a member who is no host",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const alice = await world.found("Alice");
    await (await world.add(alice, "Eve")).close();
    await (await world.add(alice, "Bob")).close();
    await world.copyStore("Bob", "Restored");
    const later = await world.reopen("Bob");
    await later.send("after the backup");
    await later.close();
    const asking = await world.reopen("Restored");
    await until("Bob asks", () => alice.readmissions.length === 1);
    await asking.close();

    const { state } = await world.keysOf("Restored");
    const eve = await world.keysOf("Eve");
    const stranger = { identity: await Identity.fromSeed(random(32)) };
    const forged: Frame[] = [];
    for (const forger of [eve, stranger]) {
      // The forger's leaf even claims to have taken over from Alice's key.
      const claim = { key: unhex(alice.device), signature: await (await Identity.fromSeed(random(32))).sign(utf8("")) };
      const group = await Group.create(
        state.group,
        await newKeyPackage(forger.identity, "Alice", { predecessors: [claim] }),
      );
      const { welcome } = await group.commit(
        { add: asBytes(state.membership.rejoin.rejoining?.keyPackage.message) },
        [],
      );
      const readmission = {
        welcome: asBytes(welcome),
        hosts: [hex(forger.identity.publicKey)],
        removed: [],
        replaced: [],
      };
      forged.push({
        tag: Tag.HANDSHAKE,
        fields: [state.group, 0, await writeReadmission(state, forger.identity, readmission)],
      });
    }

    proxy.toClient = (frame) => (frame.tag === Tag.SUB_ACK ? [frame, ...forged] : [frame]);
    const bob = await world.reopen("Restored", proxy.url);
    await until("Bob has read the log", () => bob.status !== "connecting");
    assert.equal(bob.problem?.code, "out-of-step");
    await readmit(alice, "Bob");
    await agree(alice, bob);
  },
);

test("a removal holds for a device that has meanwhile taken a new key", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const earlier = await world.add(first, "Eve", { host: true });
  await Promise.all([first.close(), earlier.close()]);
  await world.copyStore("Eve", "Copy");
  const later = await world.reopen("Eve");
  await later.send("makes the copy old");
  await later.close();
  const eve = await world.reopen("Copy");
  await readmit(eve, "Eve");

  const alice = await world.reopen("Alice");
  await alice.remove(earlier.device);
  assert.deepEqual(names(alice), ["Alice"]);
  await until("Eve is out", () => eve.status === "removed");
});

test("a host that comes back after a split has healed does not revive the losing side", SLOW, async (t) => {
  const world = await World.start(t);
  const first = await world.found("Alice");
  const absent = [
    await world.add(first, "Bob", { host: true }),
    await world.add(first, "Dave"),
    await world.add(first, "Eve"),
  ];
  await agree(first, ...absent);
  await Promise.all(absent.map((room) => room.close()));
  const restore = await world.backUp();
  await first.refreshKeys();
  await first.close();
  await restore();

  const dave = await world.reopen("Dave");
  for (let count = 0; count < 12; count++) await dave.refreshKeys();
  const alice = await world.reopen("Alice");
  await readmit(alice, "Dave");
  const zoe = await world.add(alice, "Zoe", { host: true });
  await alice.remove(absent[2]?.device ?? "");
  await alice.close();

  const bob = await world.reopen("Bob");
  await readmit(zoe, "Bob");
  await agree(zoe, bob, dave);
  assert.deepEqual(names(bob), ["Alice", "Bob", "Dave", "Zoe"]);
  assert.equal(await world.admits((await world.keysOf("Eve")).state), false);
});
