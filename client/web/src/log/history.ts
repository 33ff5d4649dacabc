// A conversation's history. The entries lie in the journal, in the order of their arrival, and an index finds them
// there. The index also has each entry's *clock*, by which all devices sort the entries alike. A message's clock is its
// author's time, raised if necessary above all clocks that the author had seen.

import type { Bytes } from "../bytes.js";
import { messageIdOf } from "../format/content.js";
import { isPost, type Entry, type Post } from "../format/entries.js";
import { fromJson, toJson } from "../store/patch.js";
import type { Storage } from "../store/storage.js";

/** This many entries make one page of the index. */
const PAGE_ENTRIES = 256;

/**
 * How far a message's clock may be ahead of the time and still raise this device's clock. Without a bound, one member
 * could send the largest safe integer, and leave no higher clock for later messages. The bound moves with the time, so
 * that there is soon room above a message that has reached it.
 */
const CLOCK_LEAD_MS_MAX = 2 ** 52;

/** An entry's position in the journal, and its clock. */
type Slot = readonly [position: number, clock: number];

/** A full page of the index: its position in the journal, and the lowest and the highest clock in it. */
type Page = readonly [position: number, low: number, high: number];

export interface HistoryState {
  pages: readonly Page[];
  /** The entries after the last full page. */
  tail: readonly Slot[];
  /** The highest clock of any entry, without those that are too far ahead. */
  clock: number;
  /** The id of the first entry that `Room.unhandled` has not got past. */
  handled: number;
  /** The ids of the own messages that were sealed when nobody was left to read them. */
  undelivered?: readonly number[];
}

/** What the index says of one entry. */
interface Indexed {
  id: number;
  position: number;
  clock: number;
}

/** An entry as it is saved. A message has a logical `clock` for ordering, unless its author's release sent none. */
export type Stored<T extends Entry = Entry> = T & { clock?: number };

type WithoutId<T> = T extends Entry ? Omit<Stored<T>, "id"> : never;

export function emptyHistory(): HistoryState {
  return { pages: [], tail: [], clock: 0, handled: 0 };
}

export class History {
  /** All entries in the order of their arrival, once `keepAll` has been called. */
  all: Entry[] | undefined;

  /** The entries that can still change: pending messages, and gaps that are not filled. */
  private readonly open = new Map<number, Stored>();
  /**
   * Private copies of the pending messages, so that an application that changes an entry cannot change what is sent.
   */
  private readonly originals = new Map<number, Stored<Post>>();
  private added: Entry[] = [];

  constructor(
    private readonly storage: Storage,
    private readonly state: HistoryState,
    private readonly group: Bytes,
  ) {
    Object.freeze(state.pages);
    Object.freeze(state.tail);
  }

  get length(): number {
    return this.state.pages.length * PAGE_ENTRIES + this.state.tail.length;
  }

  /**
   * Loads the pending messages and the open gaps, given their ids and how much each gap lacks. The caller takes those
   * from the saved state, because the journal has each entry only as it was first written.
   */
  async reopen(pending: number[], missing: Map<number, number>): Promise<void> {
    const ids = [...pending, ...missing.keys()].sort((a, b) => a - b);
    for (const entry of await this.load(await this.find(ids))) {
      if (isPost(entry)) entry.pending = true;
      if (entry.type === "gap") entry.missing = missing.get(entry.id) ?? 0;
      this.hold(entry);
    }
  }

  /** Loads the whole history into `all`, and keeps it in memory from then on. */
  async keepAll(): Promise<void> {
    this.all = await this.range(0, this.length);
  }

  /** The clock for an own message: the time, or more if that is needed to sort it after all known entries. */
  nextClock(now: number): number {
    return Math.max(now, this.state.clock + 1);
  }

  /** Adds an entry to the journal and the index. This runs inside a change. */
  append(fields: WithoutId<Entry>): Stored {
    const entry = { id: this.length, ...fields };
    // Only `data` entries hold bytes, which need the slower `toJson`.
    this.index(entry, this.storage.add(entry.type === "data" ? toJson(entry) : JSON.stringify(entry)));
    if (entry.type === "gap" || (isPost(entry) && entry.pending)) this.hold(entry);
    this.all?.push(entry);
    this.added.push(entry);
    return entry;
  }

