// Limits how many bytes of a call may be on their way to the relay, once a check has shown that they queue.
//
// A page cannot see the queues in the kernel and the network. But a ping waits in them too, so its answer confirms the
// bytes before it. A *check* (check.ts) pauses the frames briefly, to see whether they are the cause of late answers.
// If so, the path is *narrow*, and only a limited number of bytes, the *window*, may be unconfirmed.
//
// This file follows media/src/unconfirmed.rs, which says more about the choice of each constant. Both are tested
// against media/tests/uplink-cases.txt. Times are whole milliseconds.

import { Checks, type Mark } from "./check.js";

/** The time between pings while there is no window. */
const PING_MS = 200;
/** The longest time between pings while bytes are being sent under a window. */
const WINDOW_PING_MS = 100;
/** A ping that is sent sooner follows at least this many bytes, so that pings take little of a slow path. */
const PING_GAP_BYTES_MIN = 450;
/** The most pings that may be unanswered at once. */
const PINGS_MAX = 64;
const QUEUE_MS_MIN = 100;
const QUEUE_MS_MAX = 250;
/** The smallest window. Below it, packet headers would take too much of a slow path. */
const WINDOW_BYTES_MIN = 600;
/** With so few bytes unconfirmed, even a long delay does not show that the path is too narrow. */
const HARMLESS_BYTES = 2048;
/** How long a window lasts, besides five round trips. The path is then measured again, since its delay can change. */
const WINDOW_FOR_MS = 5000;
/** An expired window is not renewed if it has held nothing back for this long. */
const QUIET_MS = 2000;
/** The path counts as down if an answer is overdue for this long, and nothing else has arrived either. */
const SILENCE_MS = 4000;
/** All limits end if an answer is overdue for this long, so that missing answers cannot mute a call for good. */
const ANSWER_TIMEOUT_MS = 8000;

/**
 * How frames are limited.
 *
 * - `free`: not at all.
 * - `silent`: all are held back, because the relay has stopped answering.
 * - `draining`: all are held back until the path's queue is empty.
 * - `probing`: a ping has just been sent on the empty path, to measure its round trip.
 * - `windowed`: only a window of bytes may be unconfirmed. It expires at `until`, and was last full at `fullAt`.
 */
type State =
  | { name: "free" | "silent" | "draining" }
  | { name: "probing"; at: number }
  | { name: "windowed"; until: number; fullAt: number };

/** How much of the sent bytes the relay had confirmed, and when. */
interface Confirmed {
  bytes: number;
  at: number;
}

interface Ping {
  at: number;
  /** The total of sent bytes that the ping's answer confirms. */
  bytes: number;
  confirmedBefore: Confirmed;
  mark: Mark | undefined;
}

/** The queueing delay that the window allows on top of the round trip. */
function queueMs(roundTripMs: number): number {
  return Math.min(QUEUE_MS_MIN + Math.floor(roundTripMs / 2), QUEUE_MS_MAX);
}

export class Unconfirmed {
  private state: State = { name: "free" };
  private sentBytes = 0;
  private confirmed: Confirmed = { bytes: 0, at: 0 };
  /** The unanswered pings, oldest first. */
  private readonly pings: Ping[] = [];
  private lastPing: Ping | undefined;
  /** The round trip of the path when none of our bytes are queued on it. */
  private roundTripMs: number | undefined;
  private heardAt = 0;
  private readonly checks = new Checks();
  private windowBytes = 0;
  private isProbeRepeated = false;

  /** Whether no frame may be sent now. */
  get isHolding(): boolean {
    if (this.state.name === "free") return this.isPausing;
    return this.state.name !== "windowed" || this.bytes >= this.windowBytes;
  }

  /** Whether frames are held back only for a check, and so have to be kept. */
  get isPausing(): boolean {
    return this.checks.isPausing;
  }

  /** Whether the path is known to be too narrow. */
  get isNarrow(): boolean {
    return this.state.name !== "free" && this.state.name !== "silent";
  }

  /** How many of the sent bytes the relay has not confirmed. */
  private get bytes(): number {
    return this.sentBytes - this.confirmed.bytes;
  }

  sent(bytes: number): void {
    this.sentBytes += bytes;
  }

  /** Notes that the relay has sent something else, behind which its answers may be waiting. */
  heard(now: number): void {
    this.heardAt = now;
  }

  /** Starts, continues or ends checks and the limit. It is called for each frame, before anything is sent. */
  advance(now: number): void {
    const { roundTripMs } = this;
    // Nothing is limited before the first answer, because there is no round trip to compare with.
    if (roundTripMs === undefined) return;
    this.state = this.nextState(roundTripMs, now);

    if (this.isNarrow) this.checks.noteNarrow(now);
    // A check is needed only while frames are not limited, and is possible only while it may send its pings.
    if (this.state.name !== "free" || this.pings.length >= PINGS_MAX) {
      this.checks.stop();
      return;
    }

    this.checks.advance(now);
    const [oldest] = this.pings;
    if (oldest && this.bytes > HARMLESS_BYTES) this.checks.startIfLate(now - oldest.at, roundTripMs, now);
  }

