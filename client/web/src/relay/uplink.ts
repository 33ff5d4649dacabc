// Decides which call frames to drop on a narrow uplink, so that speech has gaps instead of a growing delay.
//
// A page cannot see the queues in the kernel and the network. But a ping waits in them too, so its answer confirms the
// frames before it. Only as many frames may be unconfirmed as the path has lately delivered in a round trip and a little.

import type { Transport } from "./transport.js";

const FRAMES_PER_PING = 3;

/** A call is assumed to get this rate until the first second has shown the real one. */
const FRAMES_PER_SECOND = 50;
const SECOND_MS = 1000;

/** For this long after a dropped frame, the uplink counts as full. */
const GATHER_FOR_MS = 2000;

/**
 * How long a frame may queue. Beside datagrams, a lost ping is sent again while the frames flow on, and the browser
 * drops old datagrams itself, so the allowance is larger.
 */
const QUEUE_MS: Record<Transport, number> = { websocket: 80, webtransport: 200 };

export class Uplink {
  private unconfirmed = 0;
  private unpinged = 0;
  private shortestRoundTripMs = Infinity;
  private confirmations: { at: number; frames: number }[] = [];
  private startedAt = -Infinity;
  private lastFrameAt = -Infinity;
  private droppedAt = -Infinity;

  constructor(private readonly transport: Transport) {}

  get needsPing(): boolean {
    return this.unpinged >= FRAMES_PER_PING;
  }

  /** Whether frames should leave together with the next ping. In packets of their own, a third of the bytes are headers. */
  shouldGather(now: number): boolean {
    return this.transport === "websocket" && now - this.droppedAt < GATHER_FOR_MS;
  }

  /** Whether a frame may be sent now. If so, it counts as sent. */
  admit(now: number): boolean {
    // After a pause, the absence of confirmations says nothing about the path.
    if (now - this.lastFrameAt > SECOND_MS) this.startedAt = now;
    this.lastFrameAt = now;

    if (this.unconfirmed >= this.window(now)) {
      this.droppedAt = now;
      return false;
    }
    this.unconfirmed++;
    this.unpinged++;
    return true;
  }

  /** Returns the number of frames that a ping sent now will confirm. */
  takeUnpinged(): number {
    const frames = this.unpinged;
    this.unpinged = 0;
    return frames;
  }

  confirmed(frames: number, now: number): void {
    this.unconfirmed -= frames;
    this.confirmations.push({ at: now, frames });
  }

  measured(roundTripMs: number): void {
    this.shortestRoundTripMs = Math.min(this.shortestRoundTripMs, roundTripMs);
  }

  private window(now: number): number {
    const roundTripMs = Number.isFinite(this.shortestRoundTripMs) ? this.shortestRoundTripMs : 0;
    this.confirmations = this.confirmations.filter(({ at }) => now - at < SECOND_MS);
    const delivered = this.confirmations.reduce((sum, { frames }) => sum + frames, 0);
    const rate = now - this.startedAt < SECOND_MS + roundTripMs ? FRAMES_PER_SECOND : delivered;

    // The first term keeps a ping on its way at all times, and lets the rate grow again when the path widens.
    return FRAMES_PER_PING + (rate * (roundTripMs + QUEUE_MS[this.transport])) / SECOND_MS;
  }
}
