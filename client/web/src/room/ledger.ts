// What this device has seen in the relay's two logs, by content. The relay's numbers are only hints, because a relay
// that is restored from a backup forgets some of them and may use them again.
//
// The ledger also keeps copies, so that the device can put back what the relay has lost.

import { base64url, fromBase64url, type Bytes } from "../bytes.js";

/** Only the newest copies are held in memory, up to this many characters. A backup is rarely older than they are. */
const COPIES_LENGTH_MAX = 48 * 1024 * 1024;

/** The number of something that the relay had, and no longer has. */
const LOST = 0;

/** The number of every handshake message that the relay has. It replays them all, so their places do not matter. */
export const PRESENT = 1;

/** An envelope is `earlier` if it is from before this device joined, and `unread` while it cannot be decrypted. */
export type Kind = "handshake" | "earlier" | "unread" | "read";

/**
 * A line of the journal. A later one for the same hash updates it. Release 0.3.0 wrote only `type` and `hash`, and
 * would show a line of any other type in its history.
 */
export interface LedgerRecord {
  type: "earlier";
  hash: string;
  kind?: Kind;
  seq?: number;
  copy?: string;
}

interface Item {
  kind: Kind;
  /** Missing if release 0.3.0 has noted the item. */
  seq: number | undefined;
  copy: string | undefined;
}

/** An envelope, and the number that the relay had for it. */
export interface Place {
  hash: string;
  seq: number;
}

export class Ledger {
  /** Whether the copies of handshake messages have begun, which they do where this device joined. */
  copiesHandshakes = false;

  private readonly items = new Map<string, Item>();
  /** The hashes of the items that have a copy, in the order in which this device dealt with them. */
  private readonly copied = new Set<string>();
  private copiesLength = 0;
  private readonly lost = new Set<string>();

  /** `write` takes the records for the next save. */
  constructor(private readonly write: (record: LedgerRecord) => void) {}

  /** Whether the relay lacks something that this device can put back. */
  get hasLost(): boolean {
    return this.lost.size > 0;
  }

  kindOf(hash: string): Kind | undefined {
    return this.items.get(hash)?.kind;
  }

  /** Notes that the relay has an item. A copy that is given once stays. */
  note(hash: string, kind: Kind, seq: number, bytes?: Bytes): void {
    const item = this.items.get(hash);
    const copy = bytes && !item?.copy ? { copy: base64url(bytes) } : undefined;
    if (item?.kind === kind && item.seq === seq && !copy) return;

    const record = { type: "earlier", hash, kind, seq, ...copy } as const;
    this.replay(record);
    this.write(record);
  }

  noteLost(hash: string): void {
    const kind = this.kindOf(hash);
    if (kind) this.note(hash, kind, LOST);
  }

  /** Notes an own envelope that may or may not have reached the relay, and that must not be sent again. */
  noteWithdrawn(hash: string): void {
    this.note(hash, "read", LOST);
  }

  /** The envelopes that the relay had when this device last looked, by ascending number. */
  envelopes(): Place[] {
    const places: Place[] = [];
    for (const [hash, { kind, seq }] of this.items) {
      if (kind !== "handshake" && seq) places.push({ hash, seq });
    }
    return places.sort((a, b) => a.seq - b.seq);
  }

  /** The handshake messages that this device could put back. */
  handshakes(): string[] {
    return [...this.copied].filter((hash) => this.kindOf(hash) === "handshake");
  }

  /** What the relay lacks, in the order in which this device dealt with it. Each is looked up only when its turn comes. */
  *lostItems(): Generator<{ hash: string; kind: Kind; bytes: Bytes }> {
    for (const hash of this.copied) {
      const item = this.lost.has(hash) ? this.items.get(hash) : undefined;
      if (item?.copy) yield { hash, kind: item.kind, bytes: fromBase64url(item.copy) };
    }
  }

  replay({ hash, kind = "earlier", seq, copy }: LedgerRecord): void {
    const item = { kind, seq, copy: this.items.get(hash)?.copy ?? copy };
    this.items.set(hash, item);
    if (item.copy && seq === LOST) this.lost.add(hash);
    else this.lost.delete(hash);
    if (!item.copy || this.copied.has(hash)) return;

    this.copiesHandshakes ||= kind === "handshake";
    this.copied.add(hash);
    this.copiesLength += item.copy.length;
    this.dropOldestCopies();
  }

  private dropOldestCopies(): void {
    if (this.copiesLength <= COPIES_LENGTH_MAX) return;

    // Dropping a tenth at once keeps the replay of a long journal from walking the set for every record.
    for (const hash of this.copied) {
      const item = this.items.get(hash) as Item;
      this.copiesLength -= item.copy?.length ?? 0;
      item.copy = undefined;
      this.copied.delete(hash);
      this.lost.delete(hash);
      if (this.copiesLength <= 0.9 * COPIES_LENGTH_MAX) return;
    }
  }
}