  /** Whether a ping should be sent now, ahead of any frame. */
  wantsPing(now: number): boolean {
    if (this.pings.length >= PINGS_MAX) return false;
    if (!this.lastPing) return true;
    if (this.checks.isRunning) return this.checks.wantsPing(now);

    const newBytes = this.sentBytes - this.lastPing.bytes;
    switch (this.state.name) {
      case "free":
      case "silent":
        return now >= this.lastPing.at + PING_MS;
      case "draining":
        // One ping confirms the last bytes. When all are answered, another follows as the probe.
        return newBytes > 0 || this.pings.length === 0;
      case "probing":
        return false;
      case "windowed":
        // A full window opens only by an answer, so one ping must be under way. Otherwise a ping follows each quarter
        // of the window, which frees it gradually.
        if (this.isHolding) return this.pings.length === 0;
        return (
          newBytes >= Math.max(Math.floor(this.windowBytes / 4), PING_GAP_BYTES_MIN) ||
          (newBytes > 0 && now >= this.lastPing.at + WINDOW_PING_MS)
        );
    }
  }

  /** Records that a ping is being sent, whose answer will confirm all bytes sent so far. */
  pinged(now: number): void {
    if (this.bytes === 0) {
      // The path is empty, and idle time says nothing about its rate.
      this.confirmed = { bytes: this.confirmed.bytes, at: now };
      if (this.state.name === "draining") this.state = { name: "probing", at: now };
    }

    this.lastPing = { at: now, bytes: this.sentBytes, confirmedBefore: this.confirmed, mark: this.checks.pinged(now) };
    this.pings.push(this.lastPing);
  }

  /** Handles the answer to the oldest unanswered ping. */
  answered(now: number): void {
    const ping = this.pings.shift();
    if (!ping) return;
    this.confirmed = { bytes: ping.bytes, at: now };

    const takenMs = now - ping.at;
    this.measure(ping, takenMs, now);

    const finding = this.checks.answered(ping.mark, takenMs, this.roundTripMs ?? takenMs, now);
    // A check that overlapped an earlier one has nothing to add once the frames are limited.
    if (this.isNarrow) return;
    if (finding === "own-queue") this.state = { name: "draining" };
    if (finding === "longer-path") this.roundTripMs = takenMs;
  }

  /** Returns the state for this moment, from how overdue the oldest ping is and whether the window has expired. */
  private nextState(roundTripMs: number, now: number): State {
    const { state } = this;
    const [oldest] = this.pings;
    // A full window is meant to cause one queueing delay, so an answer is overdue only after twice that.
    const dueAt = oldest ? oldest.at + roundTripMs + 2 * queueMs(roundTripMs) : now;
    const unansweredMs = now - Math.max(dueAt, this.confirmed.at);
    if (unansweredMs > ANSWER_TIMEOUT_MS) return { name: "free" };

    if (!this.isNarrow) {
      const isSilent = unansweredMs > SILENCE_MS && now > this.heardAt + SILENCE_MS;
      return { name: isSilent && this.bytes > HARMLESS_BYTES ? "silent" : "free" };
    }
    // On a narrow path, an overdue answer means that a queue has built up again.
    if (now > dueAt) return { name: "draining" };

    // Frames follow the probe in a later millisecond, since sharing its packet would lengthen the measured round trip.
    if (state.name === "probing" && now > state.at) {
      return { name: "windowed", until: now + WINDOW_FOR_MS + 5 * roundTripMs, fullAt: now };
    }
    if (state.name !== "windowed") return state;
    if (now < state.until) return this.isHolding ? { ...state, fullAt: now } : state;

    // A window that is still needed is renewed, which begins with draining the path for a new probe.
    return { name: now < state.fullAt + QUIET_MS ? "draining" : "free" };
  }

  /** Updates the round trip and the window with the answer to `ping`. */
  private measure(ping: Ping, takenMs: number, now: number): void {
    const knownMs = this.roundTripMs ?? takenMs;
    const deliveredBytes = ping.bytes - ping.confirmedBefore.bytes;
    if (deliveredBytes === 0) {
      // The ping travelled alone, so it has measured the path's own round trip. One slow probe may have been lost and
      // sent again, so on a narrow path it is repeated once before it is believed.
      const hasSlowed = takenMs > knownMs + Math.floor(queueMs(knownMs) / 2);
      this.isProbeRepeated = hasSlowed && this.isNarrow && !this.isProbeRepeated;
      if (this.isProbeRepeated) {
        this.state = { name: "draining" };
        return;
      }

      // If even the empty path has become slower, holding frames back would gain nothing.
      this.roundTripMs = takenMs;
      if (hasSlowed) this.state = { name: "free" };
      return;
    }

    // The window is what the path delivers in the target time, at the rate that this answer shows.
    this.roundTripMs = Math.min(knownMs, takenMs);
    const targetMs = this.roundTripMs + queueMs(this.roundTripMs);
    const elapsedMs = Math.max(now - ping.confirmedBefore.at, 1);
    const windowBytes = Math.max(Math.floor((deliveredBytes * targetMs) / elapsedMs), WINDOW_BYTES_MIN);

    // A timely answer shows only a lower bound of the path's rate, so it takes a late one to shrink the window.
    if (takenMs > targetMs || windowBytes > this.windowBytes) this.windowBytes = windowBytes;
  }
}
