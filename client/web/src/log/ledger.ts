// The *ledger* records the envelopes and handshake messages that this device has seen at the relay, by their hashes.
// The relay's numbers are only hints, because a relay that is restored from a backup forgets some of them and may use
// them again. The ledger also keeps copies, so that the device can put back what the relay has lost.
//
// All of it is in the journal. Memory has only the latest items, except for a while after `recall` has loaded the
// others.

import { base64url, fromBase64url, type Bytes } from "../bytes.js";
import type { Storage } from "../store/storage.js";

/**
 * The state lists this many of the latest envelopes, so that a reopened device can resume without reading the journal.
 */
const RECENT_MAX = 16;

/** Memory holds this many of the latest items, unless it holds all. */
const ITEMS_MAX = 4096;

/** Copies are read from the journal this many at a time. */
const COPIES_PER_READ = 64;

/** Memory keeps all items for this long after they were last needed. */
const RECALL_MS = 60_000;

/** How many hex digits of an author's key a record keeps. Nobody can make a key that shares so many with another's. */
const AUTHOR_DIGITS = 20;

/** The `seq` of an item that the relay has lost. */
const LOST = 0;

/** The `seq` of every handshake message that the relay has. The ledger does not need their real numbers. */
export const PRESENT = 1;

/**
 * What an item is: a handshake message, or an envelope that is from `earlier` than this device's joining, `unread`
 * because it could not be decrypted, or `read`.
 */
export type Kind = "handshake" | "earlier" | "unread" | "read";

/** How a record of the ledger begins. Release 0.3.0 wrote the second form, with only a hash after it. */
const RECORD_STARTS = ['{"type":"ledger"', '{"type":"earlier"'];

/** A record of the journal. A later one for the same hash updates it. */
interface LedgerRecord {
  type: "ledger";
  /** The number of the channel, unless that is the room's, 0. */
  channel?: number;
  hash: string;
  kind?: Kind;
  seq?: number;
  /** The payload's author and counter, a space, and its mark. */
  link?: string | undefined;
  /** The item's bytes in base64url. */
  copy?: string | undefined;
}

/**
 * Identifies the payload that an author has signed for one counter. The *mark* is the start of its signature, so a
 * second mark for that counter proves that the author has signed two different payloads.
 */
export interface LinkMark {
  author: string;
  ctr: number;
  mark: string;
}

/** All that the journal says of one channel. */
interface Recalled {
  items: Map<string, Item>;
  marks: Map<string, string>;
}

/** An envelope or a handshake message that this device has seen. */
interface Item {
  hash: string;
  kind: Kind;
  /** The relay's number for the item, `LOST` or `PRESENT`. Release 0.3.0 recorded none. */
  seq: number | undefined;
  /** The position of the journal's record that has a copy. */
  copyAt: number | undefined;
}

/** An envelope or a handshake message, and the number that the relay had for it. */
export interface Place {
  hash: string;
  seq: number;
}

export interface LedgerState {
  /** A ring buffer with the latest records of envelopes. `noted` counts all that have been written to it. */
  recent: Item[];
  noted: number;
  /** The highest number of an envelope that has left the ring. */
  forgottenSeq: number;
  hasHandshakes: boolean;
  /** Whether a handshake message has been copied yet. The copies begin where this device joined. */
  copiesHandshakes: boolean;
  /** Whether the relay lacks something that this device can put back. */
  hasLost: boolean;
}

export function emptyLedger(): LedgerState {
  return { recent: [], noted: 0, forgottenSeq: 0, hasHandshakes: false, copiesHandshakes: false, hasLost: false };
}

export function isLedgerRecord(record: string): boolean {
  return RECORD_STARTS.some((start) => record.startsWith(start));
}

/** The ledgers of all channels, which share the journal and are therefore read from it together. */
export class Ledgers {
  /** Whether memory holds all items, as it does from `recall` until `release`. */
  isWhole = false;
  readonly all: Ledger[] = [];
  private recalling: Promise<void> | undefined;
  private neededAt = 0;

  constructor(readonly storage: Storage) {}

  /** Whether memory holds all items, although nothing has needed them for a while. */
  get isIdle(): boolean {
    return this.isWhole && performance.now() - this.neededAt > RECALL_MS;
  }

  /** Loads all items of all ledgers from the journal into memory, unless they are there. */
  recall(): Promise<void> {
    this.neededAt = performance.now();
    return (this.recalling ??= this.read());
  }

