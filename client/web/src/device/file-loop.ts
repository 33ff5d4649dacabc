// The loop that gets a file through, in either direction, and the function that decides what each failure leads to.

import { RoomError } from "../error.js";
import { describeSize } from "../size.js";
import { BadStatus, isPassing, lost, transferFailed } from "./file-requests.js";
import type { Patience, Wait, Waiter } from "./patience.js";
import { Stall } from "./transfers.js";

/**
 * What may cure a failure. One that is `passing` needs time, and a `stale` one a new address or offset. Nothing cures a
 * `lasting` one.
 */
type FailureKind = "passing" | "stale" | "lasting";

/** After how many failures of a kind a transfer gives up, if it has gained no bytes in between. */
const FAILURES_MAX = { passing: 5, stale: 3 };

/** The statuses with which the relay and buckets answer an expired address, or an offset that is out of date. */
const STALE_STATUSES = [400, 401, 403, 404, 409];

/** The pause after a first failure. It doubles with each further one. */
const FIRST_PAUSE_MS = 500;

/** The longest `Retry-After` that a transfer waits out. A longer one is left to the application. */
const RETRY_AFTER_MS_MAX = 5 * 60 * 1000;

/** An upload or a download, which keeps what it has achieved from one attempt to the next. */
export interface Direction {
  readonly isUpload: boolean;
  /** The size of the ciphertext. */
  readonly length: number;
  /** Waits until the relay answers, and tries once to move the rest of the file. */
  attempt(tally: Tally): Promise<void>;
  /** Finds out what the last attempt has gained, if the attempt could not see that itself. */
  recount?(tally: Tally): Promise<void>;
  /** Makes the next attempt ask for a new address, if it would not anyway. */
  forgetAddress?(): void;
}

interface Failure {
  kind: FailureKind;
  /** What the call rejects with, if this failure is its last. */
  error: RoomError;
}

/** Makes attempts until the file has arrived, or until further ones seem pointless. */
export async function transfer(direction: Direction, patience: Patience, waiter: Waiter): Promise<void> {
  const tally = new Tally();
  for (;;) {
    try {
      return await direction.attempt(tally);
    } catch (cause) {
      const { kind, error } = sortFailure(cause, direction);
      if (kind === "lasting") throw error;
      if (kind === "stale") direction.forgetAddress?.();

      tally.noteFailure(kind);
      if (tally.isHopeless) await direction.recount?.(tally);
      if (tally.isHopeless) throw error;

      // A request that has stalled has been pausing for far longer already.
      if (cause instanceof Stall) continue;
      const wait: Wait = error.retryAfterMs > 0 ? "rate-limit" : "connection";
      await patience.pause(Math.max(tally.pauseMs, error.retryAfterMs), wait, waiter);
    }
  }
}

/** Sorts whatever an attempt has thrown. */
function sortFailure(cause: unknown, { isUpload, length }: Direction): Failure {
  // The relay has refused a request or the login, or the call has been ended. `Patience` has waited out all else.
  if (cause instanceof RoomError) return { kind: "lasting", error: cause };
  // The connection has broken or stalled. `fetch` reports a redirect in the same way.
  if (!(cause instanceof BadStatus)) return { kind: "passing", error: transferFailed(cause) };

  const { status, retryAfterMs } = cause;
  if (isPassing(status)) {
    return { kind: retryAfterMs > RETRY_AFTER_MS_MAX ? "lasting" : "passing", error: transferFailed(cause) };
  }
  if (STALE_STATUSES.includes(status)) {
    return { kind: "stale", error: status === 404 && !isUpload ? lost() : transferFailed(cause) };
  }

  const message =
    status === 413
      ? `This file of ${describeSize(length)} is over the limit on request bodies of a proxy or a bucket (HTTP status 413). Send a smaller one, or ask the relay's operator to raise the limit.`
      : `A proxy or the server of the files has refused the transfer (HTTP status ${status}). Tell the relay's operator.`;
  return { kind: "lasting", error: new RoomError("refused", message, { cause }) };
}

/** Counts a transfer's failures since it last gained bytes. */
export class Tally {
  private failures = { passing: 0, stale: 0 };
  private latestOffset = 0;
  private highestOffset = 0;

  get isHopeless(): boolean {
    return this.failures.passing >= FAILURES_MAX.passing || this.failures.stale >= FAILURES_MAX.stale;
  }

  /** The pause before the next attempt. Its random part keeps transfers that have failed together apart. */
  get pauseMs(): number {
    const failures = this.failures.passing + this.failures.stale;
    return FIRST_PAUSE_MS * 2 ** Math.max(0, failures - 1) * (1 + Math.random() / 2);
  }

  noteFailure(kind: keyof typeof FAILURES_MAX): void {
    this.failures[kind]++;
  }

  /** Notes how many of the file's bytes the receiving side has. */
  noteOffset(offset: number): void {
    if (offset > this.highestOffset) {
      this.highestOffset = offset;
      this.failures = { passing: 0, stale: 0 };
    } else if (offset > this.latestOffset) {
      // A relay loses an upload's bytes when it restarts. An attempt that regains some is not counted. The one that has
      // lost them still is, so that the transfer ends if they are lost again and again.
      this.failures.passing = Math.max(0, this.failures.passing - 1);
    }
    this.latestOffset = offset;
  }
}
