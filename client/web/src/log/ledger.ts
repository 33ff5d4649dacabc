// What this device has seen in the relay's logs, by content. The relay's numbers are only hints, because a relay that is
// restored from a backup forgets some of them and may use them again. The ledger also keeps copies, so that the device
// can put back what the relay has lost.
//
// All of it is in the journal. Memory has only the latest items, except for a while after something unusual has needed the others.

import { base64url, fromBase64url, type Bytes } from "../bytes.js";
import type { Storage } from "../store/storage.js";

/** The state lists this many of the latest envelopes, which is enough to go on from after the next opening. */
const RECENT_MAX = 16;

/** Memory holds this many of the latest items, unless it holds all. */
const ITEMS_MAX = 4096;

/** Copies are read from the journal this many at a time. */
const COPIES_PER_READ = 64;

/** Memory keeps all items for this long after they were last needed. */
const RECALL_MS = 60_000;

/** Nobody can make a key that begins like another's for this many digits. */
const AUTHOR_DIGITS = 20;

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
  /** The number of the channel, unless that is the room's, 0. */
  channel?: number;
  hash: string;
  kind?: Kind;
  seq?: number;
  /** The payload's author and counter, a space, and its mark. */
  link?: string | undefined;
  copy?: string | undefined;
}

/** What an author has signed for one counter of its chain. */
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

  recall(): Promise<void> {
    this.neededAt = performance.now();
    return (this.recalling ??= this.read());
  }

  /** Keeps only the latest items. No channel may be catching up, because that relies on what it has recalled. */
  release(): void {
    this.isWhole = false;
    this.recalling = undefined;
    for (const ledger of this.all) ledger.forgetOldest();
  }

  private async read(): Promise<void> {
    const byChannel = new Map<number, Recalled>();
    await this.storage.scan((line, position) => {
      if (!isLedgerRecord(line)) return;
      const { channel = 0, hash, kind = "earlier", seq, link, copy } = JSON.parse(line) as LedgerRecord;
      const { items, marks } = byChannel.get(channel) ?? {
        items: new Map<string, Item>(),
        marks: new Map<string, string>(),
      };
      byChannel.set(channel, { items, marks });

      items.set(hash, { hash, kind, seq, copyAt: items.get(hash)?.copyAt ?? (copy ? position : undefined) });
      if (link) marks.set(...(link.split(" ") as [string, string]));
    });

    this.isWhole = true;
    for (const [channel, recalled] of byChannel) this.all[channel]?.complete(recalled);
  }
}

export class Ledger {
  private items = new Map<string, Item>();
  /** The marks of the payloads by their places, while memory holds all items. */
  private marks = new Map<string, string>();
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

  /** The mark of the payload that this device has read or written for an author's counter. */
  async markOf(author: string, ctr: number): Promise<string | undefined> {
    await this.recall();
    return this.marks.get(placeOf(author, ctr));
  }

  /** Takes up all items of the journal. Those in memory are at least as new. */
  complete({ items, marks }: Recalled): void {
    const newer = this.items;
    this.marks = marks;
    this.items = items;
    for (const item of newer.values())
      items.set(item.hash, { ...item, copyAt: items.get(item.hash)?.copyAt ?? item.copyAt });
    for (const item of items.values()) this.track(item);
  }

  /** Notes that the relay has an item. A copy that is given once stays. */
  note(hash: string, kind: Kind, seq: number, bytes?: Bytes, link?: LinkMark): void {
    const known = this.items.get(hash);
    const copy = bytes && known?.copyAt === undefined ? base64url(bytes) : undefined;
    if (known?.kind === kind && known.seq === seq && !copy) return;
    if (link && this.ledgers.isWhole) this.marks.set(placeOf(link.author, link.ctr), link.mark);

    // A copy needs no escapes, and `JSON.stringify` would spend most of its time on looking for them.
    const record: LedgerRecord = { type: "ledger", hash, kind, seq };
    if (this.channel !== 0) record.channel = this.channel;
    if (link) record.link = `${placeOf(link.author, link.ctr)} ${link.mark}`;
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
  noteWithdrawn(hash: string, link: LinkMark | undefined): void {
    this.note(hash, "read", LOST, undefined, link);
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

  forgetOldest(): void {
    const recent = new Set(this.state.recent.map(({ hash }) => hash));
    for (const hash of [...this.items.keys()].slice(0, -ITEMS_MAX)) {
      if (!recent.has(hash) && !this.lost.has(hash)) this.items.delete(hash);
    }
    this.marks.clear();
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
}

function placeOf(author: string, ctr: number): string {
  return `${author.slice(0, AUTHOR_DIGITS)}/${ctr}`;
}
