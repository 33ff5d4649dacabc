// The hosts' orders on files that this device has read, and what follows from them: the room's period, the day on which
// each file goes, and the work that is left for a host. The methods that change the list run inside a change.

import type { Attachment, Entry } from "../format/entries.js";
import { DAY_MS, DELETION_DELAY_MS, hasRecord, type Period, type SignedOrder, type Subject } from "../format/order.js";
import type { RelayClock } from "../relay/clock.js";
import type { RosterRecord } from "../roster/record.js";
import type { Roster } from "../roster/roster.js";

/** A sole host's record must be dated a week ahead. This margin allows for an error in the relay's time. */
export const SOLE_DELAY_MS = DELETION_DELAY_MS + 3600 * 1000;

/** All that the hosts have said of one period or deletion. It is frozen, so a change replaces it. */
export interface Order<S extends Subject = Subject> {
  readonly subject: S;
  /** Each signer's half of the relay's record. All of them were hosts when this device read that. */
  readonly halves: Readonly<Record<string, string>>;
  /** As in `SignedOrder`, once any host has had the record acknowledged. */
  readonly stored?: number | undefined;
  /** Set while this host has not told the others that the relay has acknowledged the record. */
  readonly owesStatement?: boolean;
  /** True once this host has made sure of the record itself, and false if the relay has been restored since. */
  readonly isChecked?: boolean;
}

/** The room's period for new files. */
export interface FileExpiry {
  /** After how many days the relay deletes a file that is sent now, or `undefined` if it never does. */
  days: number | undefined;
  /**
   * Whether the relay has yet to accept the period, which needs a second host to come online if the room has several.
   * It then applies to the files that have been sent meanwhile too.
   */
  isPending: boolean;
}

/** What follows from one list of orders and one roster. */
interface Standing {
  orders: readonly Order[];
  record: RosterRecord;
  period: Order<Period> | undefined;
  open: Order[];
}

const NONE: readonly Order[] = Object.freeze([]);

export class Orders {
  /** Whether this host has looked on its present connection for signs that the relay has lost records. */
  isSurveyed = false;
  /** Each order's place in the list, by its id. */
  private readonly places = new Map<string, number>();
  private cached: Standing | undefined;

  /** A room without orders saves nothing in `state`. */
  constructor(
    private readonly state: { orders?: readonly Order[] },
    private readonly roomGroup: string,
    private readonly roster: Roster,
    private readonly clock: RelayClock,
  ) {
    Object.freeze(state.orders);
    for (const [place, order] of this.all.entries()) this.places.set(idOf(Object.freeze(order).subject), place);
  }

  /** All orders, oldest first. It is the same array until one changes. */
  get all(): readonly Order[] {
    return this.state.orders ?? NONE;
  }

  /** The relay's time in Unix milliseconds, by which all dates are set. */
  get now(): number {
    return Date.now() + this.clock.skewMs;
  }

  get periods(): Order<Period>[] {
    return this.all.filter((order): order is Order<Period> => order.subject.type === "period");
  }

  /** The order that sets the period for new files. */
  get period(): Order<Period> | undefined {
    return this.standing.period;
  }

  get fileExpiry(): FileExpiry {
    const { period } = this;
    if (period?.subject.days === undefined) return { days: undefined, isPending: false };
    return { days: period.subject.days, isPending: period.stored === undefined || period.isChecked === false };
  }

  /** The number for a new period. It follows the time, so that it also outranks an order that a restore has hidden. */
  get nextNumber(): number {
    const highest = this.periods.reduce((number, { subject }) => Math.max(number, subject.number), 0);
    return Math.max(highest + 1, Math.floor(this.now / 1000));
  }

  /** The orders on which this device can do something as a host. */
  get open(): readonly Order[] {
    return this.standing.open;
  }

  /** Whether the room has no other host than this device. */
  get isSoleHost(): boolean {
    const { hosts, self } = this.roster.record;
    return hosts.every((key) => key === self || !this.roster.may(key, "host"));
  }

  find(subject: Subject): Order | undefined {
    return this.withId(idOf(subject));
  }

  /** Whether this host can still do something for an order. Until it has surveyed the relay, it cannot rule that out. */
  isOpen(subject: Subject): boolean {
    return !this.isSurveyed || this.open.includes(this.find(subject) as Order);
  }

  /** The group that holds a file, in hex. */
  groupOf(file: Attachment): string {
    return file.group ?? this.roomGroup;
  }

  deletionOf(file: Attachment): Order | undefined {
    return this.find({ type: "deletion", group: this.groupOf(file), hash: file.hash });
  }

  isFilesGroup(group: string): boolean {
    return this.places.has(group);
  }

  /** The signers of an order that are still hosts. */
  hostsOf({ halves }: Order): string[] {
    return Object.keys(halves).filter((key) => this.roster.may(key, "host"));
  }

  /** Another host whose half this device can complete. */
  partnerFor(order: Order): string | undefined {
    return this.hostsOf(order).find((key) => key !== this.roster.record.self);
  }

  /** Whether this host has yet to make sure of an order's record, and can submit it or ask for it. */
  needsRecord(order: Order): boolean {
    if (order.isChecked || !hasRecord(order.subject)) return false;
    const canAsk = order.subject.type === "period" && order.stored !== undefined;
    return canAsk || this.isSoleHost || this.partnerFor(order) !== undefined;
  }

