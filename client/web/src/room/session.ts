// Keeps a device connected, and runs its duties on each connection until that is lost.

import { asRoomError, isRefusal, RoomError } from "../error.js";
import { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag, type Frame } from "../relay/frames.js";
import type { ConnectOptions } from "../relay/transport.js";
import { Calls } from "./call.js";
import type { Device } from "./device.js";
import * as membership from "./membership.js";
import { Outbox } from "./outbox.js";
import { Presence } from "./presence.js";
import { Subscription } from "./subscription.js";

const RETRY_MS_MIN = 200;
const RETRY_MS_MAX = 5000;

/** A refusal that is not about timing, such as a full quota, lasts until an operator acts. */
const RETRY_REFUSED_MS = 30_000;

const TICK_MS = 200;

/** More signals and frames than this are not decrypted at once. The rest is dropped, as the relay may do too. */
const SIGNALS_IN_PROGRESS_MAX = 256;

export class Session {
  readonly outbox: Outbox;
  readonly presence: Presence;
  readonly calls: Calls;
  /** The latest failure of the connection or of each duty, until it succeeds again. */
  private readonly problems = new Map<string, RoomError>();
  private current: { connection: Connection; subscription: Subscription } | undefined;
  private signalsInProgress = 0;
  private lastSignal: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly device: Device,
    public options: ConnectOptions,
  ) {
    this.outbox = new Outbox(device);
    this.presence = new Presence(device);
    this.calls = new Calls(device, () => this.live);
  }

  /** The connection, if the device is up to date on it. */
  get live(): Connection | undefined {
    const { connection, subscription } = this.current ?? {};
    return subscription?.isLive && !connection?.failure ? connection : undefined;
  }

  get problem(): RoomError | undefined {
    return this.problems.get("connection") ?? [...this.problems.values()][0];
  }

  /** Ends the current connection. Unless the device has stopped, the next one follows. */
  disconnect(): void {
    this.current?.connection.close();
  }

  /** Connects again and again, until the device stops. */
  async run(): Promise<void> {
    const { device } = this;
    for (let failures = 0; !device.failure; failures++) {
      const startedAt = Date.now();
      const failure = await this.serve().catch(asRoomError);
      if (Date.now() - startedAt > RETRY_MS_MAX) failures = 0;

      // This is only the relay's word, so it is not saved, and opening the room again makes another attempt.
      if (isRefusal(failure, NOT_ADMITTED)) device.stop(removed());
      this.report("connection", failure);
      await device.until(() => false, pauseAfter(failure, failures)).catch(() => undefined);
    }
  }

  /** Serves one connection, and returns why it has ended. */
  private async serve(): Promise<RoomError> {
    const { device } = this;
    const connection = await Connection.open(device.state.relay, this.options);
    const subscription = new Subscription(device, connection);
    this.current = { connection, subscription };
    connection.onEvent = (frame) => this.receive(frame, subscription);
    connection.onClose = () => device.notify();
    const ticker = setInterval(() => this.tick(), TICK_MS);

    try {
      if (device.failure) throw device.failure;
      await connection.authenticate(device.identity, device.state.group);
      this.problems.clear();
      await this.runDuties(connection, subscription);
    } catch (error) {
      connection.close(asRoomError(error));
    } finally {
      clearInterval(ticker);
    }
    return asRoomError(connection.failure);
  }

  private async runDuties(connection: Connection, subscription: Subscription): Promise<void> {
    const { device, outbox } = this;
    let hasAsked = false;
    const ask = async () => {
      await membership.askToJoin(device, connection);
      hasAsked = true;
    };

    // Each duty has its own loop, so that one that is refused does not hold up the others.
    const whenLive = (
      name: string,
      isDue: () => boolean,
      work: (device: Device, connection: Connection) => Promise<void>,
    ) =>
      this.repeat(
        name,
        connection,
        () => subscription.isLive && isDue(),
        () => work(device, connection),
      );
    await Promise.all([
      this.repeat(
        "reading",
        connection,
        () => !subscription.isLive,
        () => subscription.catchUp(),
      ),
      whenLive("joining", () => !hasAsked, ask),
      whenLive(
        "sending",
        () => device.group !== undefined && outbox.hasWork,
        () => outbox.work(connection),
      ),
      whenLive("committing", () => membership.hasCommitWork(device), membership.commit),
      whenLive("announcing", () => membership.hasAnnouncements(device), membership.announce),
      whenLive("fetching", () => membership.awaitingKeyPackages(device).length > 0, membership.fetchKeyPackages),
    ]);
  }

  /** Does `work` whenever it is due, with growing pauses while it fails. Returns when the connection has ended. */
  private async repeat(name: string, connection: Connection, isDue: () => boolean, work: () => Promise<void>) {
    const { device } = this;
    const hasEnded = () => connection.failure !== undefined || device.failure !== undefined;

    for (let failures = 0; ;) {
      await device.until(() => hasEnded() || isDue());
      if (hasEnded()) return connection.close();

      try {
        await work();
        failures = 0;
        this.report(name, undefined);
      } catch (error) {
        const failure = asRoomError(error);
        if (!hasEnded()) this.report(name, failure);
        await device.until(hasEnded, pauseAfter(failure, failures++));
      }
    }
  }

  private report(name: string, failure: RoomError | undefined): void {
    if (failure) this.problems.set(name, failure);
    else if (!this.problems.delete(name)) return;
    this.device.notify();
  }

  private tick(): void {
    // Signals are repeated anyway, so one that fails needs no attention.
    const connection = this.live;
    if (connection) void Promise.allSettled([this.presence.tick(connection), this.calls.tick(connection)]);
  }

  private receive(frame: Frame, subscription: Subscription): void {
    const { tag, fields } = frame;
    if (tag !== Tag.LIVE && tag !== Tag.CALL && tag !== Tag.MEDIA) return subscription.receive(frame);
    if (this.signalsInProgress >= SIGNALS_IN_PROGRESS_MAX) return;

    // Signals keep their order, and wait for the commits before them. Audio must not wait for a save.
    const receiveSignal = async () => {
      await this.device.settled();
      await (tag === Tag.LIVE ? this.presence.receive(fields) : this.calls.receiveSignal(fields));
    };
    const received = tag === Tag.MEDIA ? this.calls.receiveMedia(fields) : this.lastSignal.then(receiveSignal);

    // What cannot be decrypted is from another epoch or from a stranger, and is dropped.
    this.signalsInProgress++;
    const done = received.catch(() => undefined).finally(() => this.signalsInProgress--);
    if (tag !== Tag.MEDIA) this.lastSignal = done;
  }
}

export function removed(): RoomError {
  return new RoomError(
    "removed",
    "This device has been removed from the room. To come back, ask a host for a new invite.",
  );
}

function pauseAfter(failure: RoomError, failures: number): number {
  if (failure.code === "refused" && !failure.retryable) return RETRY_REFUSED_MS;

  // The random part keeps the clients of a restarted relay from all coming back at once.
  const backoffMs = Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_MS_MAX) * (0.5 + Math.random() / 2);
  return Math.max(backoffMs, failure.retryAfterMs);
}
