// Keeps a device connected, and runs its duties on each connection until that is lost. A *duty* is a background task
// with a condition that says when it is due.

import type { Bytes } from "../bytes.js";
import { Identity } from "../crypto.js";
import type { Diagnose } from "../diagnostics.js";
import { asRoomError, isRefusal, RoomError } from "../error.js";
import { AppSignals } from "../live/app-signals.js";
import { Calls } from "../live/call.js";
import { Presence } from "../live/presence.js";
import type { Channel } from "../log/channel.js";
import { Outbox } from "../log/outbox.js";
import { Connection, STALL_MS } from "../relay/connection.js";
import { Fallback } from "../relay/fallback.js";
import { isWriteBarred, NOT_ADMITTED, RATE_LIMIT_PAUSE_MS_MAX, Tag, type Frame } from "../relay/frames.js";
import { onNetworkChange } from "../relay/network.js";
import { CONNECT_TIMEOUT_MS, unreachable, type ConnectOptions } from "../relay/transport.js";
import type { Device } from "./device.js";
import { conversationDuties, roomDuties, type Duty, type Shift } from "./duties.js";
import { explainExclusion } from "./enrol.js";
import { Subscriptions } from "./subscriptions.js";

const RETRY_MS_MIN = 200;
const RETRY_MS_MAX = 5000;

/**
 * How long to wait after a refusal that is not about timing, such as a full quota, which lasts until an operator acts.
 */
const RETRY_REFUSED_MS = 30_000;

/**
 * The longest pause of a device that the relay shuts out. It keeps trying, in case the relay had only been restored.
 */
const RETRY_EXCLUDED_MS_MAX = 60_000;

/**
 * How long a transfer waits while the relay does not know the device. After a restore, a host that is online has to
 * reconnect and tell the relay, and then the device has to try again. Each may first pause for `RETRY_MS_MAX`.
 */
const FORGOTTEN_WAIT_MS = 4 * RETRY_MS_MAX;

/**
 * The timeouts that the attempts to connect during a call get in turn, each besides four of the old path's round trips.
 *
 * The short ones are for an outage. The system repeats an unanswered first packet after a second, and then ever more
 * rarely, so starting over after two seconds tests the path once a second. The long ones are for a new path that is much
 * slower than the old. Parallel attempts would serve both, but a browser queues them.
 */
const CALL_DIALS_MS = [2000, 4000, 2000, CONNECT_TIMEOUT_MS];

/** After this much silence, a call's attempts get the usual timeout and the usual pauses. */
const HURRY_MS_MAX = 60_000;

/**
 * How often a busy and a quiet device check their timed work. Waking up for that is nearly all that a quiet one costs.
 */
const TICK_MS = 200;
const QUIET_TICK_MS = 1000;

/** How long a device counts as busy after a change, which may have started one of the short waits of its duties. */
const QUIET_AFTER_MS = 5000;

/** How many signals and frames of a call may wait for decryption. Further ones are dropped, as the relay may do too. */
const SIGNALS_IN_PROGRESS_MAX = 256;

const SIGNAL_UNSENT = "a signal was not sent";

export class Session {
  readonly presence: Presence;
  readonly appSignals: AppSignals;
  readonly calls: Calls;
  /** Why the relay shuts this device out, while it does. This is only the relay's word, so the device keeps asking. */
  exclusion: RoomError | undefined;
  /** Whether the current connection has stopped answering. */
  isStalled = false;

