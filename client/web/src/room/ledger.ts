// What this device has seen in the relay's logs, by content. The relay's numbers are only hints, because a relay that is
// restored from a backup forgets some of them and may use them again. The ledger also keeps copies, so that the device
// can put back what the relay has lost.
//
// All of it is in the journal. Memory has only the latest items, until something unusual needs the others.

import { base64url, fromBase64url, type Bytes } from "../bytes.js";
import type { Storage } from "../store/storage.js";

/** The state lists this many of the latest envelopes, which is enough to go on from after the next opening. */
const RECENT_MAX = 16;

/** Memory holds this many of the latest items, unless it holds all. */
const ITEMS_MAX = 4096;

/** Copies are read from the journal this many at a time. */
const COPIES_PER_READ = 64;

/** The number of something that the relay had, and no longer has. */
const LOST = 0;

/** The number of every handshake message that the relay has. Their places do not matter here. */
export const PRESENT = 1;

/** An envelope is `earlier` if it is from before this device joined, and `unread` while it cannot be decrypted. */
export type Kind = "handshake" | "earlier" | "unread" | "read";

/** How a record of the ledger begins. Release 0.3.0 wrote the second form, with only a hash after it. */
const RECORD_STARTS = ['{"type":"ledger"', '{"type":"earlier"'];

/** A record of the journal. A later one for the same hash updates it. */
interface LedgerRecord {
  type: "ledger";
  /** The number of the channel. */
  channel?: number;
  hash: string;
  kind?: Kind;
  seq?: number;
  copy?: string | undefined;
}

interface Item {
  hash: string;
  kind: Kind;
  /** Missing if release 0.3.0 has noted the item. */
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
  /** A ring with the latest of the `noted` notes on envelopes. */
  recent: Item[];
  noted: number;
  /** The highest number of an envelope that has left the ring. */
  forgottenSeq: number;
  hasHandshakes: boolean;
  /** Whether the copies of handshake messages have begun, which they do where this device joined. */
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
  /** Whether memory holds all items, as it does from the first `recall` on. */
  isWhole = false;
  readonly all: Ledger[] = [];
  private recalling: Promise<void> | undefined;

  constructor(readonly storage: Storage) {}

  recall(): Promise<void> {
    return (this.recalling ??= this.read());
  }

  private async read(): Promise<void> {
    const itemsByChannel: Map<string, Item>[] = [];
    await this.storage.scan((line, position) => {
      if (!isLedgerRecord(line)) return;
      const { channel = 0, hash, kind = "earlier", seq, copy } = JSON.parse(line) as LedgerRecord;
      const items = (itemsByChannel[channel] ??= new Map<string, Item>());
      items.set(hash, { hash, kind, seq, copyAt: items.get(hash)?.copyAt ?? (copy ? position : undefined) });
    });

    this.isWhole = true;
    for (const [channel, items] of itemsByChannel.entries() as Iterable<[number, Map<string, Item> | undefined]>) {
      if (items) this.all[channel]?.complete(items);
    }
  }
}

export class Ledger {
  private items = new Map<string, Item>();
  private readonly lost = new Set<string>();
  private readonly channel: number;

  constructor(
    private readonly ledgers: Ledgers,
    readonly state: LedgerState,
  ) {
    this.channel = ledgers.all.push(this) - 1;
    const oldest = state.noted % RECENT_MAX;
    for (const item of [...state.recent.slice(oldest), ...state.recent.slice(0, oldest)]) {
      this.items.set(item.hash, Object.freeze(item));
    }
  }

  /** What is known of a recent item. An older one may be reported as unknown. */
  kindOf(hash: string): Kind | undefined {
    return this.items.get(hash)?.kind;
  }

  /** Like `kindOf`, for an item of any age. The first one that is not recent costs a reading of the whole journal. */
  async lookUp(hash: string): Promise<Kind | undefined> {
    if (!this.items.has(hash)) await this.recall();
    return this.kindOf(hash);
  }

  recall(): Promise<void> {
    return this.ledgers.recall();
  }

  /** Takes up all items of the journal. Those in memory are at least as new. */
  complete(items: Map<string, Item>): void {
    const newer = this.items;
    this.items = items;
    for (const item of newer.values())
      items.set(item.hash, { ...item, copyAt: items.get(item.hash)?.copyAt ?? item.copyAt });
    for (const item of items.values()) this.track(item);
  }

  /** Notes that the relay has an item. A copy that is given once stays. */
  note(hash: string, kind: Kind, seq: number, bytes?: Bytes): void {
    const known = this.items.get(hash);
    const copy = bytes && known?.copyAt === undefined ? base64url(bytes) : undefined;
    if (known?.kind === kind && known.seq === seq && !copy) return;

    // A copy needs no escapes, and `JSON.stringify` would spend most of its time on looking for them.
    const record: LedgerRecord = { type: "ledger", channel: this.channel, hash, kind, seq };
    const json = JSON.stringify(record);
    const position = this.ledgers.storage.add(copy ? `${json.slice(0, -1)},"copy":"${copy}"}` : json);
    const item = Object.freeze({ hash, kind, seq, copyAt: copy ? position : known?.copyAt });
    this.items.delete(hash);
    this.items.set(hash, item);
    this.track(item);
    if (kind !== "handshake") this.noteRecent(item);
    if (!this.ledgers.isWhole && this.items.size > 2 * ITEMS_MAX) this.forgetOldest();
  }

  noteLost(hash: string): void {
    const kind = this.kindOf(hash);
    if (kind) this.note(hash, kind, LOST);
  }

  /** Notes an own envelope that may or may not have reached the relay, and that must not be sent again. */
  noteWithdrawn(hash: string): void {
    this.note(hash, "read", LOST);
  }

  /** The envelopes that the relay had when this device last looked, by ascending number, from one at or before `seq` on. */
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

  /** What the relay lacks, in the order in which this device dealt with it. What it gets back meanwhile is left out. */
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

  private placesAbove(floor: number): Place[] {
    const places: Place[] = [];
    for (const { hash, kind, seq = 0 } of this.items.values()) {
      if (kind !== "handshake" && seq > floor) places.push({ hash, seq });
    }
    return places.sort((a, b) => a.seq - b.seq);
  }

  private track({ hash, kind, seq, copyAt }: Item): void {
    const { state, lost } = this;
    if (copyAt !== undefined && seq === LOST) lost.add(hash);
    else lost.delete(hash);

    state.hasLost = lost.size > 0;
    state.hasHandshakes ||= kind === "handshake";
    state.copiesHandshakes ||= kind === "handshake" && copyAt !== undefined;
  }

  private noteRecent(item: Item): void {
    const { state } = this;
    const slot = state.noted++ % RECENT_MAX;
    state.forgottenSeq = Math.max(state.forgottenSeq, state.recent[slot]?.seq ?? 0);
    state.recent[slot] = item;
  }

  private forgetOldest(): void {
    const recent = new Set(this.state.recent.map(({ hash }) => hash));
    for (const hash of [...this.items.keys()].slice(0, -ITEMS_MAX)) {
      if (!recent.has(hash) && !this.lost.has(hash)) this.items.delete(hash);
    }
  }
}
