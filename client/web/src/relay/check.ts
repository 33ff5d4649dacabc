// Finds out, without dropping a frame, whether late answers are due to a queue of the sender's own bytes.
//
// A check holds the frames back for a moment, the pause, and then sends them all at once. One ping goes before the
// pause, one at its end, and one behind the burst. If the sender's own bytes are queuing, the pause shortens the queue
// and the burst refills it, so the second ping is the fastest. A delay with another cause does not respond like that.
// This file follows media/src/unconfirmed/check.rs, which says more about the choice of each constant.

/** An answer is late if it takes this much longer than the path's round trip. */
const LATE_MS = 250;
/** No check starts this soon after an answer, because more may be arriving in the same bunch. */
const TOGETHER_MS = 20;
/** How long the pause lasts, and after how long it is given up if the second ping has not been sent. */
const PAUSE_MS = 80;
const PAUSE_MS_MAX = 2 * PAUSE_MS;
/** The time for the burst to leave, before the third ping. */
const BURST_MS = 10;
/** Behind an own queue, the second ping is faster than the first by the pause, less a margin for a delayed answer. */
const FALL_MS_MIN = PAUSE_MS - 25;
/** The third ping is then slower than the second by this much. A larger rise is more likely a lost packet. */
const RISE_MS_MIN = 40;
const RISE_MS_MAX = 500;
/** Behind a long queue, the next check starts after this time, without waiting for the last one's result. */
const OVERLAP_MS = 1500;
/** The wait after a check that finds no own queue, and how many such checks in a row mean a longer path. */
const RECHECK_MS = 1000;
const CLEAR_CHECKS_MAX = 3;
/** Jitter can imitate an own queue, so a second check must confirm the first within this time. */
const SUSPECTED_MS = 5000;
/** For this long after a check has found no own queue, a second check is needed even if the delay is growing. */
const DOUBTED_MS = 5000;
/** One check is enough for this long after the path was last known to be too narrow. */
const REMEMBERED_MS = 15_000;
/** One check is also enough if the delay is this far above the round trip, and has risen `RISES_MIN` times in a row. */
const RUNAWAY_MS = 500;
const RISES_MIN = 4;
/** The length of a span in `Floors`. The delay *creeps* if `FLOOR_RISES_MIN` floors in a row have risen. */
const SPAN_MS = 1000;
const FLOOR_RISES_MIN = 2;
/** Above this total delay, a check that finds the sender's own queue needs no second one to confirm it. */
const CREEPING_MS = 1500;
/** A delay that grows beyond this needs no check, since hardly any path has such a queue on the way back. */
const HOPELESS_MS = 3500;
/**
 * A rise is *steep* if the gap between two answers exceeds this percentage of the gap between their pings, which a
 * download does not cause. Several in a row need no check, once the delay is `STEEP_DELAY_MS` above the round trip.
 */
const STEEP_PERCENT = 300;
const STEEP_RISES_MIN = 3;
const STEEP_DELAY_MS = 2000;

/** Which of a check's three pings a ping is. */
export type Mark = "before-pause" | "after-pause" | "after-burst";

/** What the checks have found out about a delay. */
export type Finding = "own-queue" | "longer-path";

/** Tracks the *floor* of the delay, which is that of the fastest ping in each span of time. Jitter hardly raises it. */
class Floors {
  private span = 0;
  private currentMs = 0;
  private lastMs = 0;
  /** How many spans in a row have had a higher floor than the one before. */
  private rises = 0;

  /** Records a ping's delay. The first ping of a new span ends the previous span. */
  add(pingedAt: number, takenMs: number): void {
    const span = Math.floor(pingedAt / SPAN_MS);
    if (span === this.span) {
      this.currentMs = Math.min(this.currentMs, takenMs);
      return;
    }

    this.rises = this.currentMs > this.lastMs ? this.rises + 1 : 0;
    this.span = span;
    this.lastMs = this.currentMs;
    this.currentMs = takenMs;
  }

  /** Whether the delay has been growing for seconds, and is still above `delayMs`. */
  creepBeyond(delayMs: number): boolean {
    return this.rises >= FLOOR_RISES_MIN && Math.min(this.lastMs, this.currentMs) > delayMs;
  }
}

export class Checks {
  /**
   * How far the running check has come: its first ping is due (`starting`), has been sent (`pausing`), its second has
   * been sent (`ending`), or the held frames may leave ahead of the third (`bursting`).
   */
  private step: "idle" | "starting" | "pausing" | "ending" | "bursting" = "idle";
  private stepSince = 0;
  /** No check starts before this time. */
  private nextAt = 0;
  /** How long the latest answer took, and when it came. */
  private delayMs = 0;
  private answeredAt = 0;
  /** How many answers in a row have each taken longer than the one before. A check's second ping is left out. */
  private rises = 0;
  /** How many answers in a row have come several times further apart than their pings. */
  private steepRises = 0;
  private readonly floors = new Floors();
  private beforePauseMs = 0;
  private afterPauseMs = 0;
  /** How many checks in a row have found no queue of the sender's own. */
  private clearChecks = 0;
  /** Until this time, one check that finds such a queue is enough. */
  private suspectedUntil = 0;
  /** Until this time, a recent check speaks against such a queue. */
  private doubtedUntil = 0;

  get isPausing(): boolean {
    return this.step === "pausing" || this.step === "ending";
  }

