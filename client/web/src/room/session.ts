// Keeps a device connected, and runs its duties on each connection until that is lost.

import { Identity } from "../crypto.js";
import { asRoomError, isRefusal, RoomError } from "../error.js";
import { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag, type Frame } from "../relay/frames.js";
import { onNetworkChange } from "../relay/network.js";
import { unreachable, type ConnectOptions } from "../relay/transport.js";
import { Calls } from "./call.js";
import type { Device } from "./device.js";
import { dutiesOn, type Duty } from "./duties.js";
import { explainExclusion } from "./enrol.js";
import { Outbox } from "./outbox.js";
import { Presence } from "./presence.js";
import { Subscription } from "./subscription.js";

const RETRY_MS_MIN = 200;
const RETRY_MS_MAX = 5000;

/** A refusal that is not about timing, such as a full quota, lasts until an operator acts. */
const RETRY_REFUSED_MS = 30_000;

/** A device that the relay shuts out asks again at most this rarely, in case the relay had only been restored. */
const RETRY_EXCLUDED_MS_MAX = 60_000;

/**
 * If an answer is overdue for this long, a second connection is tried, and takes over unless the first one answers
 * before. The time doubles with each such change until the device has nothing left to send, so a slow path settles.
 */
const STALL_MS = 1000;

const TICK_MS = 200;

/** More signals and frames than this are not decrypted at once. The rest is dropped, as the relay may do too. */
const SIGNALS_IN_PROGRESS_MAX = 256;

export class Session {
  readonly outbox: Outbox;
  readonly presence: Presence;
  readonly calls: Calls;
  /** Why the relay shuts this device out, while it does. This is only the relay's word, so the device keeps asking. */
  exclusion: RoomError | undefined;
  /** Whether the current connection has stopped answering. */
  isStalled = false;

