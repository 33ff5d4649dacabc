// Limits how many bytes of a call may be on their way to the relay, once a check has shown that they queue.
//
// A page cannot see the queues in the kernel and the network. But a ping waits in them too, so its answer confirms the
// bytes before it. This file follows media/src/unconfirmed.rs, which explains the states and gives the reason for each
// constant. Both are tested against media/tests/uplink-cases.txt. Times are whole milliseconds.

import { Checks, type Mark } from "./check.js";

const PING_MS = 200;
const WINDOW_PING_MS = 100;
const PING_GAP_BYTES_MIN = 450;
const PINGS_MAX = 64;
const QUEUE_MS_MIN = 100;
const QUEUE_MS_MAX = 250;
const WINDOW_BYTES_MIN = 600;
const HARMLESS_BYTES = 2048;
const WINDOW_FOR_MS = 5000;
const QUIET_MS = 2000;
const SILENCE_MS = 4000;
const ANSWER_TIMEOUT_MS = 8000;

/**
 * How frames are limited.
 *
 * - `free`: not at all.
 * - `silent`: all are held back, because the relay has stopped answering.
 * - `draining`: all are held back until the path's queue is empty.
 * - `probing`: a ping has just been sent on the empty path, to measure its round trip.
 * - `windowed`: only a window of bytes may be unconfirmed.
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
    if (roundTripMs === undefined) return;
    this.state = this.nextState(roundTripMs, now);

    if (this.isNarrow) this.checks.noteNarrow(now);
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
        return newBytes > 0 || this.pings.length === 0;
      case "probing":
        return false;
      case "windowed":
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
    if (this.isNarrow) return;
    if (finding === "own-queue") this.state = { name: "draining" };
    if (finding === "longer-path") this.roundTripMs = takenMs;
  }

  /** Returns the state for this moment, from how overdue the oldest ping is and whether the window has expired. */
  private nextState(roundTripMs: number, now: number): State {
    const { state } = this;
    const [oldest] = this.pings;
    const dueAt = oldest ? oldest.at + roundTripMs + 2 * queueMs(roundTripMs) : now;
    const unansweredMs = now - Math.max(dueAt, this.confirmed.at);
    if (unansweredMs > ANSWER_TIMEOUT_MS) return { name: "free" };

    if (!this.isNarrow) {
      const isSilent = unansweredMs > SILENCE_MS && now > this.heardAt + SILENCE_MS;
      return { name: isSilent && this.bytes > HARMLESS_BYTES ? "silent" : "free" };
    }
    if (now > dueAt) return { name: "draining" };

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
      // The ping travelled alone. One slow probe may have been lost and sent again, so it is repeated.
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