  /**
   * Drops all but the latest items from memory. No channel may be catching up, because that relies on the older ones.
   */
  release(): void {
    this.isWhole = false;
    this.recalling = undefined;
    for (const ledger of this.all) ledger.forgetOldest();
  }

  /** Scans the whole journal, and gives each ledger its items. */
  private async read(): Promise<void> {
    const byChannel = new Map<number, Recalled>();
    await this.storage.scan((line, position) => {
      if (!isLedgerRecord(line)) return;
      // A record without a kind is from release 0.3.0, which noted only the envelopes from before the device joined.
      const { channel = 0, hash, kind = "earlier", seq, link, copy } = JSON.parse(line) as LedgerRecord;
      const { items, marks } = byChannel.get(channel) ?? {
        items: new Map<string, Item>(),
        marks: new Map<string, string>(),
      };
      byChannel.set(channel, { items, marks });

      // An item's kind and number come from its latest record, and its copy from the first record that has one.
      items.set(hash, { hash, kind, seq, copyAt: items.get(hash)?.copyAt ?? (copy ? position : undefined) });
      if (link) marks.set(...(link.split(" ") as [string, string]));
    });

    this.isWhole = true;
    for (const [channel, recalled] of byChannel) this.all[channel]?.complete(recalled);
  }
}

export class Ledger {
  private items = new Map<string, Item>();
  /** The payloads' marks by author and counter, while memory holds all items. */
  private marks = new Map<string, string>();
  private readonly lost = new Set<string>();
  private readonly channel: number;

  constructor(
    private readonly ledgers: Ledgers,
    readonly state: LedgerState,
  ) {
    // The journal knows a channel by the order in which the ledgers are made. The ring buffer is loaded oldest first.
    this.channel = ledgers.all.push(this) - 1;
    const oldest = state.noted % RECENT_MAX;
    for (const item of [...state.recent.slice(oldest), ...state.recent.slice(0, oldest)]) {
      this.items.set(item.hash, Object.freeze(item));
    }
  }

  /** The kind of an item that is in memory. An older item may be reported as unknown. */
  kindOf(hash: string): Kind | undefined {
    return this.items.get(hash)?.kind;
  }

  /** Like `kindOf`, for an item of any age. The first one that is not recent costs a reading of the whole journal. */
  async lookUp(hash: string): Promise<Kind | undefined> {
    if (!this.items.has(hash)) await this.recall();
    return this.kindOf(hash);
  }

  /** Loads all items from the journal into memory, for this ledger and the others. */
  recall(): Promise<void> {
    return this.ledgers.recall();
  }

  /** The mark of the payload that this device has read or written for an author's counter. */
  async markOf(author: string, ctr: number): Promise<string | undefined> {
    await this.recall();
    return this.marks.get(linkKeyOf(author, ctr));
  }

  /** Merges the items from the journal with those in memory. The latter win, because they are at least as new. */
  complete({ items, marks }: Recalled): void {
    const newer = this.items;
    this.marks = marks;
    this.items = items;
    for (const item of newer.values())
      items.set(item.hash, { ...item, copyAt: items.get(item.hash)?.copyAt ?? item.copyAt });
    for (const item of items.values()) this.updateFlags(item);
  }

  /** Records that the relay has an item under the number `seq`. The first `bytes` given for it are kept as its copy. */
  note(hash: string, kind: Kind, seq: number, bytes?: Bytes, link?: LinkMark): void {
    const known = this.items.get(hash);
    const copy = bytes && known?.copyAt === undefined ? base64url(bytes) : undefined;
    // The journal gets no record that would say nothing new.
    if (known?.kind === kind && known.seq === seq && !copy) return;
    if (link && this.ledgers.isWhole) this.marks.set(linkKeyOf(link.author, link.ctr), link.mark);

    // The copy is spliced into the JSON by hand. It needs no escapes, and `JSON.stringify` would spend most of its time
    // on looking for them.
    const record: LedgerRecord = { type: "ledger", hash, kind, seq };
    if (this.channel !== 0) record.channel = this.channel;
    if (link) record.link = `${linkKeyOf(link.author, link.ctr)} ${link.mark}`;
    const json = JSON.stringify(record);
    const position = this.ledgers.storage.add(copy ? `${json.slice(0, -1)},"copy":"${copy}"}` : json);
    const item = Object.freeze({ hash, kind, seq, copyAt: copy ? position : known?.copyAt });
    // Deleting first moves the item to the map's end, since `forgetOldest` drops from its start.
    this.items.delete(hash);
    this.items.set(hash, item);
    this.updateFlags(item);
    if (kind !== "handshake") this.noteRecent(item);
    if (!this.ledgers.isWhole && this.items.size > 2 * ITEMS_MAX) this.forgetOldest();
  }

