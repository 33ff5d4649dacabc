// Files that expire or are deleted, and the room that is left for files.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { hex, unhex } from "../src/bytes.js";
import { random } from "../src/crypto.js";
import { headerOf } from "../src/format/handshake.js";
import { sealAnnouncement } from "../src/format/notes.js";
import { DAY_MS, periodOf, readOrder, recordOf, writeOrder } from "../src/format/order.js";
import type { Attachment, Conversation, Room } from "../src/index.js";
import { askBlob, claim } from "../src/log/retention.js";
import { asBytes } from "../src/relay/cbor.js";
import { NOT_ADMITTED, Tag } from "../src/relay/frames.js";
import { atRest, Calendar, DAYS_PASS } from "./calendar.js";
import { OLD, Release } from "./release.js";
import { agree, deviceOf, flush, readmit, seenBy, SLOW, until, World } from "./support.js";

async function send(conversation: Conversation, text = "contents"): Promise<Attachment> {
  return (await conversation.sendFile(new File([text], "a file"))).file as Attachment;
}

/** A file as another device has it, once its message has arrived there. */
async function asSeenIn(conversation: Conversation, { hash }: Attachment): Promise<Attachment> {
  const find = async () => {
    const files = (await conversation.page()).flatMap((entry) => (entry.type === "message" && entry.file) || []);
    return files.find((file) => file.hash === hash);
  };
  await until("the file has arrived", find);
  return (await find()) as Attachment;
}

function daysLeft({ expiresAt = Infinity }: Attachment): number {
  return Math.round((expiresAt - Date.now()) / DAY_MS);
}

test("a sole host's period frees a full quota on time, and causes no refusal", DAYS_PASS, async (t) => {
  const calendar = await Calendar.start(t);
  const { world } = calendar;
  let ana = await world.found("Ana");
  const ben = await world.add(ana, "Ben");
  assert.deepEqual(await ben.storage(), { usedBytes: 0, limitBytes: undefined });
  const earlier = await calendar.send(ben, 984);

  await ana.expireFiles(30);
  assert.deepEqual(ana.fileExpiry, { days: 30, isPending: false });
  await atRest(ana, ben);
  assert.deepEqual(ben.fileExpiry, { days: 30, isPending: false });
  const [first, second] = await Promise.all([calendar.send(ben, 984), calendar.send(ben, 984)]);
  assert.deepEqual([earlier, first, await asSeenIn(ana, first)].map(daysLeft), [Infinity, 30, 30]);

  // The same period again keeps its group, so that a program can set it at each start.
  await ana.close();
  ana = await world.reopen("Ana");
  await ana.expireFiles(30);

  // A later host makes sure of the policy, whose terms it must know for that. No host looks at the group after this.
  const cleo = await world.add(ana, "Cleo", { host: true });
  await atRest(ana, ben, cleo);
  const third = await calendar.send(ben, 984);
  assert.equal(third.group, first.group);

  await ana.expireFiles(undefined);
  const later = await calendar.send(ana, 984);
  assert.deepEqual([ana.fileExpiry, later.group], [{ days: undefined, isPending: false }, undefined]);

  await ana.deleteFile(later);
  await atRest(ana, ben, cleo);
  assert.deepEqual(await calendar.refusals(), []);

  const [workspace] = (await calendar.operate("GET", "/workspaces")) as { name: string }[];
  await world.relay.command("workspace", "set", workspace?.name ?? "", "--media-bytes", "5000");
  assert.deepEqual(await ben.storage(), { usedBytes: 5000, limitBytes: 5000 });
  await assert.rejects(calendar.send(ben), { relayCode: "quota/storage_exhausted" });

  await calendar.pass(6.9);
  assert.deepEqual(await calendar.has(later), [true]);
  await calendar.pass(23);
  assert.deepEqual(await calendar.has(earlier, first, second, third, later), [true, true, true, true, false]);
  await calendar.pass(0.2);
  assert.deepEqual(await calendar.has(earlier, first, second, third), [true, false, false, false]);
  assert.deepEqual(await ben.storage(), { usedBytes: 1000, limitBytes: 5000 });
  for (const file of [first, later]) await assert.rejects(ben.download(file), { code: "expired", retryable: false });
  await calendar.send(ben);

  // A files group's policy does permit a DROP, which shows that the refusals in other groups mean something.
  assert.match((await calendar.tryToDrop(ben, first.group ?? "")).join(), /incomplete_manifest/);
  assert.deepEqual(await calendar.tryToDrop(ben, ben.id, [later]), ["no_authorization", "no_authorization"]);
});

