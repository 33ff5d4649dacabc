// Works out a room's `status` and `problem`. Every call of the API waits through this file, so that `problem` can say
// what a slow one is waiting for.

import type { Device } from "../device/device.js";
import type { Session } from "../device/session.js";
import { RoomError } from "../error.js";
import { mustPutBack } from "../log/restore.js";

/** How long a call may wait before `problem` reports it. */
const WAIT_MS_QUIET = 2000;

/**
 * The state of a room. `waiting` lasts until a host has let this device in, or back in. `closed` is final. So is
 * `removed`, unless a relay that has been restored from a backup had only forgotten the device.
 */
export type Status = "connecting" | "waiting" | "online" | "removed" | "closed";

/** What ends a wait although its condition does not hold. */
interface Bounds {
  timeoutMs?: number;
  signal?: AbortSignal | undefined;
}

export class Progress {
  /** For each call that is taking long, the problem that says what it waits for. */
  private readonly slowCalls = new Set<RoomError>();
  /** For each call that is under way, the function that makes it fail. */
  private readonly rejecters = new Set<(reason: RoomError) => void>();
  /** Whether the application has had a `change` since the present slow calls began, and so may be showing one. */
  private isSlownessShown = false;
  /** Whether anything but the slow calls has changed since the application was last told that those had ended. */
  private hasChanged = true;

  /** `onSlowness` is called when a slow call has changed `problem`. */
  constructor(
    private readonly device: Device,
    private readonly session: Session,
    private readonly onSlowness: () => void,
  ) {}

  get status(): Status {
    const { device, session } = this;
    if (device.turns.failure) return device.turns.failure.code === "removed" ? "removed" : "closed";
    // The relay shuts out a removed member, and also a guest whose invite has ended, which never was one.
    if (session.exclusion) return session.exclusion.code === "removed" ? "removed" : "waiting";
    if (!session.live || session.isStalled) return "connecting";
    // A device is out of step while it awaits its readmission.
    return device.room.isJoined && !device.membership.rejoin.isOutOfStep ? "online" : "waiting";
  }

  /** The most serious of the room's current problems. */
  get problem(): RoomError | undefined {
    const { device, session } = this;
    const [slowCall] = this.slowCalls;
    return (
      device.turns.failure ??
      session.problem ??
      this.obstacle ??
      device.conversations.problem ??
      slowCall ??
      this.clockWarning
    );
  }

  /**
   * Waits until `condition` holds, the time is over or `signal` is aborted. Fails if the room stops, or if the relay
   * shuts the device out.
   */
  async until(what: string, condition: () => boolean, { timeoutMs, signal }: Bounds = {}): Promise<void> {
    const { device, session } = this;
    await this.during(
      what,
      device.turns.until(() => condition() || session.exclusion !== undefined, timeoutMs, signal),
    );
    if (session.exclusion && !condition()) throw session.exclusion;
  }

  /**
   * Like `until`, for a condition that the duties with these names bring about. They try at once, even if they have just
   * failed. If the room is then too full for one of them, or read-only, this fails. The duties keep trying all the same.
   */
  async untilCarriedOut(what: string, condition: () => boolean, duties: string[]): Promise<void> {
    const { session } = this;
    const earlier = session.writeRefusalsOf(duties);
    let refusal: RoomError | undefined;
    const hasEnded = () => {
      if (condition()) return true;
      refusal = session.writeRefusalsOf(duties).find((failure) => !earlier.includes(failure));
      return refusal !== undefined;
    };

    session.retrySoon();
    await this.until(what, hasEnded);
    if (refusal) throw refusal;
  }

  /** Waits for `work`. If that takes long, the room's problem says that it is waiting for `what`. */
  async during<T>(what: string, work: Promise<T>, isWorthAChange = () => true): Promise<T> {
    let problem: RoomError | undefined;
    const timer = setTimeout(() => {
      problem = waiting(`This device is waiting for ${what}.`);
      this.slowCalls.add(problem);
      if (isWorthAChange()) this.showSlowness();
    }, WAIT_MS_QUIET);

    try {
      return await this.unlessAbandoned(work);
    } finally {
      clearTimeout(timer);
      if (problem) this.endSlowCall(problem);
    }
  }

  /** Waits for `work`, or until `abandon` is called. */
  async unlessAbandoned<T>(work: Promise<T>): Promise<T> {
    let reject: (reason: RoomError) => void = () => undefined;
    try {
      return await new Promise<T>((resolve, rejectCall) => {
        reject = rejectCall;
        this.rejecters.add(reject);
        work.then(resolve, rejectCall);
      });
    } finally {
      this.rejecters.delete(reject);
    }
  }

  /**
   * Waits for a read of the history. Listeners read on `change`, so if every slow read caused one, the room would never
   * come to rest. A slow read is always the room's problem, but causes a `change` only if something else has changed.
   */
  duringRead<T>(reading: Promise<T>): Promise<T> {
    return this.during("its store", reading, () => this.hasChanged);
  }

  /** Runs and saves a change of the device, and reports a slow store as the room's problem. */
  change<T>(work: () => T | Promise<T>): Promise<T> {
    return this.during("its store", this.device.turns.changeIfNeeded(work));
  }

  /** Notes that the application gets a `change` for another reason than a slow call. */
  noteChange(): void {
    this.hasChanged = true;
    this.isSlownessShown = this.slowCalls.size > 0;
  }

  /** Makes all calls that are under way fail, whatever they are waiting for. */
  abandon(reason: RoomError): void {
    for (const reject of this.rejecters) reject(reason);
  }

  /** Tells the application that a call is slow, unless it knows of another one. */
  private showSlowness(): void {
    if (this.isSlownessShown) return;
    this.isSlownessShown = true;
    this.onSlowness();
  }

  /** Forgets a slow call that has ended, and tells the application if it may be showing what that call waited for. */
  private endSlowCall(problem: RoomError): void {
    const [shown] = this.slowCalls;
    this.slowCalls.delete(problem);
    const [next] = this.slowCalls;
    if (!this.isSlownessShown || next?.message === shown?.message) return;

    this.isSlownessShown = next !== undefined;
    this.hasChanged = false;
    this.onSlowness();
  }

  /** What keeps a connected device from writing. */
  private get obstacle(): RoomError | undefined {
    const { membership, room, roster } = this.device;
    if (membership.rejoin.isOutOfStep) return membership.rejoin.problem;
    if (!this.session.live) return undefined;
    if (!room.isJoined) return waiting("Your invite is accepted. You get in as soon as a host of the room is online.");

    // The obstacles below usually pass in a moment, so they are reported only while a call is taking long.
    if (this.slowCalls.size === 0) return undefined;
    if (mustPutBack(room)) return waiting("The relay has lost part of the room, and this device is putting it back.");
    // `unwanted` are the members that await their removal. A host removes them itself, and so waits for nobody.
    if (roster.isHost || roster.unwanted.length === 0) return undefined;
    return waiting(
      "A removed device has the room's keys. Nothing is sent until a host is online and has replaced them.",
    );
  }

  private get clockWarning(): RoomError | undefined {
    const { skewMs, isWrong } = this.device.clock;
    if (!isWrong) return undefined;
    const minutes = Math.round(Math.abs(skewMs) / 60_000);
    const difference = `${minutes} minutes ${skewMs > 0 ? "behind" : "ahead of"}`;
    return new RoomError(
      "clock-skew",
      `This device's clock is ${difference} the relay's. Correct the one that is wrong.`,
    );
  }
}

function waiting(message: string): RoomError {
  return new RoomError("waiting", message, { retryable: true });
}
