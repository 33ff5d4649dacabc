// Releases a room's store: when the room is closed, or at once when the store has failed, so that the application can
// open it again without closing the room first.

import type { Store } from "./store.js";
import type { Turns } from "./turns.js";

/** How long opening a room waits for a failed store to be released. One that takes longer probably hangs. */
const RELEASE_WAIT_MS = 10_000;

/** The releases of failed stores that are under way in this program. */
const releases = new Set<Promise<unknown>>();

/** Waits until the stores that have just failed are free. A store does not say which other it shares its lock with. */
export async function failedStoresReleased(): Promise<void> {
  await Promise.all(releases);
}

/** A room's hold on its open store. */
export class Lease {
  private closing: Promise<void> | undefined;
  private hasFailed = false;

  constructor(
    private readonly store: Store,
    private readonly turns: Turns,
  ) {}

  /** Closes the store once its last turn is over. It does so only once, since another room may have it afterwards. */
  release(): Promise<void> {
    this.closing ??= this.turns.settled().then(() => this.store.close());
    return this.closing;
  }

  /** Begins to release a store that has failed. If that fails too, `release` reports it. */
  abandon(): void {
    if (this.hasFailed) return;
    this.hasFailed = true;

    let timer: ReturnType<typeof setTimeout> | undefined;
    const timeout = new Promise((resolve) => (timer = setTimeout(resolve, RELEASE_WAIT_MS)));
    const released = Promise.race([Promise.allSettled([this.release()]), timeout]).then(() => {
      clearTimeout(timer);
      releases.delete(released);
    });
    releases.add(released);
  }
}
