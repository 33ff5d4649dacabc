// Chooses the transport of a device's next connection, from how its earlier ones have ended.
//
// Some firewalls let only the start of each UDP flow pass, so that WebTransport always opens and always stalls. One
// stall does not show that, since a sleep, an outage or a change of network causes one too. And a stall counts only if
// the next connection opens at once, because otherwise the whole network was gone. A slow proxy also opens late.
// So if WebSocket is late twice in a row, one more is opened, which is late only behind such a proxy.

import { Connection } from "./connection.js";
import type { ConnectOptions } from "./transport.js";

/** A connection that has worked for this long shows that WebTransport was not to blame for the stall before it. */
const TRIAL_MS = 60_000;

/**
 * The time for opening WebSocket after a repeated stall. It is short because WebSocket may be blocked, but twice the
 * time within which WebTransport has opened on this path.
 */
const WEBSOCKET_TIMEOUT_MS = 4000;

/** On a working network, a connection opens within this time and a few round trips. */
const PROMPT_MS = 1000;
const PROMPT_ROUND_TRIPS = 4;

export class Fallback {
  /** The connection that the device is using, or has used last. */
  private current: Connection | undefined;
  /** Until when a stall of the current connection counts as a repeated one, by `performance.now()`. */
  private trialEndsAt = 0;
  /** The latest WebSocket connection that was opened because of a repeated stall. */
  private substitute: Connection | undefined;
  /** The latest WebTransport connection that was taken in place of a substitute, because that had opened late. */
  private secondChance: Connection | undefined;
  /** When the first attempt began to replace the current connection, since that last heard the relay. */
  private dialingSince = -Infinity;
  /** Whether the latest connection has opened so late that the network must have been gone. */
  private wasOutage = false;

  /** Notes that the device goes on with this connection. */
  use(connection: Connection): void {
    const followsStall = this.current?.hasWebTransportStalled && !this.wasOutage;
    this.trialEndsAt = followsStall || connection === this.secondChance ? performance.now() + TRIAL_MS : 0;
    this.current = connection;
  }

  /** Opens a connection to follow the current one, which has ended or stalled. */
  async open(relay: string, options: ConnectOptions, timeoutMs: number | undefined): Promise<Connection> {
    const { current } = this;
    if (options.transport) return Connection.open(relay, options, timeoutMs);
    if (!current?.hasWebTransportStalled) return this.choose(relay, options, timeoutMs);

    if (performance.now() - this.dialingSince > current.quietMs) this.dialingSince = performance.now();
    const connection = await this.choose(relay, options, timeoutMs);
    const promptMs = Math.min(PROMPT_MS + PROMPT_ROUND_TRIPS * current.roundTripMs, WEBSOCKET_TIMEOUT_MS);
    this.wasOutage = performance.now() - this.dialingSince > promptMs;
    if (!this.wasOutage || connection.transport === "webtransport") return connection;

    const isSubstitute = connection === this.substitute;
    const suspectsProxy = isSubstitute && current === this.secondChance;
    if (suspectsProxy && !(await opensWebSocket(relay, promptMs))) return connection;

    // WebSocket may have opened only because it had its turn when the outage ended, so WebTransport gets another.
    try {
      const preferred = await Connection.open(relay, { ...options, transport: "webtransport" }, promptMs);
      connection.close();
      if (isSubstitute) this.secondChance = preferred;
      return preferred;
    } catch {
      return connection;
    }
  }

  /** Opens a connection on the transport that the earlier ones suggest. */
  private async choose(relay: string, options: ConnectOptions, timeoutMs: number | undefined): Promise<Connection> {
    const { current } = this;
    if (current?.hasWebTransportStalled && performance.now() < this.trialEndsAt) {
      // WebSocket gets one attempt. If that fails, the network is down or blocks it, and the usual order applies again.
      this.trialEndsAt = 0;
      this.substitute = await Connection.open(relay, { transport: "websocket" }, WEBSOCKET_TIMEOUT_MS);
      return this.substitute;
    }

    // Where WebTransport did not open, a stalled WebSocket is replaced without losing time on it. If the substitute
    // stalls, though, the network has changed or WebSocket is no better, and WebTransport gets another chance.
    const staysOnWebSocket = current?.transport === "websocket" && !current.failure && current !== this.substitute;
    return Connection.open(relay, staysOnWebSocket ? { transport: "websocket" } : options, timeoutMs);
  }
}

/** Whether a WebSocket to the relay opens within this time. It is closed again. */
async function opensWebSocket(relay: string, timeoutMs: number): Promise<boolean> {
  const connection = await Connection.open(relay, { transport: "websocket" }, timeoutMs).catch(() => undefined);
  connection?.close();
  return connection !== undefined;
}
