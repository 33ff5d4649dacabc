// Makes the requests that a transfer has for the relay, so that it outlives a lost connection, a restart and a rate
// limit.

import { throwIfAborted, unlessAborted } from "../abort.js";
import { isRefusal, type RoomError } from "../error.js";
import type { Connection } from "../relay/connection.js";
import { RATE_LIMITED } from "../relay/frames.js";
import type { Turns } from "../store/turns.js";
import type { Session } from "./session.js";

/** The refusal of a relay that is stopping, or that hands the workspace to another node. */
const FAILOVER = "retry/failover";

/** The shortest pause after `FAILOVER`, in case the relay names none. */
const FAILOVER_PAUSE_MS_MIN = 1000;

/** What a transfer waits for: a connection, or the end of the pause that a server's limit on requests demands. */
export type Wait = "connection" | "rate-limit";

/** The transfer that waits. */
export interface Waiter {
  /** Ends the wait with the error `aborted`. */
  readonly signal: AbortSignal | undefined;
  /** Called when a wait begins, and with `undefined` when it is over. */
  noteWait(wait: Wait | undefined): void;
}

export class Patience {
  /** How many requests have succeeded. While that grows, the relay's limit is one that waiting overcomes. */
  private successes = 0;

  constructor(
    private readonly session: Session,
    private readonly turns: Turns,
  ) {}

  /**
   * Runs `request` on the current connection, and again if that is lost or the relay asks for a pause. So it must be
   * safe to repeat. An abort does not end a request that has begun.
   */
  async ask<T>(request: (connection: Connection) => Promise<T>, waiter: Waiter): Promise<T> {
    let successesAtRefusal: number | undefined;
    for (;;) {
      const connection = await this.connection(waiter);
      throwIfAborted(waiter.signal);
      try {
        const answer = await unlessAborted(request(connection), waiter.signal);
        this.successes++;
        return answer;
      } catch (error) {
        if (error === connection.failure && connection.failure?.code === "unreachable") continue;
        if (isRefusal(error, FAILOVER)) {
          await this.pause(Math.max((error as RoomError).retryAfterMs, FAILOVER_PAUSE_MS_MIN), "connection", waiter);
          continue;
        }

        // The limit on a day's downloads has the same code, and shows in that the pause helps no request.
        const pauseMs = isRefusal(error, RATE_LIMITED) ? (error as RoomError).retryAfterMs : 0;
        if (pauseMs === 0 || this.successes === successesAtRefusal) throw error;
        successesAtRefusal = this.successes;
        await this.pause(pauseMs, "rate-limit", waiter);
      }
    }
  }

  /** Lets the time pass. It fails for the same reasons as any other wait. */
  async pause(pauseMs: number, wait: Wait, waiter: Waiter): Promise<void> {
    waiter.noteWait(wait);
    await this.until(() => false, waiter, pauseMs);
  }

  /** Waits for a connection that answers, however long this device is offline. */
  private async connection(waiter: Waiter): Promise<Connection> {
    const { session } = this;
    const usable = () => (session.isStalled ? undefined : session.live);
    for (;;) {
      const connection = usable();
      waiter.noteWait(connection ? undefined : "connection");
      if (connection) return connection;
      await this.until(() => usable() !== undefined, waiter);
    }
  }

  /** Waits for a condition or for the time. Fails on an abort, if the device stops, or if the relay turns it away. */
  private async until(condition: () => boolean, { signal }: Waiter, timeoutMs?: number): Promise<void> {
    const { session } = this;
    await this.turns.until(() => condition() || session.lastingRefusal !== undefined, timeoutMs, signal);
    throwIfAborted(signal);
    if (session.lastingRefusal) throw session.lastingRefusal;
  }
}
