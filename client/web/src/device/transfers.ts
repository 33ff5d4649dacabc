// Ends the transfers of files that take too long, or that have stalled.
//
// A transfer's own silence proves nothing: `fetch` does not show an upload's progress, and a browser queues requests
// behind its six connections to a server. So each is judged together with the others that are under way.

import type { RoomError } from "../error.js";

/** How long a transfer may take if it has the network to itself. */
const TRANSFER_MS_MAX = 10 * 60 * 1000;

/** How long a download may wait while no transfer progresses. */
const QUIET_MS_MAX = 10 * 60 * 1000;

/** How often a transfer is judged. */
const TICK_MS = 60 * 1000;

interface Transfer {
  readonly isUpload: boolean;
  readonly controller: AbortController;
  /** Its share of the time that it has been under way. */
  chargedMs: number;
  /** Whether any transfer has progressed since this one was last judged. */
  hasSeenProgress: boolean;
  /** For how long it has seen no transfer progress. */
  quietMs: number;
}

export class Transfers {
  private readonly running = new Set<Transfer>();

  /** Runs `work` as a transfer. Its signal is aborted when its time is over, or by `abort`. */
  async run<T>({ isUpload }: { isUpload: boolean }, work: (signal: AbortSignal) => Promise<T>): Promise<T> {
    const controller = new AbortController();
    const transfer = { isUpload, controller, chargedMs: 0, hasSeenProgress: false, quietMs: 0 };
    const timer = setInterval(() => this.judge(transfer), TICK_MS);
    this.running.add(transfer);

    try {
      return await work(controller.signal);
    } finally {
      clearInterval(timer);
      this.running.delete(transfer);
    }
  }

  /** Notes that a response, or a part of its body, has arrived for one of the transfers. */
  noteProgress(): void {
    for (const transfer of this.running) transfer.hasSeenProgress = true;
  }

  /** Aborts all transfers that are under way, with `reason`. */
  abort(reason: RoomError): void {
    for (const { controller } of this.running) controller.abort(reason);
  }

  /** Counts one tick against a transfer, and aborts it if its time is over. */
  private judge(transfer: Transfer): void {
    transfer.quietMs = transfer.hasSeenProgress ? 0 : transfer.quietMs + TICK_MS;
    transfer.hasSeenProgress = false;
    const all = [...this.running];

    if (isStalled(transfer)) {
      // The download may be queued behind an upload that progresses unseen. It then waits until the uploads have ended.
      if (!all.some(({ isUpload }) => isUpload)) transfer.controller.abort();
      return;
    }

    // Transfers that run side by side share the network, so each is charged only its share of the time.
    transfer.chargedMs += TICK_MS / all.filter((one) => !isStalled(one)).length;
    if (transfer.chargedMs >= TRANSFER_MS_MAX) transfer.controller.abort();
  }
}

/** Whether a transfer is a download that has long seen no progress, and so takes no share of the network. */
function isStalled({ isUpload, quietMs }: Transfer): boolean {
  return !isUpload && quietMs >= QUIET_MS_MAX;
}