  /** Whether a check still has pings to send. */
  get isRunning(): boolean {
    return this.step !== "idle";
  }

  /**
   * Starts a check if the latest answer was late, and the next, which has been awaited for `awaitedMs`, is late too.
   */
  startIfLate(awaitedMs: number, roundTripMs: number, now: number): void {
    const staysLate = Math.min(this.delayMs, awaitedMs) > roundTripMs + LATE_MS;
    if (staysLate && !this.isRunning && now >= Math.max(this.nextAt, this.answeredAt + TOGETHER_MS)) {
      this.step = "starting";
      this.nextAt = now + OVERLAP_MS;
    }
  }

  stop(): void {
    this.step = "idle";
  }

  /** Notes that the path is known to be too narrow, so that for a while a single check is believed. */
  noteNarrow(now: number): void {
    this.suspectedUntil = now + REMEMBERED_MS;
  }

  /** Ends the pause when its time has come, either by giving the check up or by starting the burst. */
  advance(now: number): void {
    if (this.step === "pausing" && now > this.stepSince + PAUSE_MS_MAX) {
      // The second ping was not sent in time, as when the speaker has stopped. The check has no result.
      this.stop();
    } else if (this.step === "ending" && now > this.stepSince) {
      // The burst waits for a later millisecond than the second ping, which it would delay if they shared a packet.
      this.step = "bursting";
      this.stepSince = now;
    }
  }

  /** Whether the running check's next ping is due. */
  wantsPing(now: number): boolean {
    if (this.step === "pausing") return now >= this.stepSince + PAUSE_MS;
    if (this.step === "bursting") return now >= this.stepSince + BURST_MS;
    return this.step === "starting";
  }

  /** Records that a ping is being sent, and returns its part in a check if it has one. */
  pinged(now: number): Mark | undefined {
    switch (this.step) {
      case "starting":
        this.step = "pausing";
        this.stepSince = now;
        return "before-pause";
      case "pausing":
        this.step = "ending";
        this.stepSince = now;
        return "after-pause";
      case "bursting":
        this.step = "idle";
        return "after-burst";
      default:
        return undefined;
    }
  }

  /**
   * Records how long a ping's answer took. Returns a finding if it decides a check, or if the delay is growing too fast
   * or too far to wait for one.
   */
  answered(mark: Mark | undefined, takenMs: number, roundTripMs: number, now: number): Finding | undefined {
    // The pause is meant to make the second ping faster, so that ping must not end a run of rises.
    if (mark !== "after-pause") this.countRise(takenMs, now);
    this.delayMs = takenMs;
    this.answeredAt = now;
    this.floors.add(now - takenMs, takenMs);

    const isHopeless = this.growsBeyond(Math.max(HOPELESS_MS, roundTripMs + RUNAWAY_MS));
    const isSteep = this.steepRises >= STEEP_RISES_MIN && takenMs > roundTripMs + STEEP_DELAY_MS;
    if (isHopeless || isSteep) return "own-queue";

    if (mark === "before-pause") this.beforePauseMs = takenMs;
    if (mark === "after-pause") this.afterPauseMs = takenMs;
    return mark === "after-burst" ? this.conclude(roundTripMs, now) : undefined;
  }

  /** Whether the delay keeps growing, from answer to answer or from floor to floor, and is above `delayMs`. */
  private growsBeyond(delayMs: number): boolean {
    return (this.rises >= RISES_MIN && this.delayMs > delayMs) || this.floors.creepBeyond(delayMs);
  }

  /** Updates the counts of rises and of steep rises, by comparing an answer with the one before. */
  private countRise(takenMs: number, now: number): void {
    const answerGapMs = now - this.answeredAt;
    const pingGapMs = answerGapMs + this.delayMs - takenMs;
    this.rises = takenMs > this.delayMs ? this.rises + 1 : 0;
    this.steepRises = answerGapMs * 100 > pingGapMs * STEEP_PERCENT ? this.steepRises + 1 : 0;
  }

  /**
   * Judges a check whose last answer has come. A delay that fell with the pause and rose with the burst points to the
   * sender's own queue, but needs a second such check or a growing delay to be believed. Several checks without that
   * pattern mean a longer path.
   */
  private conclude(roundTripMs: number, now: number): Finding | undefined {
    const fallMs = this.beforePauseMs - this.afterPauseMs;
    const riseMs = this.delayMs - this.afterPauseMs;
    if (fallMs < FALL_MS_MIN || riseMs < RISE_MS_MIN || riseMs >= RISE_MS_MAX) {
      this.clearChecks = (this.clearChecks + 1) % CLEAR_CHECKS_MAX;
      this.nextAt = now + RECHECK_MS;
      this.doubtedUntil = now + DOUBTED_MS;
      return this.clearChecks === 0 ? "longer-path" : undefined;
    }

    const isRunaway = this.rises >= RISES_MIN && this.delayMs > roundTripMs + RUNAWAY_MS;
    const isGrowing = isRunaway || this.floors.creepBeyond(CREEPING_MS);
    const isCertain = (isGrowing && now >= this.doubtedUntil) || now < this.suspectedUntil;
    this.suspectedUntil = now + SUSPECTED_MS;
    this.clearChecks = 0;
    this.nextAt = now;
    return isCertain ? "own-queue" : undefined;
  }
}
