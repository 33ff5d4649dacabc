// A file on its way to or from the relay. It has a state of its own, and so outlives its row and its connection.

import { RoomError, type Room, type TransferProgress } from "../src/index.js";

export type State =
  | { name: "queued" }
  | { name: "waiting"; for: NonNullable<TransferProgress["waitingFor"]> }
  | { name: "running"; bytes: number; isCommitted?: true }
  | { name: "failed"; error: unknown }
  | { name: "ended" };

/** The errors after which another attempt is pointless, because of the file or because the room has stopped. */
const FINAL_CODES = ["invalid", "expired", "removed", "closed", "store-failed"];

/** Why a removed device can neither send nor fetch a file. */
export const NOT_IN_ROOM = "This device is no longer in the room.";

/** What an attempt reports to, and what stops it. */
interface Controls {
  onProgress: (progress: TransferProgress) => void;
  /** To be called when it is too late to cancel, as for an upload whose message is being posted. */
  onCommitted: () => void;
  signal: AbortSignal;
}

/** One attempt at a transfer. */
export type Work<Result> = (controls: Controls) => Promise<Result>;

/** Transfers that run one after the other. */
export class Queue {
  private last = Promise.resolve();

  /** Runs `work`, which must not fail, when all that was added before it has ended. */
  add(work: () => Promise<void>): void {
    this.last = this.last.then(work);
  }
}

export class Transfer<Result = unknown> {
  state: State = { name: "queued" };
  /** Resolves with the result once an attempt has succeeded, or with `undefined` if the transfer is cancelled. */
  readonly ended: Promise<Result | undefined>;

  private result: Result | undefined;
  private stopper = new AbortController();
  private readonly watchers = new Set<() => void>();

  /** Begins a transfer, as soon as it has its turn in `queue`. */
  constructor(
    private readonly room: Room,
    readonly file: { name: string; size: number },
    private readonly work: Work<Result>,
    private readonly queue = new Queue(),
  ) {
    this.ended = new Promise((resolve) =>
      this.watch(() => {
        if (this.state.name === "ended") resolve(this.result);
      }),
    );
    queue.add(() => this.attempt());
  }

  get mayRetry(): boolean {
    const { state } = this;
    return state.name === "failed" && !(state.error instanceof RoomError && FINAL_CODES.includes(state.error.code));
  }

  /** Whether it is on its way or waiting, and cancelling would still keep the file from arriving. */
  get mayCancel(): boolean {
    const { state } = this;
    return state.name === "running" ? !state.isCommitted : state.name === "queued" || state.name === "waiting";
  }

  /** Whether it has failed for a reason that passes by itself, such as the network. */
  get isWorthRetrying(): boolean {
    const { state } = this;
    return state.name === "failed" && state.error instanceof RoomError && state.error.retryable;
  }

  /** Calls `watcher` now, and after each change of the state. */
  watch(watcher: () => void): void {
    this.watchers.add(watcher);
    watcher();
  }

  /** Makes another attempt, if the last one has failed. */
  retry(): void {
    if (this.mayRetry) this.enqueue();
  }

  /** Ends the transfer without a result, whatever its state. */
  cancel(): void {
    this.stopper.abort();
    this.end(undefined);
  }

  /** Makes the transfer fail until `permit` is called, with `reason` as its message. An upload that has been posted still succeeds. */
  forbid(reason: string): void {
    if (this.stopper.signal.aborted) return;
    const error = new RoomError("invalid", reason);
    this.stopper.abort(error);

    // An attempt that is under way reports its own end.
    if (this.state.name === "queued" || this.state.name === "failed") this.enter({ name: "failed", error });
  }

  /** Makes another attempt, if `forbid` has made the transfer fail. */
  permit(): void {
    if (this.state.name !== "failed" || !this.stopper.signal.aborted) return;
    this.stopper = new AbortController();
    this.enqueue();
  }

  private enqueue(): void {
    this.enter({ name: "queued" });
    this.queue.add(() => this.attempt());
  }

  private async attempt(): Promise<void> {
    const { signal } = this.stopper;
    const seen = { hasBegun: false };
    const onProgress = ({ bytes, waitingFor }: TransferProgress) => {
      seen.hasBegun = true;
      this.enter(waitingFor ? { name: "waiting", for: waitingFor } : { name: "running", bytes });
    };
    const onCommitted = () => this.enter({ name: "running", bytes: this.file.size, isCommitted: true });

    // The library waits out an outage in the middle of a transfer, but only a short one before its start.
    const mustWait = () => this.room.status === "connecting" && !signal.aborted;
    if (mustWait()) this.enter({ name: "waiting", for: "connection" });
    while (mustWait()) await nextChange(this.room, signal);

    try {
      signal.throwIfAborted();
      this.enter({ name: "running", bytes: 0 });
      this.end(await this.work({ onProgress, onCommitted, signal }));
    } catch (error) {
      // Once a transfer has begun, the library makes the further attempts, and knows when to give up.
      const isUnreachable = error instanceof RoomError && error.code === "unreachable";
      if (isUnreachable && mustWait() && !seen.hasBegun) return this.attempt();
      this.enter({ name: "failed", error: signal.aborted ? signal.reason : error });
    }
  }

  private end(result: Result | undefined): void {
    this.result = result;
    this.enter({ name: "ended" });
    this.watchers.clear();
  }

  private enter(state: State): void {
    // The attempt of a cancelled transfer ends a moment after it.
    if (this.state.name === "ended") return;
    this.state = state;
    for (const watcher of this.watchers) watcher();
  }
}

/** Resolves with the room's next change, or when `signal` is aborted. */
function nextChange(room: Room, signal: AbortSignal): Promise<void> {
  return new Promise((resolve) => {
    const finish = () => {
      stopListening();
      signal.removeEventListener("abort", finish);
      resolve();
    };
    const stopListening = room.on("change", finish);
    signal.addEventListener("abort", finish);
  });
}
