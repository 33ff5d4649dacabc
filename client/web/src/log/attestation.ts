// Detects a relay that shows members different histories, by the rules of docs/protocol/rooms.md. The Rust crate has
// the same ones in `payload::attest`, and also those for agents, which rooms do not have.
//
// Time is divided into rounds. A device that has seen something new attests once in each round, by listing the latest
// payload that it has from each author who has written since. A device that has written itself lists all authors. The
// others compare that with their own view, and notice if it is missing.

import { equal } from "../bytes.js";
import type { Head } from "../format/payload.js";

export const ROUND_MS = 15 * 60 * 1000;

/** For how long other members may write without any of them attesting. */
const SILENCE_MS_MAX = 60 * 60 * 1000;

/** For how many rounds an attestation may differ from this device's view. */
const DISAGREEMENT_ROUNDS_MAX = 2;

/** The key under which a difference in the epoch is kept, beside the differences about authors. */
const EPOCH = "epoch";

/** What this device has seen itself. */
export interface View {
  epoch: number;
  /** The other members that are expected to attest. The relay has no say in this list. */
  attesters: string[];
  heads: Map<string, Head>;
}

/**
 * How an attester's view of one author differs from this device's. The attester is `ahead` if it has a payload that
 * this device lacks, and `behind` if it has not reached this device's counter, `ours`.
 */
type Difference = { is: "ahead"; head: Head } | { is: "behind"; ours: number };

/** A difference that has not been resolved yet. */
interface Pending {
  difference: Difference;
  /** The rounds in which the attester first and last showed the difference. */
  since: number;
  said: number;
}

/** The members that wrote, and those that attested, in one round. */
class Round {
  readonly wrote = new Set<string>();
  readonly attested = new Set<string>();
}

/**
 * Compares the attestations in one channel with this device's view, and names the members to warn of after each round.
 */
export class Monitor {
  private number = 0;
  private startedAt = Date.now();
  private current = new Round();
  private before = new Round();
  /** The unresolved differences, by attester and then by author. */
  private readonly pending = new Map<string, Map<string, Pending>>();
  /** When a peer last attested, or when monitoring started. */
  private heardAt = Date.now();
  /** When a member first wrote although nobody had attested for more than a round. */
  private unattestedAt: number | undefined;

  /**
   * Notes that a member who is expected to attest has written a message. If nobody has attested for over a round, this
   * starts the time after which `finishRound` warns of total silence.
   */
  wrote(author: string, at: number): void {
    this.current.wrote.add(author);
    if (at - this.heardAt > ROUND_MS) this.unattestedAt ??= at;
  }

  /** Records that a member has attested in this round, which also ends any total silence. */
  heard(attester: string, now: number): void {
    this.heardAt = now;
    this.unattestedAt = undefined;
    this.current.attested.add(attester);
  }

  /**
   * Compares an attestation, written in `epoch`, with this device's view, and keeps the differences. They cause no
   * warning yet, since a payload may be on its way. `heads` has only the authors that this device can check.
   */
  attested(attester: string, epoch: number, heads: Map<string, Head>, view: View, now: number): void {
    this.heard(attester, now);
    const before = this.pending.get(attester);
    const after = new Map<string, Pending>();
    // A difference of the same kind that is still unresolved keeps the round in which it began. Any other starts now.
    const compare = (subject: string, ctr: number, difference: Difference | undefined) => {
      if (!difference) return;
      const old = before?.get(subject);
      const goesOn = old?.difference.is === difference.is && !isResolved(old.difference, ctr, view.heads.get(subject));
      after.set(
        subject,
        goesOn ? { ...old, said: this.number } : { difference, since: this.number, said: this.number },
      );
    };

    // An attester that stays in an earlier epoch has not been shown a commit, which may be a removal.
    compare(EPOCH, epoch, epoch < view.epoch ? { is: "behind", ours: view.epoch } : undefined);
    for (const [author, head] of heads) compare(author, head.ctr, differenceOf(head, view.heads.get(author)));

    // An attestation need not list every author. An earlier difference about one that it leaves out stays open, until
    // it is resolved or has led to a warning.
    for (const [author, old] of before ?? []) {
      const ours = view.heads.get(author);
      if (heads.has(author) || !ours) continue;

      const { difference, since, said } = old;
      const isOpen =
        difference.is === "behind"
          ? said - since < DISAGREEMENT_ROUNDS_MAX || said === this.number
          : differenceOf(difference.head, ours)?.is === "ahead" && this.number - since <= DISAGREEMENT_ROUNDS_MAX;
      if (isOpen) after.set(author, old);
    }
    this.pending.set(attester, after);
  }

  /** Whether it is time to call `finishRound`. */
  isRoundOver(now: number): boolean {
    // A clock that has been set back must not make a round last for hours.
    return Math.abs(now - this.startedAt) >= ROUND_MS;
  }

  /** Starts the next round, and returns the members to warn of. An empty key means that nobody attests at all. */
  finishRound(view: View, now: number): string[] {
    const suspects = view.attesters.filter((member) => this.disagrees(member, view) || this.isSilent(member));

    // The member that was seen writing gets a whole round in which to attest. If this device has slept or its clock has
    // jumped, that round begins again, because the attestation may still be on its way.
    const rounds = Math.floor((now - this.startedAt) / ROUND_MS);
    if (rounds > 1 && this.unattestedAt !== undefined) this.unattestedAt = now;
    const isTotalSilence = now - this.heardAt >= SILENCE_MS_MAX && now - (this.unattestedAt ?? now) >= ROUND_MS;
    if (isTotalSilence) suspects.push("");

    // `isSilent` needs two rounds in a row, so the finished round is forgotten if this device has slept through others.
    this.before = rounds === 1 ? this.current : new Round();
    this.current = new Round();
    this.startedAt += rounds * ROUND_MS;
    this.number++;
    return suspects;
  }

  /** Whether an attester's view has differed from this device's for too many rounds. */
  private disagrees(attester: string, view: View): boolean {
    return [...(this.pending.get(attester) ?? [])].some(([author, { difference, since, said }]) => {
      // A device that is behind may just have gone offline, so only its own later attestations count against it.
      if (difference.is === "behind") return said - since >= DISAGREEMENT_ROUNDS_MAX;
      const isStillAhead = differenceOf(difference.head, view.heads.get(author))?.is === "ahead";
      return isStillAhead && this.number - since >= DISAGREEMENT_ROUNDS_MAX;
    });
  }

  /** Whether a member has written in both of the last two rounds, and attested in neither. */
  private isSilent(member: string): boolean {
    return [this.before, this.current].every((round) => round.wrote.has(member) && !round.attested.has(member));
  }
}

/** Compares two views of an author's last payload. The same counter with another hash counts as `ahead`. */
function differenceOf(theirs: Head, ours: Head | undefined): Difference | undefined {
  if (ours && theirs.ctr < ours.ctr) return { is: "behind", ours: ours.ctr };
  const isSame = ours?.ctr === theirs.ctr && equal(ours.hash, theirs.hash);
  return isSame ? undefined : { is: "ahead", head: theirs };
}

/**
 * Whether an earlier difference is over, now that the attester has reached `ctr`. A new one may have taken its place.
 */
function isResolved(difference: Difference, ctr: number, ours: Head | undefined): boolean {
  if (difference.is === "behind") return ctr >= difference.ours;
  return differenceOf(difference.head, ours)?.is !== "ahead";
}
