// Files expire and are deleted on time, whatever the hosts do and whenever the relay is restored. Each seed shuffles the
// same steps, and a model that knows nothing of the records says when each file may go and when it must have gone.

import assert from "node:assert/strict";
import { test } from "node:test";
import { DAY_MS } from "../src/format/order.js";
import type { Attachment, Conversation, Room } from "../src/index.js";
import { atRest, Calendar, DAYS_PASS } from "./calendar.js";
import { Random, seeds } from "./random.js";
import { agree, flush, seenBy, until } from "./support.js";

const WEEK_MS = 7 * DAY_MS;
/** Covers the hour that a sole host adds, and the time that a run takes. */
const MARGIN_MS = 2 * 3600 * 1000;

/** How often each step is taken. A second backup is added after the first restore. */
const STEPS = {
  order: 3,
  race: 1,
  send: 7,
  delete: 2,
  toggle: 4,
  remove: 2,
  backUp: 0,
  restore: 2,
  wait: 4,
  gather: 1,
};
type Step = keyof typeof STEPS;

interface Sent {
  file: Attachment;
  /** When the file's period ends, and when a host has ordered its deletion. */
  expiresAt: number;
  deletedAt: number;
  days: number;
  /** Set once a restore has lost the relay's record of the file. The relay then goes by the time of its copy. */
  isOrphan?: true;
  /** When the file's period ends, if a later restore has written that copy anew. */
  prolongedTo?: number;
}

class Run {
  readonly log: string[] = [];
  private hosts = ["Ana", "Ben", "Cleo"];
  /** The devices that are online. Mia is no host, and always is. */
  private readonly rooms = new Map<string, Room>();
  private readonly sent: Sent[] = [];
  private conversationId = "";
  private days: number | undefined;
  /** When all hosts were last online together, unless there has been an order or a restore since. */
  private gatheredAt = Infinity;
  private restoreBackup!: () => Promise<void>;
  private sentBeforeBackup = 0;

  constructor(
    private readonly calendar: Calendar,
    private readonly random: Random,
  ) {}

  async begin(): Promise<void> {
    const { world } = this.calendar;
    const ana = await world.found("Ana");
    this.rooms.set("Ana", ana);
    for (const name of ["Ben", "Cleo", "Mia"])
      this.rooms.set(name, await world.add(ana, name, { host: name !== "Mia" }));
    await agree(...this.rooms.values());

    const conversation = await this.mia.startConversation(this.mia.members.map(({ device }) => device));
    await conversation.send("The conversation has an envelope.");
    this.conversationId = conversation.id;

    // The first restore loses a policy and a destruction of which all hosts have made sure.
    await this.send();
    await this.backUp();
    await this.order(30);
    await this.delete();
    await this.gather();
    await this.send();
  }

  async order(days = this.random.pick([30, 45, undefined])): Promise<void> {
    await (await this.someHost()).expireFiles(days);
    await this.notePeriod([days]);
  }

  async race(): Promise<void> {
    for (const name of this.hosts) await this.open(name);
    const periods = this.hosts.map((_, at) => 31 + 3 * at + this.random.below(3));
    await Promise.all(this.hosts.map((name, at) => (this.rooms.get(name) as Room).expireFiles(periods[at])));
    await this.notePeriod(periods);
  }

  async send(): Promise<void> {
    const room = this.random.pick([...this.rooms.values()]) as Room;
    const where: Conversation = this.random.below(2) === 0 ? room : await seenBy(room, { id: this.conversationId });
    const expiresAt = Date.now() + (this.days ?? Infinity) * DAY_MS;
    const file = await this.calendar.send(where);

    const told = file.expiresAt ?? Infinity;
    assert.ok(told === expiresAt || Math.abs(told - expiresAt) < MARGIN_MS, "a file has the room's period");
    this.sent.push({ file, expiresAt, deletedAt: Infinity, days: this.days ?? Infinity });
  }

  async delete(): Promise<void> {
    const stored = await this.calendar.storedFiles();
    const target = this.random.pick(this.sent.filter((one) => stored.has(one.file.hash) && one.deletedAt === Infinity));
    if (!target) return;
    const host = await this.someHost();
    // After a restore, a host first has to claim the file's group again.
    await until("the file can be fetched", () => host.download(target.file).catch(() => undefined));
    target.deletedAt = Date.now();
    this.gatheredAt = Infinity;
    await host.deleteFile(target.file);
  }

  async toggle(): Promise<void> {
    const name = this.random.pick(this.hosts) as string;
    await (this.rooms.has(name) ? this.close(name) : this.open(name));
  }

  async remove(): Promise<void> {
    const name = this.random.pick(this.hosts) as string;
    this.hosts = this.hosts.filter((other) => other !== name);
    await this.close(name);
    const host = await this.someHost();
    await host.remove(host.members.find((member) => member.name === name)?.device ?? "");
    await agree(...this.rooms.values());
    for (const room of this.rooms.values()) assert.equal(room.fileExpiry.days, this.days, "a removal keeps the period");
  }

