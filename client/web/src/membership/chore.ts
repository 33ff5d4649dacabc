/**
 * A dirty flag with a delay: it marks work as pending until that has run after the latest request. It is not saved,
 * because every new connection requests the work again.
 */
export class Chore {
  private dueAt: number | undefined;
  private requests = 0;

  get isPending(): boolean {
    return this.dueAt !== undefined;
  }

  get isDue(): boolean {
    return this.dueAt !== undefined && this.dueAt <= performance.now();
  }

  /** Marks the work as pending. It is due after the delay, or sooner if an earlier request says so. */
  request(delayMs = 0): void {
    this.requests++;
    this.dueAt = Math.min(this.dueAt ?? Infinity, performance.now() + delayMs);
  }

  /** Like `request`, but an earlier request waits for the delay too. */
  postpone(delayMs: number): void {
    this.dueAt = undefined;
    this.request(delayMs);
  }

  /** Runs `work` and clears the flag, unless `work` fails or is requested again meanwhile. */
  async run(work: () => Promise<void>): Promise<void> {
    const requests = this.requests;
    await work();
    if (requests === this.requests) this.dueAt = undefined;
  }
}
