// Tells the application how far a file's upload or download has got.

import type { Wait, Waiter } from "./patience.js";

/** The state of a file's upload or download. */
export interface TransferProgress {
  /** How many of the file's bytes have been transferred. It falls if a part of an upload has to be repeated. */
  bytes: number;
  /** What the transfer waits for, unless it is running. It goes on by itself. */
  waitingFor: Wait | undefined;
}

export interface TransferOptions {
  /** Called whenever the transfer's state changes. The room's `problem` then does not report it as a slow call. */
  onProgress?: ((progress: TransferProgress) => unknown) | undefined;
  /** Cancels the transfer, whatever it is waiting for. The call then rejects with `aborted`. */
  signal?: AbortSignal | undefined;
}

/** The progress of one transfer. */
export class Meter implements Waiter {
  private progress: TransferProgress = { bytes: 0, waitingFor: undefined };

  constructor(
    private readonly size: number,
    private readonly options: TransferOptions,
  ) {}

  get signal(): AbortSignal | undefined {
    return this.options.signal;
  }

  get isWatched(): boolean {
    return this.options.onProgress !== undefined;
  }

  /** Notes how much of the ciphertext has been transferred, which is a little longer than the file. */
  readonly noteBytes = (bytes: number) => this.report({ bytes: Math.min(bytes, this.size), waitingFor: undefined });

  readonly noteWait = (waitingFor: Wait | undefined) => this.report({ ...this.progress, waitingFor });

  private report(progress: TransferProgress): void {
    if (progress.bytes === this.progress.bytes && progress.waitingFor === this.progress.waitingFor) return;
    this.progress = progress;
    // The listener's own errors must not be taken for a failure of the transfer.
    queueMicrotask(() => {
      if (!this.signal?.aborted) this.options.onProgress?.({ ...progress });
    });
  }
}