  async backUp(): Promise<void> {
    this.restoreBackup = await this.calendar.backUp();
    this.sentBeforeBackup = this.sent.length;
  }

  async restore(): Promise<void> {
    this.gatheredAt = Infinity;
    await this.whileClosed(this.restoreBackup);
    for (const [at, one] of this.sent.entries()) {
      if (at >= this.sentBeforeBackup) one.isOrphan = true;
      else if (one.isOrphan && one.days !== Infinity) one.prolongedTo = Date.now() + one.days * DAY_MS;
    }
  }

  async wait(days = this.random.pick([1, 6.9, 7.2, 12, 23]) as number): Promise<void> {
    await this.whileClosed(() => this.calendar.pass(days));

    const now = Date.now();
    const stored = await this.calendar.storedFiles();
    for (const [at, { file, expiresAt, deletedAt, prolongedTo }] of this.sent.entries()) {
      const dueAt = Math.min(expiresAt, deletedAt + WEEK_MS);
      if (now < dueAt) assert.ok(stored.has(file.hash), `file ${at} has gone before its time`);
      const isOverdue = now > Math.max(prolongedTo ?? dueAt, this.gatheredAt + WEEK_MS) + MARGIN_MS;
      if (isOverdue) assert.ok(!stored.has(file.hash), `file ${at} has stayed after its time`);
    }
  }

  async gather(): Promise<void> {
    for (const name of this.hosts) await this.open(name);
    await atRest(...this.rooms.values());
    this.gatheredAt = Math.min(this.gatheredAt, Date.now());
  }

  /** No envelope may be dropped, neither by a policy nor by the destruction of a file. */
  async tryToDrop(): Promise<void> {
    const deleted = this.sent.filter(({ deletedAt }) => deletedAt !== Infinity).map(({ file }) => file);
    for (const group of [this.mia.id, this.conversationId]) {
      const reasons = await this.calendar.tryToDrop(this.mia, group, deleted);
      assert.deepEqual(new Set(reasons), new Set(["no_authorization"]));
    }
  }

  private get mia(): Room {
    return this.rooms.get("Mia") as Room;
  }

  /** Waits until all devices that are online have the same period, which must be one of these. */
  private async notePeriod(allowed: (number | undefined)[]): Promise<void> {
    const rooms = [...this.rooms.values()];
    for (const room of rooms) await flush(room, this.mia);
    for (const room of rooms) await flush(this.mia, room);

    this.days = this.mia.fileExpiry.days;
    assert.ok(allowed.includes(this.days), `the period is ${this.days ?? "off"}`);
    for (const room of rooms) assert.equal(room.fileExpiry.days, this.days);
    this.gatheredAt = Infinity;
  }

  private someHost(): Promise<Room> {
    const online = this.hosts.filter((name) => this.rooms.has(name));
    return this.open(this.random.pick(online.length > 0 ? online : this.hosts) as string);
  }

  private async open(name: string): Promise<Room> {
    const room = this.rooms.get(name) ?? (await this.calendar.world.reopen(name));
    this.rooms.set(name, room);
    await room.ready();
    return room;
  }

  private async close(name: string): Promise<void> {
    await this.rooms.get(name)?.close();
    this.rooms.delete(name);
  }

  /**
   * Closes the devices during `work`. Mia has read all by then, and returns first to put back what a restore has lost,
   * since a split of the room is not what this test is about.
   */
  private async whileClosed(work: () => Promise<void>): Promise<void> {
    const hosts = this.hosts.filter((name) => this.rooms.has(name));
    await Promise.all(hosts.map((name) => this.close(name)));
    await this.mia.send("Mia has read all.");
    await this.close("Mia");

    await work();
    await (await this.open("Mia")).send("All is back.");
    await Promise.all(hosts.map((name) => this.open(name)));
  }
}

for (const seed of seeds(2)) {
  test(`files go on time, and no envelope can be dropped, with seed ${seed}`, DAYS_PASS, async (t) => {
    const random = new Random(seed);
    const run = new Run(await Calendar.start(t), random);
    const deck = Object.entries(STEPS).flatMap(([step, count]) => Array<Step>(count).fill(step as Step));
    await run.begin();

    while (deck.length > 0) {
      const [step] = deck.splice(random.below(deck.length), 1) as [Step];
      run.log.push(step);
      await run[step]().catch((cause: unknown) => Promise.reject(new Error(run.log.join(", "), { cause })));
      if (step === "wait") await run.tryToDrop();
      if (step === "restore" && deck.includes("restore")) deck.push("backUp");
    }

    await run.gather();
    for (const days of [7.2, 20, 20]) await run.wait(days);
    await run.tryToDrop();
  });
}