  private readonly diagnose: Diagnose;
  private readonly fallback = new Fallback();
  private readonly outboxes = new Map<Channel, Outbox>();
  /** The latest failure of the connection or of each duty, until it succeeds again. */
  private readonly problems = new Map<string, RoomError>();
  private current: { connection: Connection; subscriptions: Subscriptions } | undefined;
  /** A connection that has been opened to take over from a stalled one. */
  private replacement: Connection | undefined;
  /** Since when the relay has answered every login by saying that it does not know this device. */
  private forgottenSince: number | undefined;
  private isReplacing = false;
  private isComparingClocks = false;
  /**
   * How long an answer may be overdue before a second connection is opened to take over. The time doubles with each
   * takeover, so that a path which is merely slow does not cause one after another.
   */
  private stallMs = STALL_MS;
  /** How many attempts to connect have begun since one last succeeded. */
  private dials = 0;
  /** How many invites were usable at the last tick. */
  private usableInvites = 0;
  private endPause: () => void = () => undefined;
  /** When `retrySoon` has last taken effect, or is going to. */
  private retryAt = -Infinity;
  private signalsInProgress = 0;
  private lastSignal: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly device: Device,
    public options: ConnectOptions,
  ) {
    this.diagnose = device.diagnostics.of("session");
    this.presence = new Presence(device.room);
    this.appSignals = new AppSignals(device.room, device.conversations);
    this.calls = new Calls(device.room, () => this.writable);
    device.membership.commits.hasCall = () => this.calls.isRunning;
    device.membership.access.isOnline = (member) => this.presence.isPresent(member);
  }

  /** The connection, if the device is up to date on it. */
  get live(): Connection | undefined {
    const { connection, subscriptions } = this.current ?? {};
    return subscriptions?.room.isLive && !connection?.failure ? connection : undefined;
  }

  /** Whether the conversations are up to date too, except for those that the relay refuses. */
  get hasReadConversations(): boolean {
    return this.current?.subscriptions.unread.every(({ id }) => this.problems.has(`reading ${id}`)) ?? false;
  }

  /** The connection, if the device is up to date on it and may encrypt for the room. */
  get writable(): Connection | undefined {
    return this.device.room.mayWrite ? this.live : undefined;
  }

  /** The most serious problem: being shut out, then a failed or stalled connection, then the first duty that fails. */
  get problem(): RoomError | undefined {
    const stall = this.isStalled ? unreachable(this.device.state.relay) : undefined;
    return this.exclusion ?? this.problems.get("connection") ?? stall ?? [...this.problems.values()][0];
  }

  /**
   * Why the relay refuses this device's login, if that lasts until a person acts: for example, the workspace is suspended
   * or deleted. The device keeps asking, but a transfer does not wait for that.
   */
  get lastingRefusal(): RoomError | undefined {
    if (this.exclusion) return this.exclusion;
    const failure = this.problems.get("connection");
    // The relay gives the same answer for a deleted workspace as after a restore, so only time tells them apart.
    if (this.forgottenSince !== undefined && performance.now() - this.forgottenSince > FORGOTTEN_WAIT_MS)
      return failure;
    if (failure?.code !== "refused") return undefined;
    return !failure.retryable || failure.retryAfterMs > RATE_LIMIT_PAUSE_MS_MAX ? failure : undefined;
  }

  /** The latest failures of those of the named duties that the relay refuses because the room is full or read-only. */
  writeRefusalsOf(duties: string[]): RoomError[] {
    return duties.flatMap((name) => this.problems.get(name) ?? []).filter(isWriteBarred);
  }

  outboxOf(channel: Channel): Outbox {
    const outbox = this.outboxes.get(channel) ?? new Outbox(channel);
    this.outboxes.set(channel, outbox);
    return outbox;
  }

  /** Sends an app's signal at once if it can, and otherwise with a later tick. */
  signal(channel: Channel, kind: string, data: Bytes): void {
    const connection = this.writable;
    this.appSignals.add(channel, kind, data);
    if (connection) this.appSignals.tick(connection).catch((error: unknown) => this.diagnose(SIGNAL_UNSENT, error));
  }

  /** Ends the current connection. Unless the device has stopped, the next one follows. */
  disconnect(): void {
    this.current?.connection.close();
    this.endPause();
  }

  /**
   * Ends the pauses of the connection and of the duties, and tests a connection that is open. That happens once a second
   * at most, so that an application which calls this on every failure does not flood the relay.
   */
  retrySoon(): void {
    const now = performance.now();
    if (this.retryAt > now) return;
    this.retryAt = now + untilNextAttemptMs(this.retryAt);

    setTimeout(() => {
      this.live?.check();
      this.endPause();
      // A duty's pause ends when its failure is forgotten.
      for (const name of [...this.problems.keys()]) {
        if (name !== "connection") this.report(name, undefined);
      }
    }, this.retryAt - now);
  }

  /** Connects again and again, until the device stops. */
  async run(): Promise<void> {
    const { device } = this;
    // After a change of the network, a ping tests the connection, and a wait for the next attempt ends at once.
    const stopListening = onNetworkChange(() => {
      this.current?.connection.check();
      this.endPause();
    });

    const isRunning = () => !device.turns.failure;
    for (let failures = 0; isRunning(); failures++) {
      const startedAt = performance.now();
      let failure = await this.serve().catch(asRoomError);
      // An attempt that has outlasted the longest pause starts the backoff again.
      if (performance.now() - startedAt > RETRY_MS_MAX) failures = 0;
      if (isRefusal(failure, NOT_ADMITTED)) failure = await this.explainExclusion();
      this.forgottenSince = failure.code === "waiting" ? (this.forgottenSince ?? performance.now()) : undefined;

      this.isStalled = false;
      if (isRunning()) this.diagnose("a connection has ended", failure);
      this.report("connection", failure);
      // There is no pause if a connection is open already to take over from a stalled one.
      if (this.exclusion) await this.pause(Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_EXCLUDED_MS_MAX));
      else if (!this.replacement) await this.pause(this.reconnectPauseMs(failure, failures, startedAt));
    }
    this.replacement?.close();
    stopListening();
  }

  /** Whether a call is waiting for the network to come back. */
  private get isHurried(): boolean {
    return this.calls.isJoined && (this.current?.connection.quietMs ?? Infinity) < HURRY_MS_MAX;
  }

  /**
   * The pause after a connection, or an attempt at one, that began at `startedAt`. While a call waits for the network,
   * attempts start a second apart at most. A refusal keeps its full pause.
   */
  private reconnectPauseMs(failure: RoomError, failures: number, startedAt: number): number {
    const pauseMs = pauseAfter(failure, failures);
    if (!this.isHurried || failure.code !== "unreachable") return pauseMs;
    return Math.min(pauseMs, untilNextAttemptMs(startedAt));
  }

  /** Opens a connection. While a call waits for the network, the attempt gets the next of `CALL_DIALS_MS`. */
  private async dial(): Promise<Connection> {
    const roundTripMs = this.current?.connection.roundTripMs ?? 0;
    const callDialMs = CALL_DIALS_MS[this.dials++ % CALL_DIALS_MS.length] as number;
    const timeoutMs = this.isHurried ? callDialMs + 4 * roundTripMs : undefined;

    const connection = await this.fallback.open(this.device.state.relay, this.options, timeoutMs);
    this.dials = 0;
    return connection;
  }

  /**
   * Finds out why the relay does not admit this device. A removal or an ended invite is kept as `exclusion`. Any other
   * cause, such as a restored relay that has forgotten the device, is treated like a failed connection.
   */
  private async explainExclusion(): Promise<RoomError> {
    const failure = await explainExclusion(this.device, this.options).catch(asRoomError);
    if (failure.code === "removed" || failure.code === "invite-used") this.exclusion = failure;
    return failure;
  }

  /** Waits before the next attempt to connect. `endPause` cuts the wait short. */
  private async pause(pauseMs: number): Promise<void> {
    if (this.device.turns.failure) return;
    let timer: ReturnType<typeof setTimeout> | undefined;
    await new Promise<void>((resolve) => {
      this.endPause = resolve;
      timer = setTimeout(resolve, pauseMs);
      // In Node, a program whose device has been removed ends unless it has other work.
      if (this.exclusion) (timer as { unref?: () => void }).unref?.();
    });
    clearTimeout(timer);
  }

  /** Runs one connection, under the first of this device's keys that the relay admits. Returns why it has ended. */
  private async serve(): Promise<RoomError> {
    const { device } = this;
    const { rejoining } = device.membership.rejoin;

    // Around a readmission, and after a restore, the relay may know the device only by its next or an earlier key.
    const next = rejoining ? [await Identity.fromSeed(rejoining.seed)] : [];
    let failure = await this.serveAs(device.self.identity);
    for (const identity of [...next, ...device.self.formerIdentities]) {
      if (isRefusal(failure, NOT_ADMITTED)) failure = await this.serveAs(identity);
    }
    return failure;
  }

  /** Connects, logs in with this key, and runs the duties until the connection ends. Returns why it has ended. */
  private async serveAs(identity: Identity): Promise<RoomError> {
    const { device } = this;

    // A change that the last connection has begun may still alter the place from which the subscriptions go on.
    await device.turns.settled();
    const connection = this.replacement ?? (await this.dial());
    const subscriptions = new Subscriptions(device, connection, this.options);
    const shift = { device, connection, subscriptions, options: this.options };
    this.replacement = undefined;
    this.current = { connection, subscriptions };
    this.fallback.use(connection);
    connection.onEvent = (frame) => this.receive(frame, subscriptions);
    connection.onClose = () => device.turns.notify();
    connection.onTime = (relayTime) => this.noteRelayTime(relayTime);
    const tickAndGoOn = () => {
      ticker = setTimeout(tickAndGoOn, this.isQuiet(connection) ? QUIET_TICK_MS : TICK_MS);
      this.tick(connection);
    };
    let ticker = setTimeout(tickAndGoOn, TICK_MS);

    try {
      // The device may have stopped while the connection was being opened.
      if (device.turns.failure) throw device.turns.failure;
      await connection.authenticate(identity, device.state.group);
      this.exclusion = undefined;
      this.problems.clear();

      // Each duty has its own loop, so that one that is refused does not hold up the others.
      const duties = [...roomDuties(shift, this.outboxOf(device.room)), this.following(shift)];
      await Promise.all(duties.map((duty) => this.repeat(duty, connection)));
    } catch (error) {
      connection.close(asRoomError(error));
    } finally {
      clearTimeout(ticker);
    }
    return asRoomError(connection.failure);
  }

  /** Makes the duty that gives each new conversation a subscription, and starts that conversation's own duties. */
  private following(shift: Shift): Duty {
    const { connection, subscriptions } = shift;
    const work = () => {
      for (const subgroup of subscriptions.missing) {
        const subscription = subscriptions.add(subgroup);
        // `add` fails if the connection has all the subscriptions that a relay allows, and then closes it. That ends
        // this duty's loop, and the next connection subscribes only to the conversations that are still followed.
        if (!subscription) break;
        const duties = conversationDuties(shift, subgroup, subscription, this.outboxOf(subgroup));
        for (const duty of duties) void this.repeat(duty, connection);
      }
      return Promise.resolve();
    };
    return { name: "following", isDue: () => subscriptions.missing.length > 0, work };
  }

  /** Does a duty whenever it is due, with growing pauses while it fails. Returns when the connection has ended. */
  private async repeat({ name, isDue, work }: Duty, connection: Connection): Promise<void> {
    const { device } = this;
    const hasEnded = () => connection.failure !== undefined || device.turns.failure !== undefined;

    for (let failures = 0; ;) {
      // A failure is no problem any more once the work is no longer wanted.
      if (!isDue()) this.report(name, undefined);
      await device.turns.until(() => hasEnded() || isDue());
      if (hasEnded()) return connection.close();

      try {
        await work();
        failures = 0;
        this.report(name, undefined);
        // The work may have made other duties due.
        device.turns.recheck();
      } catch (error) {
        const failure = asRoomError(error);
        // Work that fails because the connection has ended is no problem of its own. The next pass returns.
        if (hasEnded()) continue;
        this.diagnose(`the duty "${name}" has failed`, error);
        this.report(name, failure);
        await device.turns.until(() => hasEnded() || !this.problems.has(name), pauseAfter(failure, failures++));
      }
    }
  }

  /** Sets or clears the current problem of the connection or of a duty, and tells the application. */
  private report(name: string, failure: RoomError | undefined): void {
    if (failure) this.problems.set(name, failure);
    else if (!this.problems.delete(name)) return;
    this.device.turns.notify();
  }

  /** Whether the slow tick is enough: nothing is awaited, nothing has just changed, and there is no call. */
  private isQuiet(connection: Connection): boolean {
    const isWaiting = !this.live || connection.overdueMs > 0 || this.appSignals.isWaiting;
    const hasJustChanged = performance.now() - this.device.turns.changedAt < QUIET_AFTER_MS;
    return !isWaiting && !hasJustChanged && !this.calls.isRunning;
  }

  /** Does the timed work: checks the clock and the connection, wakes the duties that are due, and sends signals. */
  private tick(connection: Connection): void {
    const { device } = this;
    // The connection has not logged in yet.
    if (!connection.identity) return;
    if (device.clock.hasJumped && !this.isComparingClocks) void this.compareClocks(connection);
    this.watchForStall(connection);
    device.turns.recheck();

    // An invite expires without any change of the state.
    const usableInvites = device.membership.invites.usable.length;
    if (usableInvites < this.usableInvites) device.turns.notify();
    this.usableInvites = usableInvites;

    // Signals are repeated anyway, so one that fails is no problem.
    if (!this.writable) return;
    for (const sender of [this.presence, this.calls, this.appSignals]) {
      sender.tick(connection).catch((error: unknown) => this.diagnose(SIGNAL_UNSENT, error));
    }
  }

  /**
   * Compares the clocks, and tells the application only if that concerns its warning. The time comes in the middle of a
   * login, where a slow listener would make the device miss the relay's deadline.
   */
  private noteRelayTime(relayTime: number): void {
    const { clock, turns } = this.device;
    const wasWrong = clock.isWrong;
    clock.compare(relayTime);
    if (clock.isWrong || wasWrong) turns.notify();
    else turns.recheck();
  }

  /**
   * Measures the clock's skew again. The relay tells its time only at a connection's start, so this opens a second one.
   */
  private async compareClocks(connection: Connection): Promise<void> {
    const { relay, group } = this.device.state;
    this.isComparingClocks = true;
    // The clock may have jumped because the computer has slept, so a ping tests whether the connection has survived.
    connection.check();
    try {
      await Connection.during(relay, this.options, (second) => {
        second.onTime = (relayTime) => this.noteRelayTime(relayTime);
        return second.greet([group]);
      });
    } catch (error) {
      this.diagnose("the relay has not told its time", error);
      // The flag stays set during this wait, so that not every tick makes a new attempt.
      await this.pauseUntil(() => connection.failure !== undefined, RETRY_MS_MAX);
    }
    this.isComparingClocks = false;
  }

  /** Waits for a condition, for the time, or until the device stops. */
  private async pauseUntil(condition: () => boolean, timeoutMs: number): Promise<void> {
    const { turns } = this.device;
    await turns.until(() => turns.failure !== undefined || condition(), timeoutMs);
  }

  /**
   * Updates `isStalled`, and opens a second connection if the relay's answer is overdue. That one takes over, unless
   * the answer comes first.
   */
  private watchForStall(connection: Connection): void {
    // In a call, a quiet connection is pinged, because a listener cannot otherwise tell an outage from a pause in
    // speech.
    if (this.calls.isJoined && connection.quietMs >= STALL_MS) connection.check();

    const isOverdue = () => connection.overdueMs >= this.stallMs && !connection.failure;
    // With no open request and nothing to send, the doubled patience of `stallMs` is no longer needed.
    if (connection.overdueMs === 0 && this.live && !this.outboxOf(this.device.room).hasWork) this.stallMs = STALL_MS;

    // A stall is reported only from the second overdue tick on. The first tick after this program was busy can come
    // before the answers that have arrived meanwhile.
    const isStalled = isOverdue() && (this.isReplacing || this.isStalled);
    if (isStalled !== this.isStalled) {
      this.isStalled = isStalled;
      this.device.turns.notify();
    }
    if (!isOverdue() || this.isReplacing) return;

    // A path that is merely slow delays the second connection just as much, so the first one then answers before it.
    this.isReplacing = true;
    const takeOver = (replacement: Connection) => {
      if (!isOverdue()) return replacement.close();
      this.replacement = replacement;
      this.stallMs *= 2;
      connection.close();
    };
    const startedAt = performance.now();
    void this.dial()
      .then(takeOver, () => this.pauseUntil(() => !isOverdue(), untilNextAttemptMs(startedAt)))
      .finally(() => (this.isReplacing = false));
  }

  /** Hands a frame that answers no request to the subscriptions, the call, presence or the app's signals. */
  private receive(frame: Frame, subscriptions: Subscriptions): void {
    const { tag, fields } = frame;
    if (tag !== Tag.LIVE && tag !== Tag.CALL && tag !== Tag.MEDIA) return subscriptions.receive(frame);
    if (this.signalsInProgress >= SIGNALS_IN_PROGRESS_MAX) return;

    // Signals keep their order, and wait for the commits before them. Audio must not wait for a save.
    const receiveSignal = async () => {
      await this.device.turns.settled();
      if (tag === Tag.CALL) return this.calls.receiveSignal(fields);
      // A LIVE frame does not say whether it is presence or an app's signal, so the key for each is tried.
      await this.presence.receive(fields).catch(() => this.appSignals.receive(fields));
    };
    const received = tag === Tag.MEDIA ? this.calls.receiveMedia(fields) : this.lastSignal.then(receiveSignal);

    // What cannot be decrypted is from another epoch or from a stranger, and is dropped.
    this.signalsInProgress++;
    const done = received
      .catch((error: unknown) => this.diagnose("a signal or a call's frame cannot be read", error))
      .finally(() => this.signalsInProgress--);
    if (tag !== Tag.MEDIA) this.lastSignal = done;
  }
}

/** The pause that keeps attempts which fail at once to one a second. */
function untilNextAttemptMs(startedAt: number): number {
  return Math.max(0, startedAt + STALL_MS - performance.now());
}

/**
 * The pause before the next attempt: a long one after a final refusal, else a backoff or the wait that the relay asks.
 */
function pauseAfter(failure: RoomError, failures: number): number {
  if (failure.code === "refused" && !failure.retryable) return RETRY_REFUSED_MS;

  // The random part keeps the clients of a restarted relay from all coming back at once.
  const backoffMs = Math.min(RETRY_MS_MIN * 2 ** failures, RETRY_MS_MAX) * (0.5 + Math.random() / 2);
  return Math.max(backoffMs, failure.retryAfterMs);
}