  /** The latest failure of the connection or of each duty, until it succeeds again. */
  private readonly problems = new Map<string, RoomError>();
  private current: { connection: Connection; subscription: Subscription } | undefined;
  /** A connection that has been opened to take over from a stalled one. */
  private replacement: Connection | undefined;
  private isReplacing = false;
  private stallMs = STALL_MS;
  private endPause: () => void = () => undefined;
  private signalsInProgress = 0;
  private lastSignal: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly device: Device,
    public options: ConnectOptions,
  ) {
    this.outbox = new Outbox(device);
    this.presence = new Presence(device);
    this.calls = new Calls(device, () => this.writable);
    device.hasCall = () => this.calls.isRunning;
  }

  /** The connection, if the device is up to date on it. */
  get live(): Connection | undefined {
    const { connection, subscription } = this.current ?? {};
    return subscription?.isLive && !connection?.failure ? connection : undefined;
  }

  /** The connection, if the device is up to date on it and may encrypt for the room. */
  get writable(): Connection | undefined {
    return this.device.mayWrite ? this.live : undefined;
  }

  get problem(): RoomError | undefined {
    const stall = this.isStalled ? unreachable(this.device.state.relay) : undefined;
    return this.exclusion ?? this.problems.get("connection") ?? stall ?? [...this.problems.values()][0];
  }

  /** Ends the current connection. Unless the device has stopped, the next one follows. */
  disconnect(): void {
    this.current?.connection.close();
    this.endPause();
  }

  /** Connects again and again, until the device stops. */
  async run(): Promise<void> {
    const { device } = this;
    const stopListening = onNetworkChange(() => {
      this.current?.connection.check();
      this.endPause();
    });

    for (let failures = 0; !device.failure; failures++) {
      const startedAt = performance.now();
      let failure = await this.serve().catch(asRoomError);
      if (performance.now() - startedAt > RETRY_MS_MAX) failures = 0;
      if (isRefusal(failure, NOT_ADMITTED)) failure = await this.explainExclusion();

      this.isStalled = false;
      this.report("connection", failure);
      if (this.exclusion) await this.pause(Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_EXCLUDED_MS_MAX));
      else if (!this.replacement) await this.pause(pauseAfter(failure, failures));
    }
    this.replacement?.close();
    stopListening();
  }

  private async explainExclusion(): Promise<RoomError> {
    const failure = await explainExclusion(this.device, this.options).catch(asRoomError);
    if (failure.code === "removed" || failure.code === "invite-used") this.exclusion = failure;
    return failure;
  }

  private async pause(pauseMs: number): Promise<void> {
    if (this.device.failure) return;
    let timer: ReturnType<typeof setTimeout> | undefined;
    await new Promise<void>((resolve) => {
      this.endPause = resolve;
      timer = setTimeout(resolve, pauseMs);
      // In Node, a program whose device has been removed ends unless it has other work.
      if (this.exclusion) (timer as { unref?: () => void }).unref?.();
    });
    clearTimeout(timer);
  }

  /** Serves one connection, and returns why it has ended. */
  private async serve(): Promise<RoomError> {
    const { device } = this;
    const { rejoining } = device.state;

    // Around a readmission, and after a restore, the relay may know the device only by its next or an earlier key.
    const next = rejoining ? [await Identity.fromSeed(rejoining.seed)] : [];
    let failure = await this.serveAs(device.identity);
    for (const identity of [...next, ...device.formerIdentities]) {
      if (isRefusal(failure, NOT_ADMITTED)) failure = await this.serveAs(identity);
    }
    return failure;
  }

  private async serveAs(identity: Identity): Promise<RoomError> {
    const { device } = this;
    const connection = this.replacement ?? (await Connection.open(device.state.relay, this.options));
    const subscription = new Subscription(device, connection);
    this.replacement = undefined;
    this.current = { connection, subscription };
    connection.onEvent = (frame) => this.receive(frame, subscription);
    connection.onClose = () => device.notify();
    const ticker = setInterval(() => this.tick(connection), TICK_MS);

    try {
      if (device.failure) throw device.failure;
      await connection.authenticate(identity, device.state.group);
      this.exclusion = undefined;
      this.problems.clear();
      device.noteClockSkew(connection.clockSkewMs);

      // Each duty has its own loop, so that one that is refused does not hold up the others.
      const duties = dutiesOn(device, connection, subscription, this.outbox);
      await Promise.all(duties.map((duty) => this.repeat(duty, connection)));
    } catch (error) {
      connection.close(asRoomError(error));
    } finally {
      clearInterval(ticker);
    }
    return asRoomError(connection.failure);
  }

  /** Does a duty whenever it is due, with growing pauses while it fails. Returns when the connection has ended. */
  private async repeat({ name, isDue, work }: Duty, connection: Connection): Promise<void> {
    const { device } = this;
    const hasEnded = () => connection.failure !== undefined || device.failure !== undefined;

    for (let failures = 0; ;) {
      // A failure is no problem any more once the work is no longer wanted.
      if (!isDue()) this.report(name, undefined);
      await device.until(() => hasEnded() || isDue());
      if (hasEnded()) return connection.close();

      try {
        await work();
        failures = 0;
        this.report(name, undefined);
        device.recheck();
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

  private tick(connection: Connection): void {
    const { device } = this;
    if (!connection.identity) return;
    device.noteClockSkew(connection.clockSkewMs);
    this.watchForStall(connection);
    device.recheck();

    // Signals are repeated anyway, so one that fails needs no attention.
    if (this.writable) void Promise.allSettled([this.presence.tick(connection), this.calls.tick(connection)]);
  }

  private watchForStall(connection: Connection): void {
    const isOverdue = () => connection.overdueMs >= this.stallMs && !connection.failure;
    if (connection.overdueMs === 0 && this.live && !this.outbox.hasWork) this.stallMs = STALL_MS;

    // The first tick after this program was busy can come before the answers that have arrived meanwhile.
    const isStalled = isOverdue() && (this.isReplacing || this.isStalled);
    if (isStalled !== this.isStalled) {
      this.isStalled = isStalled;
      this.device.notify();
    }
    if (!isOverdue() || this.isReplacing) return;

    // A path that is merely slow delays the second connection just as much, so the first one then answers before it.
    this.isReplacing = true;
    const transport = connection.transport === "websocket" ? "websocket" : this.options.transport;
    const takeOver = (replacement: Connection) => {
      if (!isOverdue()) return replacement.close();
      this.replacement = replacement;
      this.stallMs *= 2;
      connection.close();
    };
    void Connection.open(this.device.state.relay, { ...this.options, transport })
      .then(takeOver, () => this.device.until(() => !isOverdue(), STALL_MS).catch(() => undefined))
      .finally(() => (this.isReplacing = false));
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

function pauseAfter(failure: RoomError, failures: number): number {
  if (failure.code === "refused" && !failure.retryable) return RETRY_REFUSED_MS;

  // The random part keeps the clients of a restarted relay from all coming back at once.
  const backoffMs = Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_MS_MAX) * (0.5 + Math.random() / 2);
  return Math.max(backoffMs, failure.retryAfterMs);
}
