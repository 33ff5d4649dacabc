// Author chains. Each payload has its author's next counter and names the envelope before it, both under a signature,
// so a relay cannot withhold one without leaving a gap.
//
// A *reset* is a payload by which an author withdraws its latest ones, for example to encrypt them for a new epoch. It
// skips their counters, and names the last envelope that still counts.

import { equal, type Bytes } from "../bytes.js";
import type { Head, Position } from "../format/payload.js";
import { limits } from "../limits.js";

/** What this device has received of one author's chain. A *link* of it is one payload. */
export interface Chain {
  /**
   * Where the author's next payload belongs. `beforeLast` is the hash of the last envelope but one, which the next
   * payload names instead if it is a reset that withdraws the last.
   */
  next: Position & { beforeLast?: Bytes };
  /** The relay's number of the envelope with the last link. */
  seq: number;
  holes: Hole[];
  /** How many more of the author's messages to check for duplicates, since it sends withdrawn ones again. */
  repeatsMax?: number;
}

/** Where in the relay's log to look for missing payloads. */
export interface Search {
  /** The missing payloads come after this number in the relay's log, and are from `epoch` at the latest. */
  afterSeq: number;
  epoch: number;
  /** Set once the log has been read again for them. One search is enough, since the relay pushes what it gets later. */
  isFinal?: boolean;
  /** The id of the history's entry that shows the gap. */
  entryId: number;
}

/** Payloads that are missing after the end of a chain, and that members say exist. */
export interface Tail extends Search {
  /** The highest counter that each of those members has claimed for the author. */
  claims: Record<string, number>;
  /** The hash, in hex, of the missing envelope that was attested most recently. The next payload may follow it. */
  hash?: string;
}

/** A *hole* is a range of counters that are missing within a chain: a later payload has arrived without them. */
export interface Hole extends Search {
  first: number;
  last: number;
  /** The counters that have arrived since. */
  filled: number[];
  /** Set if the range may begin before this device joined, so that only its end is known to be missing. */
  isOpen: boolean;
}

/** A received payload's place in its author's chain, and its envelope's hash, number and epoch. */
export interface Link extends Position {
  hash: Bytes;
  seq: number;
  epoch: number;
  /** Whether `previous` is an envelope from before this device joined. */
  followsEarlier: boolean;
  /** The counter after that of `previous`. It is below `ctr` if the link is a reset, which withdraws those between. */
  follows: number;
}

/**
 * How a link fits into its chain.
 *
 * - `next`: it continues the chain.
 * - `detached`: it has the next counter, but names another envelope before it than this device has read.
 * - `after-gap`: it skips counters, and so opens a hole.
 * - `late`: it belongs into a hole.
 */
export type Verdict = { is: "next" | "detached" } | { is: "after-gap" | "late"; hole: Hole };

/** The chain of an author who has not written yet. */
export function emptyChain(seq: number): Chain {
  return { next: { ctr: 0, previous: new Uint8Array(32) }, seq, holes: [] };
}

/** Whether the payload with this counter has yet to arrive: it is beyond the chain's end, or in a hole. */
export function lacks(chain: Chain | undefined, ctr: number): boolean {
  return !chain || ctr >= chain.next.ctr || holeFor(chain, ctr) !== undefined;
}

/** Adds a link that its author's chain `lacks`, and returns how it fits. A hole that it opens gets `entryId`. */
export function observe(chains: Record<string, Chain>, author: string, link: Link, entryId: number): Verdict {
  // This device cannot read what an author wrote before it joined. If the first link that it sees follows such an
  // envelope, the chain starts there, and the lower counters do not count as missing.
  const isFirstSeen = !chains[author];
  const chain = (chains[author] ??= emptyChain(0));
  if (isFirstSeen && link.followsEarlier) chain.next = { ctr: link.follows, previous: link.previous };

  const known = holeFor(chain, link.ctr);
  if (known) return fill(chain, known, link);

  const { next, seq } = chain;
  chain.next = Object.freeze({ ctr: link.ctr + 1, previous: link.hash, beforeLast: link.previous });
  chain.seq = link.seq;
  // A reset that goes back to the chain's end, or further, withdraws all counters that it skips, so none is missing.
  if (link.follows < link.ctr && link.follows <= next.ctr) return { is: "next" };
  if (link.ctr === next.ctr) return { is: equal(link.previous, next.previous) ? "next" : "detached" };

  const hole: Hole = {
    first: next.ctr,
    last: link.follows - 1,
    filled: [],
    isOpen: isFirstSeen,
    afterSeq: seq,
    epoch: link.epoch,
    entryId,
  };
  // At the limit, the oldest hole is forgotten.
  chain.holes = [...chain.holes.slice(1 - limits.holesPerChain), hole];
  return { is: "after-gap", hole };
}

/** Finds the hole in which this counter is still missing. */
function holeFor({ holes }: Chain, ctr: number): Hole | undefined {
  return holes.find(({ first, last, filled }) => first <= ctr && ctr <= last && !filled.includes(ctr));
}

/** Records a late link in its hole, and removes the hole once nothing is missing in it. */
function fill(chain: Chain, hole: Hole, link: Link): Verdict {
  hole.filled.push(link.ctr);

  // The counters before the link are no longer awaited if it is a reset that withdraws them, or if they turn out to be
  // from before this device joined.
  const isAtStart = link.follows <= hole.first || (hole.isOpen && link.followsEarlier);
  if (isAtStart && (link.follows < link.ctr || hole.isOpen)) {
    hole.first = link.ctr;
    hole.filled = hole.filled.filter((ctr) => ctr >= link.ctr);
    hole.isOpen = false;
  }

  if (missingIn(hole) === 0) chain.holes = chain.holes.filter((other) => other !== hole);
  return { is: "late", hole };
}

/**
 * How many payloads of a hole are known to be missing. If the hole may begin before this device joined (`isOpen`), only
 * its last payload counts, because the others may never have been meant for this device.
 */
export function missingIn(hole: Hole): number {
  return hole.isOpen ? 1 : hole.last - hole.first + 1 - hole.filled.length;
}

/**
 * How many payloads of a tail are still missing. If nothing from the author has arrived, only the last counts, because
 * the others may be from before this device joined.
 */
export function missingAfter(chain: Chain | undefined, { claims }: Tail): number {
  const last = Math.max(-1, ...Object.values(claims));
  // No claim is left once all members that made one have been removed.
  if (last < 0) return 0;
  return chain ? Math.max(0, last + 1 - chain.next.ctr) : 1;
}

/** The last link before a position, if there is one. */
export function headOf({ ctr, previous }: Position): Head | undefined {
  return ctr === 0 ? undefined : { ctr: ctr - 1, hash: previous };
}