  /** Enters the next entry, which the journal has at `position`, into the index. */
  index(entry: Stored, position: number): void {
    const { state } = this;

    // A notice or a gap has no author's clock. It gets the highest so far, which sorts it after the known messages.
    const clock = isPost(entry) ? (entry.clock ?? entry.at) : state.clock;
    if (clock <= Date.now() + CLOCK_LEAD_MS_MAX) state.clock = Math.max(state.clock, clock);
    state.tail = Object.freeze([...state.tail, [position, clock] as const]);
    if (state.tail.length < PAGE_ENTRIES) return;

    // The tail has filled a page. That moves to the journal, and the state keeps its position and its range of clocks.
    const clocks = state.tail.map(([, clock]) => clock);
    const pagePosition = this.storage.add(JSON.stringify({ type: "index", slots: state.tail }));
    state.pages = Object.freeze([...state.pages, [pagePosition, Math.min(...clocks), Math.max(...clocks)] as const]);
    state.tail = Object.freeze([]);
  }

  /** Returns the entries that have been added since the last call. */
  takeAdded(): Entry[] {
    return this.added.splice(0);
  }

  /** An own message that the relay has not acknowledged. */
  pending(id: number): Stored<Post> {
    return this.originals.get(id) as Stored<Post>;
  }

  /** Marks a message as stored by the relay. Its entry can no longer change, and so need not stay in memory. */
  noteSent(id: number): void {
    const entry = this.open.get(id);
    if (entry && isPost(entry)) entry.pending = false;
    this.open.delete(id);
    this.originals.delete(id);
  }

  /** Marks a pending message as one that nobody will read. This runs inside a change. */
  noteUndelivered(id: number): void {
    const entry = this.open.get(id);
    if (!entry || !isPost(entry) || entry.undelivered) return;
    entry.undelivered = true;
    this.state.undelivered = Object.freeze([...(this.state.undelivered ?? []), id]);
  }

  /** Updates how many messages a gap lacks. At 0 the gap is closed for good. */
  noteMissing(id: number, missing: number): void {
    const gap = this.open.get(id);
    if (gap?.type === "gap") gap.missing = missing;
    if (missing === 0) this.open.delete(id);
  }

  /** Whether the history has a message. One that is sent again keeps its clock, so only few entries are read. */
  async has({ clock, messageId }: { clock?: number; messageId: string }): Promise<boolean> {
    // A message without a clock is from a release that sent none. The index cannot find it, so it counts as new.
    if (clock === undefined) return false;
    const { pages } = this.state;
    const numbers = [...pages.entries()].filter(([, [, low, high]]) => low <= clock && clock <= high).map(([at]) => at);

    for (const number of [pages.length, ...numbers]) {
      const candidates = (await this.pageOfIndex(number)).filter((slot) => slot.clock === clock);
      if ((await this.load(candidates)).some((entry) => isPost(entry) && entry.messageId === messageId)) return true;
    }
    return false;
  }

  /** The entries with the ids from `first` up to, but without, `end`. */
  async range(first: number, end: number): Promise<Stored[]> {
    const start = Math.max(0, first);
    const ids = Array.from({ length: Math.min(end, this.length) - start }, (_, at) => start + at);
    return this.load(await this.find(ids));
  }

  /** The last entries before the one with the id `before`, in the order that all devices share. */
  async page(before: number | undefined, limit: number): Promise<Entry[]> {
    const [bound] = before === undefined ? [] : await this.find([before]);
    const candidates = await this.findLatest(bound?.clock ?? Infinity, limit);
    const entries = await this.load(candidates);
    const sorted = candidates
      .map(({ clock }, at) => ({ clock, entry: entries[at] as Stored }))
      .sort((a, b) => a.clock - b.clock || compareAtOneClock(a.entry, b.entry))
      .map(({ entry }) => entry);

    // The candidates include all entries with the same clock as `before`, so the list is cut at that entry.
    const earlier = bound
      ? sorted.slice(
          0,
          sorted.findIndex(({ id }) => id === before),
        )
      : sorted;
    const distinct = earlier.filter((entry, at) => !isRepeat(entry, earlier[at - 1]));
    return distinct.slice(Math.max(0, distinct.length - limit)).map((entry) => ({ ...entry }));
  }

  /** Keeps an entry that can still change in memory. */
  private hold(entry: Stored): void {
    this.open.set(entry.id, entry);
    if (isPost(entry)) this.originals.set(entry.id, structuredClone(entry));
  }

