// Runs the changes of a device one at a time. Each is saved before the next begins, and before anything that depends on
// it is sent. Otherwise a device could forget in a crash that it has sent a message, and sign another with the same
// counter.
//
// Where a comment says that a function "runs inside a change", it may be called only from the work of `Turns.change`.

import type { Diagnose } from "../diagnostics.js";
import { RoomError } from "../error.js";
import type { Storage } from "./storage.js";

/** How long after a change the store is compacted. Until then, it may still hold the key of a message that was read. */
const COMPACTION_MS = 10 * 60 * 1000;

export class Turns {
  /** Why the device has stopped, once it has. */
  failure: RoomError | undefined;
  /** When the last change was saved, by `performance.now`. */
  changedAt = 0;
  /** Called after anything has changed. */
  onChange: () => void = () => undefined;

  private lastTurn: Promise<unknown> = Promise.resolve();
  private isReleased = false;
  private compaction: ReturnType<typeof setTimeout> | undefined;
  private readonly waiters = new Set<() => void>();

  constructor(
    private readonly storage: Storage,
    private readonly save: () => Promise<boolean>,
    private readonly diagnose: Diagnose,
  ) {
    storage.onFailure = (failure) => this.stop(failure);
  }

  /** Runs `work` alone and saves what it has changed. If `work` throws, it must leave the state consistent. */
  change<T>(work: () => T | Promise<T>): Promise<T> {
    return this.enqueueChange(work, () => this.notify());
  }

  /**
   * Like `change`, but calls `onChange` only if there was something to save. The API's calls use this, so that a listener
   * that asks for what is so already is not called again and again.
   */
  changeIfNeeded<T>(work: () => T | Promise<T>): Promise<T> {
    return this.enqueueChange(work, (hasSaved) => (hasSaved ? this.notify() : this.recheck()));
  }

  /**
   * Runs `work` between two changes, so that it sees only what is saved. This works on a stopped device too, such as a
   * removed one, until the store is released.
   */
  read<T>(work: () => Promise<T>): Promise<T> {
    return this.enqueue(() => (this.isReleased ? Promise.reject(closed()) : work()));
  }

  /** Waits for the changes that have been started so far. */
  async settled(): Promise<void> {
    await this.lastTurn;
  }

  /** Stops the device, and returns when it no longer uses its store. */
  release(): Promise<void> {
    this.stop(closed());
    return this.enqueue(() => {
      this.isReleased = true;
      clearTimeout(this.compaction);
      return this.compact();
    });
  }

  /**
   * Wakes the callers of `until` and calls `onChange`, after a change of the state or of something unsaved like
   * presence.
   */
  notify(): void {
    this.recheck();
    this.onChange();
  }

  /** Evaluates the conditions of all callers of `until` again. Some of them depend on the time. */
  recheck(): void {
    for (const waiter of [...this.waiters]) waiter();
  }

  /**
   * Waits until `condition` holds, and returns whether it did within the time and before `signal` was aborted. Fails if
   * the device stops first.
   */
  until(condition: () => boolean, timeoutMs?: number, signal?: AbortSignal): Promise<boolean> {
    return new Promise((resolve, reject) => {
      const timer = timeoutMs === undefined ? undefined : setTimeout(() => finish(false), timeoutMs);
      const finish = (outcome: boolean | RoomError) => {
        clearTimeout(timer);
        signal?.removeEventListener("abort", check);
        this.waiters.delete(check);
        if (outcome instanceof RoomError) reject(outcome);
        else resolve(outcome);
      };
      const check = () => {
        if (condition()) finish(true);
        else if (this.failure) finish(this.failure);
        else if (signal?.aborted) finish(false);
      };
      signal?.addEventListener("abort", check);
      this.waiters.add(check);
      check();
    });
  }

  /** Stops the device for good, so that all waits and later changes fail. The first reason stays. */
  stop(failure: RoomError): void {
    this.failure ??= failure;
    this.notify();
  }

  /** Queues a turn that runs `work`, saves, and tells `announce` whether anything was written. */
  private enqueueChange<T>(work: () => T | Promise<T>, announce: (hasSaved: boolean) => void): Promise<T> {
    return this.enqueue(async () => {
      if (this.failure) throw this.failure;
      const value = await work();
      const hasSaved = await this.save();

      this.changedAt = performance.now();
      this.planCompaction();
      announce(hasSaved);
      return value;
    });
  }

  /** Runs `work` after all that was queued before it has ended. */
  private enqueue<T>(work: () => Promise<T>): Promise<T> {
    const result = this.lastTurn.then(work);
    // The caller gets the failure. The next turn only needs to know that this one is over.
    this.lastTurn = Promise.allSettled([result]).then(() => undefined);
    return result;
  }

  /**
   * Schedules a compaction, unless one is scheduled. An idle room has no later save that would drop the deleted keys.
   */
  private planCompaction(): void {
    if (this.compaction || !this.storage.hasPatches) return;
    this.compaction = setTimeout(() => {
      this.compaction = undefined;
      void this.enqueue(async () => (this.isReleased ? undefined : this.compact()));
    }, COMPACTION_MS);
    // In Node, the timer must not keep the program alive.
    (this.compaction as { unref?: () => void }).unref?.();
  }

  /** Compacts the store. A failure is not thrown, because everything is saved already. */
  private compact(): Promise<void> {
    return this.storage.compact().catch((error: unknown) => this.diagnose("the store was not compacted", error));
  }
}

export function closed(): RoomError {
  return new RoomError("closed", "The room has been closed. Open it again to use it.");
}
