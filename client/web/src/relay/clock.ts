// How far this device's clock is from the relay's.

/** Clocks that differ by more than this cause a warning. A signal that is older may have been replayed by the relay. */
export const CLOCK_SKEW_MS_MAX = 5 * 60 * 1000;

/** The wall clock has jumped if it has gained or lost this much on the monotonic one. */
const JUMP_MS_MIN = 10_000;

export class RelayClock {
  /** How far the relay's clock was ahead of this device's, when they were last compared. */
  skewMs = 0;
  private wallOffsetMs = wallOffsetMs();

  get isWrong(): boolean {
    return Math.abs(this.skewMs) > CLOCK_SKEW_MS_MAX;
  }

  /**
   * Whether the clocks must be compared again. The monotonic clock stands still while a laptop sleeps, so a sleep looks
   * like a wall clock that has been set forwards. Only the relay can tell the two apart.
   */
  get hasJumped(): boolean {
    return Math.abs(wallOffsetMs() - this.wallOffsetMs) >= JUMP_MS_MIN;
  }

  /** Measures the skew against the time that the relay has just sent. */
  compare(relayTime: number): void {
    this.skewMs = relayTime - Date.now();
    this.wallOffsetMs = wallOffsetMs();
  }
}

/** The wall clock's lead on the monotonic clock. It changes when the clock is set, or when the computer sleeps. */
function wallOffsetMs(): number {
  return Date.now() - performance.now();
}
