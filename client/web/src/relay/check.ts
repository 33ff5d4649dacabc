// Finds out, without dropping a frame, whether late answers are due to a queue of the sender's own bytes.
//
// A check holds the frames back for a moment, the pause, and then sends them all at once. One ping goes before the
// pause, one at its end, and one behind the burst. Only behind the sender's own queue is the second faster than both
// others. This file follows media/src/unconfirmed/check.rs, which gives the reason for each constant.

const LATE_MS = 250;
const TOGETHER_MS = 20;
const PAUSE_MS = 80;
const PAUSE_MS_MAX = 2 * PAUSE_MS;
const BURST_MS = 10;
const FALL_MS_MIN = PAUSE_MS - 25;
const RISE_MS_MIN = 40;
const RISE_MS_MAX = 500;
const OVERLAP_MS = 1500;
const RECHECK_MS = 1000;
const CLEAR_CHECKS_MAX = 3;
const SUSPECTED_MS = 5000;
const DOUBTED_MS = 5000;
const REMEMBERED_MS = 15_000;
const RUNAWAY_MS = 500;
const RISES_MIN = 4;
const SPAN_MS = 1000;
const FLOOR_RISES_MIN = 2;
const CREEPING_MS = 1500;
const HOPELESS_MS = 3500;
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

  /** Starts a check if the latest answer was late, and the next, which has been awaited for `awaitedMs`, is late too. */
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

  /** Notes that the path is known to be too narrow. */
  noteNarrow(now: number): void {
    this.suspectedUntil = now + REMEMBERED_MS;
  }

  /** Ends the pause when its time has come. */
  advance(now: number): void {
    if (this.step === "pausing" && now > this.stepSince + PAUSE_MS_MAX) {
      this.stop();
    } else if (this.step === "ending" && now > this.stepSince) {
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