  /** Records that the relay no longer has an item. If there is a copy, it will be put back. */
  noteLost(hash: string): void {
    const kind = this.kindOf(hash);
    if (kind) this.note(hash, kind, LOST);
  }

  /**
   * Notes an own envelope that may or may not have reached the relay, and that must not be sent again. It is recorded
   * as read, so that it is ignored if it turns up, and without a copy, so that it is never put back.
   */
  noteWithdrawn(hash: string, link: LinkMark | undefined): void {
    this.note(hash, "read", LOST, undefined, link);
  }

  /**
   * Lists the envelopes that the relay had when this device last looked, by ascending number. The caller compares them
   * with the relay's log, to find what is lost. The list reaches back to `seq` at least, and the journal is read only
   * if that needs it.
   */
  async envelopesFrom(seq: number): Promise<Place[]> {
    const { forgottenSeq } = this.state;
    const recent = this.placesAbove(forgottenSeq);
    if (forgottenSeq === 0 || recent.some((place) => place.seq <= seq)) return recent;

    await this.recall();
    return this.placesAbove(0);
  }

  /** The handshake messages that this device could put back. Call `recall` first, unless none has been noted. */
  handshakes(): string[] {
    const copied = [...this.items.values()].filter(({ kind, copyAt }) => kind === "handshake" && copyAt !== undefined);
    return copied.map(({ hash }) => hash);
  }

  /** Yields the copies of what the relay has lost, in their original order. What it gets back meanwhile is skipped. */
  async *lostItems(): AsyncGenerator<{ hash: string; kind: Kind; bytes: Bytes }> {
    const lost = [...this.lost].map((hash) => this.items.get(hash) as Item & { copyAt: number });
    lost.sort((a, b) => a.copyAt - b.copyAt);

    for (let first = 0; first < lost.length; first += COPIES_PER_READ) {
      const items = lost.slice(first, first + COPIES_PER_READ);
      const records = await this.ledgers.storage.read(items.map(({ copyAt }) => copyAt));
      for (const [at, { hash, kind }] of items.entries()) {
        const { copy = "" } = JSON.parse(records[at] as string) as LedgerRecord;
        if (this.lost.has(hash)) yield { hash, kind, bytes: fromBase64url(copy) };
      }
    }
  }

  /** Drops the marks and the older items from memory, except for items that are in the state or must be put back. */
  forgetOldest(): void {
    const recent = new Set(this.state.recent.map(({ hash }) => hash));
    for (const hash of [...this.items.keys()].slice(0, -ITEMS_MAX)) {
      if (!recent.has(hash) && !this.lost.has(hash)) this.items.delete(hash);
    }
    this.marks.clear();
  }

  /** The envelopes in memory whose numbers are above `floor`, by ascending number. */
  private placesAbove(floor: number): Place[] {
    const places: Place[] = [];
    for (const { hash, kind, seq = 0 } of this.items.values()) {
      if (kind !== "handshake" && seq > floor) places.push({ hash, seq });
    }
    return places.sort((a, b) => a.seq - b.seq);
  }

  /** Brings the set of lost items and the state's flags up to date with one item. */
  private updateFlags({ hash, kind, seq, copyAt }: Item): void {
    const { state, lost } = this;
    if (copyAt !== undefined && seq === LOST) lost.add(hash);
    else lost.delete(hash);

    state.hasLost = lost.size > 0;
    state.hasHandshakes ||= kind === "handshake";
    state.copiesHandshakes ||= kind === "handshake" && copyAt !== undefined;
  }

  /** Adds an envelope to the state's ring buffer, in place of the oldest. */
  private noteRecent(item: Item): void {
    const { state } = this;
    const slot = state.noted++ % RECENT_MAX;
    state.forgottenSeq = Math.max(state.forgottenSeq, state.recent[slot]?.seq ?? 0);
    state.recent[slot] = item;
  }
}

/** The key under which the mark for an author's counter is stored. */
function linkKeyOf(author: string, ctr: number): string {
  return `${author.slice(0, AUTHOR_DIGITS)}/${ctr}`;
}