test("a second host completes orders weeks later, but no deletion that would prolong a file", DAYS_PASS, async (t) => {
  const calendar = await Calendar.start(t);
  const { world } = calendar;
  const ana = await world.found("Ana");
  await (await world.add(ana, "Ben", { host: true })).close();
  const kept = await calendar.send(ana);

  await ana.expireFiles(30);
  assert.deepEqual(ana.fileExpiry, { days: 30, isPending: true });
  const [early, late] = [await calendar.send(ana), await calendar.send(ana)];
  await Promise.all([ana.deleteFile(kept), ana.deleteFile(early)]);
  assert.deepEqual([kept.isDeletionPending, kept.expiresAt], [true, undefined]);
  await ana.close();

  await calendar.pass(28);
  const ben = await world.reopen("Ben");
  await ben.ready();
  await atRest(ben);
  assert.deepEqual(ben.fileExpiry, { days: 30, isPending: false });
  const dated = await asSeenIn(ben, kept);
  assert.deepEqual([dated.isDeletionPending, daysLeft(dated)], [undefined, 7]);
  await ben.deleteFile(await asSeenIn(ben, late));

  await calendar.pass(2.1);
  assert.deepEqual(await calendar.has(kept, early, late), [true, false, false]);
  await calendar.pass(5);
  assert.deepEqual(await calendar.has(kept), [false]);
});

test("a host repeats the records that a restore has lost, and frees a frozen or listed file", DAYS_PASS, async (t) => {
  const calendar = await Calendar.start(t);
  const { world } = calendar;
  let ana = await world.found("Ana");
  const ben = await world.add(ana, "Ben");
  const deleted = await calendar.send(ben);
  const restore = await calendar.backUp();

  await ana.expireFiles(30);
  await ana.deleteFile(deleted);
  await atRest(ana, ben);
  const expiring = await calendar.send(ben);
  await ana.close();

  // The member puts the logs back, so that they show the host no sign of the restore.
  await restore();
  await ben.send("All is back.");
  ana = await world.reopen("Ana");
  await atRest(ana);
  assert.equal((await ben.download(expiring)).length, 100);

  await ana.expireFiles(31);
  const listed = await calendar.send(ana);
  await Promise.all([ana.close(), ben.close()]);
  await world.cheat("Ben", async (cheat) => {
    const { retentionSeed } = cheat.device.state;
    await cheat.takeChain(2, { group: unhex(expiring.group ?? ""), retentionSeed });
    await claim(cheat.connection, { group: unhex(listed.group ?? ""), retentionSeed }, [unhex(listed.hash)]);
  });
  await calendar.pass(32);
  assert.deepEqual(await calendar.has(deleted, expiring, listed), [false, true, true]);

  await atRest(await world.reopen("Ana"));
  await calendar.pass(0);
  assert.deepEqual(await calendar.has(expiring, listed), [false, false]);
});

test("a room without orders saves none, and bad calls are refused", SLOW, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const ben = await world.add(ana, "Ben");
  const file = await send(ben);
  await ana.expireFiles(undefined);

  for (const days of [29, 30.5, 36_501, NaN, Infinity, "30", null])
    await assert.rejects(ana.expireFiles(days as number), { code: "invalid" });
  await assert.rejects(ana.deleteFile(ana.history.at(-1) as never), { code: "invalid" });
  await assert.rejects(ben.expireFiles(30), { code: "not-host" });
  await assert.rejects(ben.deleteFile(file), { code: "not-host" });
  // A message that names another file's hash lacks its key.
  await assert.rejects(ana.deleteFile({ ...file, key: hex(random(32)) }), { code: "protocol" });

  assert.deepEqual(Object.keys(await asSeenIn(ana, file)).sort(), ["hash", "key", "name", "size", "type"]);
  assert.deepEqual([deviceOf(ana).state.files, deviceOf(ben).state.files], [{}, {}]);

  // A file that is missing before its time is lost.
  await Promise.all([ana.expireFiles(60), ana.expireFiles(30)]);
  const dated = await send(ana);
  assert.equal(daysLeft(dated), 30);
  await world.loseFile(dated);
  await assert.rejects(ana.download(dated), { code: "refused", message: /lost/ });
  await assert.rejects(ana.download({ ...dated, expiresAt: Date.now() + 3_000_000 }), { code: "expired" });
});

