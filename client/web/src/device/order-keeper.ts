// Keeps the relay's policies and destructions in line with the hosts' orders, on one connection.
//
// No request tells whether the relay has a record without being refused if it does not, and a room may have thousands.
// So a host makes sure of each record once, and then moves its *bookmark* on, which is an empty manifest in a group that
// only this device knows. A restore that loses a record also loses the bookmark that followed it, and the host then
// makes sure of all records again.

import { unhex } from "../bytes.js";
import { random } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import { DELETION_DELAY_MS, recordOf, type Subject } from "../format/order.js";
import { askBlob, beginChain, DOES_NOT_FIT, lastSequence, storeManifest, unlist } from "../log/retention.js";
import { encode, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { GROUP_UNKNOWN, NOT_ADMITTED, RATE_LIMITED } from "../relay/frames.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { Device } from "./device.js";
import { OrderSteps } from "./order-steps.js";
import { SOLE_DELAY_MS, type Order } from "./orders.js";

const Request = { period: 8, deletion: 9 } as const;

/** A relay allows a device 300 retention requests a minute. This many orders leave most of them to its uploads. */
const ORDERS_PER_MINUTE = 100;
const MINUTE_MS = 60_000;

/** How long work rests after a refusal that only a person can end, such as that of a read-only or full workspace. */
const RETRY_MS = 5 * MINUTE_MS;

export class OrderKeeper {
  private readonly steps: OrderSteps;
  private hasEmptiedOwn = false;
  private restsUntil = 0;
  /** The period that this host has last tried to take over from a former host. */
  private takenOver: Order | undefined;
  /** The orders that could not be carried out. Each waits for its time, or until it or the room's epoch changes. */
  private readonly postponed = new WeakMap<Order, { until: number; epoch: number }>();

  constructor(
    private readonly device: Device,
    private readonly connection: Connection,
    options: ConnectOptions,
  ) {
    this.steps = new OrderSteps(device, connection, options);
    device.orders.isSurveyed = false;
  }

  /**
   * Whether the room's period has no signer left that is a host. A removal waits for one attempt to publish it again, so
   * that no member sends a file without it in between.
   */
  get mustTakeOverPeriod(): boolean {
    const { orders } = this.device;
    const { period } = orders;
    return period !== undefined && period !== this.takenOver && this.mayAct && orders.hostsOf(period).length === 0;
  }

  /** Whether `work` is due. */
  get hasWork(): boolean {
    const { orders } = this.device;
    if (orders.all.length === 0 || performance.now() < this.restsUntil || !this.maySubmit) return false;
    return !orders.isSurveyed || orders.open.some((order) => this.isDue(order));
  }

  /** Whether this device has a group of its own whose manifest may list files, which no host could then delete. */
  get mustEmptyOwn(): boolean {
    const { orders, state } = this.device;
    return !this.hasEmptiedOwn && state.files.own !== undefined && orders.all.length > 0;
  }

  async takeOverPeriod(): Promise<void> {
    const { orders, room } = this.device;
    const { period } = orders;
    if (!period) return;
    await this.steps.publish(period.subject).catch((error: unknown) => {
      room.diagnose("a former host's period was not published again", error);
    });
    this.takenOver = period;
  }

  async emptyOwn(): Promise<void> {
    const { own } = this.device.state.files;
    if (own) await this.unlessRefused(() => this.steps.inGroup(own, unlist));
    this.hasEmptiedOwn = true;
  }

  /** Looks the relay over once, and then carries out some of the open orders. */
  async work(): Promise<void> {
    const { isSurveyed } = this.device.orders;
    const isDone = await this.unlessRefused(() => (isSurveyed ? this.carryOutSome() : this.survey()));
    if (!isDone) this.restsUntil = performance.now() + RETRY_MS;
  }

  private get mayAct(): boolean {
    const { membership, roster } = this.device;
    return roster.isHost && !membership.rejoin.isOutOfStep;
  }

  /**
   * The relay judges a record by its access set and its clock. So no change of the members may be under way, and the
   * relay's time must be known.
   */
  private get maySubmit(): boolean {
    const { clock, membership, roster } = this.device;
    const isSetCurrent = roster.unwanted.length === 0 && !membership.access.chore.isPending;
    return this.mayAct && isSetCurrent && !clock.hasJumped && !this.mustTakeOverPeriod;
  }

  private isDue(order: Order): boolean {
    const wait = this.postponed.get(order);
    return wait?.epoch !== this.device.roster.epoch || performance.now() >= wait.until;
  }

  /**
   * Finds out whether the relay has been restored, and frees the files groups of whatever keeps files from expiring: a
   * freeze, or the manifest of a sender that was interrupted.
   */
  private async survey(): Promise<void> {
    const { orders, state, turns } = this.device;
    if (await this.hasLostBookmark()) {
      await turns.change(() => {
        orders.doubtAll();
        state.files.bookmark = undefined;
      });
    }

    for (const { subject } of orders.periods) {
      if (subject.days !== undefined) await this.unlessRefused(() => this.unlist(subject.group));
    }
    orders.isSurveyed = !this.connection.failure;
  }

  private async hasLostBookmark(): Promise<boolean> {
    const { bookmark } = this.device.state.files;
    try {
      return bookmark !== undefined && (await lastSequence(this.connection, bookmark)) < bookmark.sequence;
    } catch (error) {
      if (isRefusal(error, GROUP_UNKNOWN)) return true;
      throw error;
    }
  }

  /** Carries out a minute's worth of orders, beginning with those whose records the relay has never had. */
  private async carryOutSome(): Promise<void> {
    const { orders } = this.device;
    const due = orders.open.filter((order) => this.isDue(order));
    due.sort((a, b) => Number(a.stored !== undefined) - Number(b.stored !== undefined));

    const unlisted = new Set<string>();
    const checked: Subject[] = [];
    for (const { subject } of due.slice(0, ORDERS_PER_MINUTE)) {
      if (!this.maySubmit) break;
      if (await this.carryOut(subject, unlisted)) checked.push(subject);
    }

    if (checked.length > 0) await this.moveBookmark(checked);
    if (due.length > ORDERS_PER_MINUTE) this.restsUntil = performance.now() + MINUTE_MS;
  }

  /**
   * Does this host's part of an order, and postpones what it cannot do. Returns whether it has made sure of the record.
   * `unlisted` has the groups whose manifests have just been emptied.
   */
  private async carryOut(subject: Subject, unlisted: Set<string>): Promise<boolean> {
    const { orders, roster } = this.device;
    const { epoch } = roster;
    // The order is looked up before each step, because another host's statement may have arrived meanwhile.
    let order = orders.find(subject) as Order;
    const postpone = () => this.postponed.set(order, { until: performance.now() + RETRY_MS, epoch });

    let isChecked = false;
    const isAccepted = await this.unlessRefused(async () => {
      if (orders.needsRecord(order)) {
        isChecked = await this.makeSure(order, unlisted);
        if (!isChecked) postpone();
      }
      order = orders.find(subject) as Order;
      if (orders.needsStatement(order)) await this.steps.publish(subject);
    });
    if (!isAccepted) postpone();
    return isChecked;
  }

  /** Makes sure that the relay has an order's record. Returns `false` if that must be left to another host. */
  private async makeSure(order: Order, unlisted: Set<string>): Promise<boolean> {
    const { orders, turns } = this.device;
    const { subject, stored } = order;
    if (orders.isMoot(subject)) return true;
    if (!unlisted.has(subject.group)) await this.unlist(subject.group);
    unlisted.add(subject.group);

    // The relay acknowledges a second destruction, but refuses a second policy unless that has the same terms.
    if (subject.type === "period" && stored !== undefined && (await this.hasPolicy(subject, stored))) return true;

    const { now } = orders;
    const record = await this.complete(order, now);
    if (!record) return false;
    await this.submit(subject, record.fields);

    const date = Math.max(now + DELETION_DELAY_MS, 1000 * record.notBeforeS);
    await turns.changeIfNeeded(() => orders.noteStored(subject, subject.type === "period" ? record.notBeforeS : date));
    return true;
  }

  /** Sends a policy without signatures, which the relay acknowledges if it has it. */
  private async hasPolicy(subject: Subject, notBeforeS: number): Promise<boolean> {
    try {
      await this.submit(subject, [...recordOf(subject, this.device.self.key, notBeforeS), []]);
      return true;
    } catch (error) {
      if (isRefusal(error, NOT_ADMITTED)) return false;
      throw error;
    }
  }

  /** Signs an order's record, together with another host's half or as the sole host. The result goes only to the relay. */
  private async complete(order: Order, now: number) {
    const { orders, self } = this.device;
    const partner = orders.partnerFor(order);
    if (partner === undefined && !orders.isSoleHost) return undefined;

    const notBeforeS = partner === undefined ? Math.ceil((now + SOLE_DELAY_MS) / 1000) : 0;
    const terms = recordOf(order.subject, partner ?? self.key, notBeforeS);
    const signatures = [[self.identity.publicKey, await self.identity.sign(encode(terms))]];
    if (partner !== undefined) signatures.push([unhex(partner), unhex(order.halves[partner] ?? "")]);
    return { fields: [...terms, signatures], notBeforeS };
  }

  private async submit(subject: Subject, fields: Value[]): Promise<void> {
    try {
      await askBlob(this.connection, Request[subject.type], fields);
    } catch (error) {
      // This refusal means that the group has its policy already, with another "not before".
      if (subject.type !== "period" || !isRefusal(error, DOES_NOT_FIT)) throw error;
    }
  }

  /** Moves the bookmark behind the records that have just been acknowledged, and only then counts those as checked. */
  private async moveBookmark(checked: Subject[]): Promise<void> {
    const { connection } = this;
    const { orders, state, turns } = this.device;
    const { group, retentionSeed } = state.files.bookmark ?? { group: random(32), retentionSeed: random(32) };
    const venue = { group, retentionSeed };
    if (!state.files.bookmark) {
      await this.steps.claim(venue);
      await beginChain(connection, venue);
    }

    const { sequence } = await storeManifest(connection, venue, () => []);
    await turns.change(() => {
      state.files.bookmark = { ...venue, sequence };
      orders.noteChecked(checked);
    });
  }

  private unlist(group: string): Promise<unknown> {
    return this.steps.inGroup(this.steps.venueOf(group), unlist);
  }

  /**
   * Runs `work`, and returns `false` if the relay refuses it for a lasting reason. That is no problem of the room, whose
   * members can go on. A refusal that passes by itself is thrown like any other failure, so the session tries again.
   */
  private async unlessRefused(work: () => Promise<unknown>): Promise<boolean> {
    try {
      await work();
      return true;
    } catch (error) {
      const code = error instanceof RoomError ? error.relayCode : undefined;
      if (code === undefined || code === RATE_LIMITED || code.startsWith("retry/")) throw error;
      this.device.room.diagnose("the relay has refused a request for an order on files", error);
      return false;
    }
  }
}