  /** Finds the entries at the clock `bound`, and those at the `count` highest clocks below it, by ascending id. */
  private async findLatest(bound: number, count: number): Promise<Indexed[]> {
    const { pages } = this.state;
    const byHighest = [...pages.entries()].sort(([, a], [, b]) => b[2] - a[2]);
    let found = (await this.pageOfIndex(pages.length)).filter(({ clock }) => clock <= bound);
    let floor = floorOf(found, bound, count);

    // Pages are read from the highest clock down, until one lies wholly below the clocks that have been chosen.
    for (const [number, [, low, high]] of byHighest) {
      if (high < floor) break;
      if (low > bound) continue;
      found.push(...(await this.pageOfIndex(number)).filter(({ clock }) => clock <= bound));
      floor = floorOf(found, bound, count);
    }
    found = found.filter(({ clock }) => clock >= floor);
    return found.sort((a, b) => a.id - b.id);
  }

  /** Looks ascending ids up in the index. */
  private async find(ids: number[]): Promise<Indexed[]> {
    const found: Indexed[] = [];
    let page: Indexed[] = [];
    for (const id of ids) {
      const at = id % PAGE_ENTRIES;
      if (page[at]?.id !== id) page = await this.pageOfIndex(Math.floor(id / PAGE_ENTRIES));
      found.push(page[at] as Indexed);
    }
    return found;
  }

  /** Reads one page of the index. The number after the last full page gives the tail. */
  private async pageOfIndex(number: number): Promise<Indexed[]> {
    const page = this.state.pages[number];
    const [record] = page ? await this.storage.read([page[0]]) : [];
    const slots = record ? (JSON.parse(record) as { slots: Slot[] }).slots : this.state.tail;
    return slots.map(([position, clock], at) => ({ id: number * PAGE_ENTRIES + at, position, clock }));
  }

  /** Returns the entries that the index has found, from memory if they are there, and otherwise from the journal. */
  private async load(wanted: Indexed[]): Promise<Stored[]> {
    const { all } = this;
    if (all) return wanted.map(({ id }) => all[id] as Stored);

    const records = await this.storage.read(wanted.map(({ position }) => position));
    return wanted.map(({ id }, at) => this.open.get(id) ?? this.parse(records[at] as string));
  }

  /**
   * Reads an entry that can no longer change. The journal has it as it was first written, so a gap is now marked as
   * filled, and a message as sent.
   */
  private parse(record: string): Stored {
    const entry = fromJson(record) as Stored;
    if (entry.type === "gap") entry.missing = 0;
    if (!isPost(entry)) return entry;
    if (this.state.undelivered?.includes(entry.id)) entry.undelivered = true;

    // Release 0.3.0 saved no ids.
    const saved: Partial<Post> = entry;
    const messageId = saved.messageId ?? messageIdOf(this.group, entry.device, entry);
    return { ...entry, messageId, pending: false };
  }
}

/** The lowest of the `count` highest clocks below `bound`, if there are that many. */
function floorOf(entries: Indexed[], bound: number, count: number): number {
  if (entries.length < count) return -Infinity;
  const clocks = [...new Set(entries.map(({ clock }) => clock))].filter((clock) => clock < bound);
  return clocks.sort((a, b) => b - a)[count - 1] ?? -Infinity;
}

/** Orders two entries that have the same clock: by their sort keys, and then by their arrival. */
function compareAtOneClock(a: Stored, b: Stored): number {
  const [first, second] = [a, b].map(sortKeyOf) as [string, string];
  if (first === second) return a.id - b.id;
  return first < second ? -1 : 1;
}

/**
 * The key that orders entries with the same clock. It is a message's id, and puts notices last. For a message without a
 * clock it is the author, so that one author's messages keep their order.
 */
function sortKeyOf(entry: Stored): string {
  if (!isPost(entry)) return "~";
  return entry.clock === undefined ? entry.device : entry.messageId;
}

/**
 * Whether an entry is the same message as the one before it. A device that is restored from a backup may send one
 * again.
 */
function isRepeat(entry: Stored, previous: Stored | undefined): boolean {
  return previous !== undefined && entry.clock !== undefined && sortKeyOf(entry) === sortKeyOf(previous);
}