test(
  "a member can neither give orders, nor complete one, nor start a conversation in a files group",
  SLOW,
  async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const published: Uint8Array[] = [];
    proxy.toClient = (frame) => {
      if (frame.tag === Tag.HANDSHAKE) published.push(asBytes(frame.fields[2]));
      return [frame];
    };
    const ana = await world.found("Ana", { relay: proxy.url });
    const ben = await world.add(ana, "Ben", { host: true });
    const mal = await world.add(ana, "Mal");
    const kept = await send(ana);
    await ana.expireFiles(40);
    await atRest(ana, ben, mal);
    const group = unhex((await send(ana)).group ?? "");
    await mal.close();

    await world.cheat("Mal", async (cheat) => {
      const { room, self, state } = cheat.device;
      const period = periodOf(state.group, cheat.device.orders.nextNumber, random(32), 30);
      await cheat.publish((await writeOrder(room.venue, self.identity, period, 0)).message);

      // Both hosts have published a half for this destruction, but the two do not make a whole.
      const deletion = { type: "deletion", group: hex(state.group), hash: kept.hash } as const;
      const halves = [];
      for (const host of [ana, ben]) {
        const { order } = await writeOrder(room.venue, deviceOf(host).self.identity, deletion, undefined);
        halves.push([unhex(order.signer), unhex(order.half)]);
      }
      for (const { device } of [ana, ben]) {
        const record = [...recordOf(deletion, device, 0), halves];
        await assert.rejects(askBlob(cheat.connection, 9, record), { relayCode: NOT_ADMITTED });
      }

      const listed = [self.key, ana.device];
      const sealKey = asBytes(room.leafOf(ana.device)?.profile?.sealKey);
      await cheat.store(await cheat.seal(await sealAnnouncement({ group, name: "", listed, told: listed }, [sealKey])));
      await claim(cheat.connection, room.venue, [unhex(kept.hash)]);
      await cheat.takeChain(1);
      await cheat.takeChain(1, { group, retentionSeed: state.retentionSeed });
    });
    await flush(ben, ana);
    assert.deepEqual([ana.fileExpiry.days, ana.conversations.length], [40, 0]);
    const orders = published.filter((message) => headerOf(message).is === "order");
    const signers = await Promise.all(orders.map((message) => readOrder(deviceOf(ana).room.venue, message)));
    assert.deepEqual(new Set(signers.map(({ signer }) => signer)), new Set([ana.device, ben.device, mal.device]));

    // The member keeps a listed file. New files then go to their senders' own groups, where hosts can delete them.
    await assert.rejects(ana.deleteFile(kept), { code: "refused", message: /cannot be deleted/ });
    const elsewhere = await send(ben);
    assert.equal(elsewhere.expiresAt, undefined);
    await ana.deleteFile(elsewhere);
    await ana.remove(mal.device);
    await ana.expireFiles(40);
    assert.equal(daysLeft(await send(ana)), 40);
  },
);

test("a removed host's period goes on without a pause, also for newcomers", SLOW, async (t) => {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const ana = await world.found("Ana");
  let ben = await world.add(ana, "Ben", { host: true });
  const mia = await world.add(ana, "Mia");
  await ben.close();
  await ana.expireFiles(30);
  await ana.close();
  await until("Mia has the order", () => mia.fileExpiry.days === 30);

  // Ben decides on the removal before he has read the order. His own is answered slowly, so a commit could overtake it.
  const sent: string[] = [];
  proxy.toClient = async (frame) => {
    if (sent.length === 0 || sent.includes("answer")) return [frame];
    await sleep(300);
    sent.push("answer");
    return [frame];
  };
  proxy.toRelay = (frame) => {
    if (frame.tag === Tag.HANDSHAKE) sent.push(headerOf(asBytes(frame.fields[2])).is);
    return [frame];
  };
  ben = await world.reopen("Ben", proxy.url);
  await ben.remove(ana.device);
  assert.deepEqual(sent.slice(0, 3), ["order", "answer", "commit"]);

  const newcomer = await world.add(ben, "Noa");
  await until("the period is in force", () => !newcomer.fileExpiry.isPending && !mia.fileExpiry.isPending);
  assert.deepEqual([newcomer.fileExpiry.days, mia.fileExpiry.days], [30, 30]);
});

