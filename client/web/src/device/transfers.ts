// Ends the HTTP requests for files that have stalled. One that keeps progressing may take as long as it needs.

import { aborted, throwIfAborted } from "../abort.js";
import type { RoomError } from "../error.js";

/** How long a download may get no bytes. */
const DOWNLOAD_QUIET_MS_MAX = 2 * 60 * 1000;

/** How long a small upload may show no progress. The system's buffers hide some of that, and a browser's `fetch` all. */
const UPLOAD_QUIET_MS_MAX = 10 * 60 * 1000;

/** The slowest uplink that an upload with hidden progress is given time for, which is 64 kbit/s. */
const BYTES_PER_MS_MIN = 8;

/** A browser makes this many requests to a server at a time, and queues the others. */
const BROWSER_CONNECTIONS = 6;

/** How often a request is judged. */
const TICK_MS = 60 * 1000;

/** How long a request may show no progress after an outage, if the next one can go on where it has stopped. */
const OUTAGE_QUIET_MS_MAX = 10 * 1000;

/** The same for an upload that would have to start again. It allows for what the system's buffers hide. */
const OUTAGE_RESTART_QUIET_MS_MAX = 60 * 1000;

/** How often a request is checked against the limits after an outage. */
const OUTAGE_TICK_MS = 2000;

/** The failure of a request that has shown no progress for too long. */
export class Stall extends Error {
  constructor() {
    super("the request has stalled");
  }
}

/** What kind of request is made. */
export interface Kind {
  isUpload: boolean;
  /** The size of an upload that cannot report its progress. */
  hiddenBytes?: number;
  /** Whether another request could go on where this one stops. */
  canResume: boolean;
  /** Whether the connection to the relay has been replaced since the request began. Its own may then be dead too. */
  isAfterOutage: () => boolean;
}

/** What a request gets from `Transfers`. */
export interface Watch {
  /** Aborted when the request has stalled, when its call is aborted, or by `Transfers.abort`. */
  signal: AbortSignal;
  noteProgress: () => void;
}

interface Transfer extends Kind {
  readonly controller: AbortController;
  /** Whether it has progressed since it was last judged. */
  hasProgressed: boolean;
  /** For how long it has not progressed although it could have. */
  quietMs: number;
  /** For how long it has not progressed since an outage. */
  outageQuietMs: number;
}

export class Transfers {
  /** The requests that are under way, oldest first. */
  private readonly running = new Set<Transfer>();

  /** Runs `work`, which makes one request, and watches it. If the request is ended from here, it throws the reason. */
  async run<T>(kind: Kind, work: (watch: Watch) => Promise<T>, callSignal?: AbortSignal): Promise<T> {
    throwIfAborted(callSignal);
    const controller = new AbortController();
    const onAbort = () => controller.abort(callSignal && aborted(callSignal));
    callSignal?.addEventListener("abort", onAbort);

    const transfer = { ...kind, controller, hasProgressed: false, quietMs: 0, outageQuietMs: 0 };
    const timer = setInterval(() => this.judge(transfer), TICK_MS);
    const outageTimer = setInterval(() => this.judgeAfterOutage(transfer), OUTAGE_TICK_MS);
    const noteProgress = () => {
      transfer.hasProgressed = true;
      transfer.outageQuietMs = 0;
    };
    this.running.add(transfer);

    try {
      return await work({ signal: controller.signal, noteProgress });
    } catch (error) {
      throw controller.signal.aborted ? controller.signal.reason : error;
    } finally {
      callSignal?.removeEventListener("abort", onAbort);
      clearInterval(timer);
      clearInterval(outageTimer);
      this.running.delete(transfer);
    }
  }

  /** Aborts all requests that are under way, with `reason`. */
  abort(reason: RoomError): void {
    for (const { controller } of this.running) controller.abort(reason);
  }

  /** Counts one tick against a request, and aborts it if it has been quiet for too long. */
  private judge(transfer: Transfer): void {
    const all = [...this.running];
    const earlier = all.slice(0, all.indexOf(transfer));
    const mayBeQueued = earlier.length >= BROWSER_CONNECTIONS && earlier.some(mayBeProgressing);

    // Uploads that run side by side share the uplink, so each is charged only its share of the time.
    const sharers = transfer.isUpload ? all.filter(({ isUpload }) => isUpload).length : 1;
    if (transfer.hasProgressed || mayBeQueued) transfer.quietMs = 0;
    else transfer.quietMs += TICK_MS / sharers;
    transfer.hasProgressed = false;

    if (transfer.quietMs >= quietMsMaxOf(transfer)) transfer.controller.abort(new Stall());
  }

  /** Aborts a request that an outage seems to have killed without a word, as when a phone changes its network. */
  private judgeAfterOutage(transfer: Transfer): void {
    // Silence says nothing about an upload that hides its progress, so that is ended only if it costs nothing.
    if (!transfer.isAfterOutage() || (transfer.hiddenBytes && !transfer.canResume)) return;
    transfer.outageQuietMs += OUTAGE_TICK_MS;

    const alive = [...this.running].filter(({ controller }) => !controller.signal.aborted);
    const mayBeQueued = alive.indexOf(transfer) >= BROWSER_CONNECTIONS;
    const quietMsMax = transfer.canResume ? OUTAGE_QUIET_MS_MAX : OUTAGE_RESTART_QUIET_MS_MAX;
    if (transfer.outageQuietMs >= quietMsMax && !mayBeQueued) transfer.controller.abort(new Stall());
  }
}

function mayBeProgressing({ isUpload, quietMs }: Transfer): boolean {
  return isUpload || quietMs === 0;
}

function quietMsMaxOf({ isUpload, hiddenBytes = 0 }: Kind): number {
  return isUpload ? Math.max(UPLOAD_QUIET_MS_MAX, hiddenBytes / BYTES_PER_MS_MIN) : DOWNLOAD_QUIET_MS_MAX;
}
