// A jitter buffer. Frames arrive unevenly and out of order, and leave in order, each with the time at which to play it.
// All times are in seconds.

const FRAME_S = 0.02;

/** The decoder needs this much time before a frame is played. */
const LEAD_S = 0.02;

/** The delay begins at the minimum, grows whenever a frame is late, and shrinks again when none has needed it. */
const DELAY_S_MIN = 0.06;
const DELAY_S_MAX = 0.3;
const SHRINK_EVERY_S = 2;

export class JitterBuffer {
  private readonly waiting = new Map<number, Uint8Array>();
  /** When frame 0 would be played. Each later frame follows `FRAME_S` after the one before. */
  private origin = -Infinity;
  private nextSeq = 0;
  /** The least time that a frame has had to spare since `spareSince`. */
  private leastSpare = Infinity;
  private spareSince = 0;

  get isEmpty(): boolean {
    return this.waiting.size === 0;
  }

  add(seq: number, data: Uint8Array, now: number): void {
    const spare = this.playAt(seq) - now;

    // This is the first frame, or the sender has paused or started again, or a backlog has arrived at once.
    if (Math.abs(spare) > DELAY_S_MAX) {
      this.waiting.clear();
      this.origin = now + DELAY_S_MIN - seq * FRAME_S;
      this.nextSeq = seq;
    }
    if (seq < this.nextSeq) return;
    this.waiting.set(seq, data);

    // A late frame moves all later ones back. The listener hears one gap, and the next such delay is absorbed.
    if (this.playAt(seq) - now < LEAD_S) this.origin = now + LEAD_S - seq * FRAME_S;
    this.shrink(this.playAt(seq) - now, now);
  }

  /** Removes the frames that are next in order, and those whose missing predecessors cannot be waited for any longer. */
  takeDue(now: number): { seq: number; data: Uint8Array; playAt: number }[] {
    const due = [];
    for (const [seq, data] of [...this.waiting].sort(([a], [b]) => a - b)) {
      if (seq > this.nextSeq && this.playAt(seq) - now > LEAD_S) break;
      this.waiting.delete(seq);
      if (seq < this.nextSeq) continue;
      this.nextSeq = seq + 1;
      due.push({ seq, data, playAt: this.playAt(seq) });
    }
    return due;
  }

  private playAt(seq: number): number {
    return this.origin + seq * FRAME_S;
  }

  /** Skips as many frames as all recent ones have had to spare. */
  private shrink(spare: number, now: number): void {
    this.leastSpare = Math.min(this.leastSpare, spare);
    if (now - this.spareSince < SHRINK_EVERY_S) return;

    const frames = Math.floor((this.leastSpare - DELAY_S_MIN) / FRAME_S);
    if (frames > 0) {
      this.origin -= frames * FRAME_S;
      this.nextSeq += frames;
    }
    this.leastSpare = Infinity;
    this.spareSince = now;
  }
}