test("a readmitted host's period goes on, and a read-only relay refuses only new orders", SLOW, async (t) => {
  const world = await World.start(t);
  let ana = await world.found("Ana");
  const ben = await world.add(ana, "Ben", { host: true });
  await ben.expireFiles(30);
  await atRest(ana, ben);
  await ana.close();
  await world.copyStore("Ana", "backup");
  ana = await world.reopen("Ana");
  await ana.send("after the backup");
  await ana.close();

  await world.copyStore("backup", "Ana");
  ana = await world.reopen("Ana");
  await readmit(ben, "Ana");
  await ana.ready();
  await ana.remove(ben.device);
  await atRest(ana);
  assert.deepEqual(ana.fileExpiry, { days: 30, isPending: false });

  await ana.close();
  await world.relay.kill();
  await world.relay.run(undefined, { WEALD_RELAY_WRITE_MODE: "read_only" });
  ana = await world.reopen("Ana");
  await atRest(ana);
  await assert.rejects(ana.expireFiles(60), { relayCode: "denied/service_read_only" });
  assert.deepEqual([ana.fileExpiry.days, (await ana.storage()).usedBytes], [30, 0]);
});

test("a device of 0.13.0 works beside a period, and learns of it when it is upgraded", OLD, async (t) => {
  const world = await World.start(t);
  const release = await Release.load(world, "0.13.0");
  const ana = await world.found("Ana");
  let old = await release.join("Old", await ana.invite());
  await old.refreshKeys();
  await agree(ana, old);

  // The second round shows that a store which has been back with the earlier release is read again too.
  for (const days of [30, 50]) {
    await ana.expireFiles(days);
    const direct = await ana.startConversation([old.device]);
    const file = await send(direct, "from the new release");
    const got = await old.download(await asSeenIn(await seenBy(old, direct), file));
    assert.equal(Buffer.from(got).toString(), "from the new release");
    assert.equal((await asSeenIn(ana, await send(old))).expiresAt, undefined);
    await old.close();

    const upgraded: Room = await world.reopen("Old");
    await upgraded.ready();
    assert.deepEqual(upgraded.fileExpiry, { days, isPending: false });
    assert.equal(daysLeft(await asSeenIn(await seenBy(upgraded, direct), file)), days);
    await upgraded.close();
    old = await release.reopen("Old");
    await old.ready();
  }
});

test("a file arrives with its date in the middle of a long catch-up", SLOW, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  await (await world.add(ana, "Ben")).close();
  await ana.expireFiles(30);
  await send(ana);
  await Promise.all(Array.from({ length: 260 }, (_, at) => ana.send(String(at))));

  const ben = await world.reopen("Ben");
  const days = await new Promise((resolve) => ben.on("message", ({ file }) => file && resolve(daysLeft(file))));
  assert.equal(days, 30);
});

test("after a restore, a member downloads from a files group before any host is back", DAYS_PASS, async (t) => {
  const calendar = await Calendar.start(t);
  const ana = await calendar.world.found("Ana");
  const ben = await calendar.world.add(ana, "Ben");
  const restore = await calendar.backUp();

  await ana.expireFiles(30);
  await atRest(ana, ben);
  const file = await calendar.send(ben);
  await ana.close();
  await restore();
  await ben.send("All is back.");
  assert.equal((await ben.download(file)).length, 100);
});

test(
  "a host deletes a file that its sender has dated too early, and needs none for one that is gone",
  DAYS_PASS,
  async (t) => {
    const calendar = await Calendar.start(t);
    const ana = await calendar.world.found("Ana");
    await ana.expireFiles(30);
    const backdated = { ...(await calendar.send(ana)), expiresAt: Date.now() - 2 * DAY_MS };
    const honest = await calendar.send(ana);

    await ana.deleteFile(backdated);
    await calendar.pass(8);
    assert.deepEqual(await calendar.has(backdated, honest), [false, true]);

    await calendar.pass(24);
    await ana.deleteFile(honest);
    assert.equal(deviceOf(ana).orders.deletionOf(honest), undefined);
  },
);

test("a period whose signer has gone does not bring back an earlier one", SLOW, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const mia = await world.add(ana, "Mia");
  await ana.expireFiles(30);
  await until("Mia has the order", () => mia.fileExpiry.days === 30);

  // A host of an earlier release can remove the signer of a period without publishing that again.
  const { orders, state } = deviceOf(mia);
  const forEver = periodOf(state.group, orders.nextNumber, random(32), undefined);
  orders.take({ subject: forEver, signer: hex(random(32)), half: "", stored: undefined });
  assert.equal(mia.fileExpiry.days, undefined);
});

test("a program that freezes the messages that it gets, as Redux does, goes on after an order", SLOW, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const mia = await world.add(ana, "Mia");
  mia.on("message", ({ file }) => Object.freeze(file));
  const file = await send(ana);
  await flush(ana, mia);

  await ana.deleteFile(file);
  await flush(ana, mia);
  await flush(mia, ana);
  assert.equal((await asSeenIn(mia, file)).hash, file.hash);
});