  /**
   * Whether this host must publish an order itself. With the halves of two hosts in the log, an order outlasts the
   * removal of either, and any host can repeat its record after a restore.
   */
  needsStatement(order: Order): boolean {
    const hosts = this.hostsOf(order);
    return order.owesStatement === true || (hosts.length < 2 && !hosts.includes(this.roster.record.self));
  }

  /** Whether a file's period ends before a deletion could take effect. A destruction would then keep it for longer. */
  isMoot(subject: Subject): boolean {
    return subject.type === "deletion" && (subject.expiresAt ?? Infinity) <= this.now + SOLE_DELAY_MS;
  }

  /** Adds a host's statement. One that is repeated or replayed changes nothing, and the first terms of a group stay. */
  take({ subject, signer, half, stored }: SignedOrder): void {
    // Without a bound, a host could take the highest number, and leave none for later periods. The bound is the time in
    // milliseconds, so it keeps rising, and lies far above an honest number.
    if (subject.type === "period" && subject.number > this.now && !this.find(subject)) return;

    const known = this.find(subject) ?? { subject, halves: {} };
    if (subject.type === "period" && subject.days !== (known.subject as Period).days) return;
    const earliest = stored === undefined ? known.stored : Math.min(stored, known.stored ?? Infinity);
    const owesStatement = known.owesStatement === true && stored === undefined;
    const isNews = !(signer in known.halves) || earliest !== known.stored || owesStatement !== !!known.owesStatement;
    if (isNews) this.put({ ...known, halves: { [signer]: half, ...known.halves }, stored: earliest, owesStatement });
  }

  /** Notes that the relay has acknowledged an order's record, unless another host has said so meanwhile. */
  noteStored(subject: Subject, stored: number): void {
    const order = this.find(subject);
    if (order && order.stored === undefined) this.put({ ...order, stored, owesStatement: true });
  }

  noteChecked(subjects: Subject[]): void {
    for (const order of subjects.flatMap((subject) => this.find(subject) ?? []))
      this.put({ ...order, isChecked: true });
  }

  /** Notes that the relay has been restored, and may have lost any record. */
  doubtAll(): void {
    const doubt = (order: Order) => (order.isChecked ? Object.freeze({ ...order, isChecked: false }) : order);
    this.state.orders = Object.freeze(this.all.map(doubt));
  }

  /** Brings `expiresAt` and `isDeletionPending` up to date in the files of these entries. The journal has neither. */
  dateFiles(entries: readonly Entry[]): void {
    if (this.all.length === 0) return;
    for (const entry of entries) {
      if (entry.type === "message" && entry.file) this.dateFile(entry.file, entry.at);
    }
  }

  /** Like `dateFiles`, for one file whose message has the time `sentAt`. */
  dateFile(file: Attachment, sentAt: number): void {
    const group = this.groupOf(file);
    const days = (this.withId(group)?.subject as Period | undefined)?.days;
    const deletion = this.deletionOf(file);
    const expiresAt = Math.min(days === undefined ? Infinity : sentAt + days * DAY_MS, deletion?.stored ?? Infinity);

    // The program may have frozen the file, as a store like Redux does. Assigning would then throw, and `Reflect` does not.
    const isPending = deletion && deletion.stored === undefined && !this.isMoot(deletion.subject);
    if (expiresAt !== Infinity) Reflect.set(file, "expiresAt", expiresAt);
    if (isPending) Reflect.set(file, "isDeletionPending", true);
    else Reflect.deleteProperty(file, "isDeletionPending");
  }

  /** The duties ask for this after every change, so it is worked out only when the orders or the roster are new. */
  private get standing(): Standing {
    const { all: orders, cached, roster } = this;
    const { record } = roster;
    if (cached?.orders === orders && cached.record === record) return cached;

    // An order counts while a signer is a host, also under a later key. For a host, all count, because it publishes the
    // others again. An outranked period never returns, since it could be shorter, and a deletion cannot be undone.
    const isHost = (key: string) => roster.may(roster.currentKey(key), "host");
    const [newest] = this.periods.sort((a, b) => compareRanks(a.subject, b.subject));
    const period = newest && (roster.isHost || Object.keys(newest.halves).some(isHost)) ? newest : undefined;

    const open = roster.isHost ? orders.filter((order) => this.needsRecord(order) || this.needsStatement(order)) : [];
    return (this.cached = { orders, record, period, open });
  }

  private withId(id: string): Order | undefined {
    return this.all[this.places.get(id) ?? -1];
  }

  private put(order: Order): void {
    const orders = [...this.all];
    const id = idOf(order.subject);
    const place = this.places.get(id) ?? orders.length;
    this.places.set(id, place);
    orders[place] = Object.freeze(order);
    this.state.orders = Object.freeze(orders);
  }
}

function idOf(subject: Subject): string {
  return subject.type === "period" ? subject.group : `${subject.group} ${subject.hash}`;
}

/** Sorts the period that wins to the front: the highest number, and then the lowest group. */
function compareRanks(a: Period, b: Period): number {
  return b.number - a.number || (a.group < b.group ? -1 : 1);
}
