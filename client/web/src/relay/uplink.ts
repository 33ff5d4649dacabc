// Sends a call's frames, and drops some on a narrow uplink so that speech has gaps instead of a growing delay.

import type { Bytes } from "../bytes.js";
import type { Transport } from "./transport.js";
import { Unconfirmed } from "./unconfirmed.js";

/** How long the pause of a check (check.ts) holds frames back if the speaker stops. Normally a later frame ends it. */
const HELD_MS_MAX = 160;

/** How many frames a pause holds back. No call produces more in that time. */
const HELD_FRAMES_MAX = 64;

/** The longest that a frame waits for others to share a packet with. */
const GATHER_MS_MAX = 100;

/** What an uplink needs of its connection. */
export interface Outlet {
  readonly transport: Transport;
  sendFrame(frame: Bytes): void;
  /** Sends a ping, and calls `answered` when the relay has dealt with everything before it. */
  ping(answered: () => void): void;
}

export class Uplink {
  private readonly unconfirmed = new Unconfirmed();
  /** The frames that a pause holds back. They do not count as sent yet. */
  private readonly held: Bytes[] = [];
  /** The frames that count as sent, and wait to share a packet. */
  private readonly gathered: Bytes[] = [];
  private timer: ReturnType<typeof setTimeout> | undefined;

  /** `clock` returns whole milliseconds. */
  constructor(
    private readonly outlet: Outlet,
    private readonly clock = () => Math.floor(performance.now()),
  ) {}

  /** Sends a frame now or after a short wait. Returns `false` if it was dropped. */
  send(frame: Bytes): boolean {
    const { unconfirmed } = this;
    const now = this.clock();
    unconfirmed.advance(now);
    if (unconfirmed.wantsPing(now)) {
      // The ping's answer confirms all that counts as sent, so the gathered frames must leave before it.
      this.sendGathered();
      unconfirmed.pinged(now);
      this.outlet.ping(() => unconfirmed.answered(this.clock()));
    }

    // A check's pause only delays frames, as many as fit. Any other hold means a full or dead path, and drops them.
    const isDropped = unconfirmed.isPausing ? this.held.length >= HELD_FRAMES_MAX : unconfirmed.isHolding;
    if (!isDropped) this.held.push(frame);
    if (unconfirmed.isPausing) {
      this.timer ??= setTimeout(() => this.flush(), HELD_MS_MAX);
      return !isDropped;
    }

    // On a narrow path, a WebSocket's frames leave together with the next ping. In packets of their own, a third of the
    // bytes would be headers. A dropped frame ends the gathering, since nothing more can join it for now.
    if (unconfirmed.isNarrow && !isDropped && this.outlet.transport === "websocket") {
      this.gatherHeld();
      this.timer ??= setTimeout(() => this.flush(), GATHER_MS_MAX);
    } else {
      this.flush();
    }
    return !isDropped;
  }

  /** Notes that a frame has come from the relay, which shows that the path is not down. */
  heard(): void {
    this.unconfirmed.heard(this.clock());
  }

  private flush(): void {
    this.gatherHeld();
    this.sendGathered();
  }

  /** Counts the held frames as sent, and moves them to those that wait to share a packet. */
  private gatherHeld(): void {
    for (const frame of this.held.splice(0)) {
      this.unconfirmed.sent(frame.length);
      this.gathered.push(frame);
    }
  }

  private sendGathered(): void {
    clearTimeout(this.timer);
    this.timer = undefined;
    for (const frame of this.gathered.splice(0)) this.outlet.sendFrame(frame);
  }
}
