// Reads the group's two logs on one connection: first what this device has missed, a page at a time, and then what
// arrives (docs/protocol/session.md).

import type { Bytes } from "../bytes.js";
import { asBytes, asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { decodeEnvelope, Tag, type Envelope, type Frame } from "../relay/frames.js";
import type { Device } from "./device.js";
import { PAST_EPOCHS } from "./group.js";
import { receiveEnvelope, receiveHandshake } from "./inbox.js";

/** Frames beyond this backlog are dropped and fetched again. It holds a page and a long log of handshakes. */
const BACKLOG_BYTES_MAX = 32 * 1024 * 1024;
const FRAME_OVERHEAD_BYTES = 256;

/** A busy relay may answer with an empty page. After this many, the rest is taken to be withheld. */
const EMPTY_PAGES_MAX = 3;

interface Push {
  seq: number;
  envelope?: Envelope;
}

export class Subscription {
  /** Whether the device has read all that the relay holds, and so knows the current epoch. */
  isLive = false;

  private pushes: Push[] = [];
  private readonly handshakes = new Map<number, Bytes>();
  private backlogBytes = 0;
  private hasSkipped = false;
  private isDrainDue = false;
  /** The relay's last number when the current page was asked for. */
  private head = 0;

  constructor(
    private readonly device: Device,
    private readonly connection: Connection,
  ) {}

  /** Reads pages until the device is up to date. */
  async catchUp(): Promise<void> {
    const { device } = this;
    let from = this.firstWanted();
    let emptyPages = 0;

    for (;;) {
      await this.requestPage(from);

      // Live envelopes follow the page, and must wait if more pages lie between.
      const page = this.pushes.filter(({ seq }) => seq <= this.head);
      const last = page.at(-1)?.seq ?? 0;
      if (last <= from) emptyPages++;
      const hasMore = device.group !== undefined && this.head > Math.max(last, from) && emptyPages < EMPTY_PAGES_MAX;
      if (!hasMore && !this.hasSkipped) break;

      const wasMember = device.group !== undefined;
      await device.change(() => this.apply(page, this.hasSkipped));
      if (wasMember) from = Math.max(from, last);
    }

    this.isLive = true;
    await this.drain();
  }

  receive({ tag, fields }: Frame): void {
    if (tag === Tag.SUB_ACK) {
      // No SUB asks from 0, so a head of 0 is the relay's notice that it has skipped envelopes.
      const head = asUint(fields[1]);
      if (head === 0) return this.fallBehind();
      this.head = head;
      // The page that follows repeats every handshake.
      this.pushes = [];
      this.handshakes.clear();
      return;
    }

    const bytes = asBytes(fields.at(-1));
    if (tag === Tag.HANDSHAKE && asUint(fields[1]) < this.device.state.nextHandshake) return;
    this.backlogBytes += bytes.length + FRAME_OVERHEAD_BYTES;
    if (this.backlogBytes > BACKLOG_BYTES_MAX) this.fallBehind();
    if (this.hasSkipped) return;

    if (tag === Tag.HANDSHAKE) this.handshakes.set(asUint(fields[1]), bytes);
    else this.pushes.push(decodeEnvelope(bytes));
    if (this.isLive && !this.isDrainDue) {
      // A change fails only when the device stops, which ends the connection too.
      this.drain().catch(() => undefined);
    }
  }

  private async requestPage(from: number): Promise<void> {
    this.hasSkipped = false;
    this.backlogBytes = 0;
    await this.connection.post({ tag: Tag.SUB, fields: [this.device.state.group, from] });
  }

  /** Begins at the last envelope that was read, or before a gap whose messages could still be decrypted. */
  private firstWanted(): number {
    const { group, holes, state } = this.device;
    const repairable = holes.filter(({ epoch }) => group && epoch >= group.epoch - PAST_EPOCHS);
    return Math.max(
      1,
      repairable.reduce((first, { afterSeq }) => Math.min(first, afterSeq), state.cursor),
    );
  }

  private fallBehind(): void {
    if (this.hasSkipped) return;
    this.hasSkipped = true;
    this.isLive = false;
    this.device.notify();
  }

  /** Applies everything that has arrived by the time that the change runs, so a burst costs only one save. */
  private drain(): Promise<void> {
    this.isDrainDue = true;
    return this.device.change(async () => {
      this.isDrainDue = false;
      if (!this.isLive) return;
      this.backlogBytes = 0;
      await this.apply(this.pushes.splice(0), true);
    });
  }

  /**
   * A commit is applied only when an envelope needs its epoch, or at the end. The relay sends all commits first, and
   * applying them at once would discard the keys of the epochs that a long absence spans.
   */
  private async apply(pushes: Push[], isEnd: boolean): Promise<void> {
    const { device } = this;
    if (!device.group) {
      await this.applyHandshakes(() => device.group === undefined);
      return;
    }

    for (const { seq, envelope } of pushes) {
      if (envelope) {
        await this.applyHandshakes(() => envelope.epoch > (device.group?.epoch ?? 0));
        if (device.state.isRemoved) return;
        await receiveEnvelope(device, envelope);
      }
      device.state.cursor = Math.max(device.state.cursor, seq);
    }

    if (isEnd) await this.applyHandshakes(() => true);
  }

  private async applyHandshakes(isWanted: () => boolean): Promise<void> {
    const { device } = this;
    while (isWanted() && !device.state.isRemoved) {
      const seq = device.state.nextHandshake;
      const message = this.handshakes.get(seq);
      if (!message) {
        // An honest relay leaves no gap in these numbers, so whatever remains can never be applied.
        if (this.isLive) this.handshakes.clear();
        return;
      }

      const wasMember = device.group !== undefined;
      device.state.nextHandshake++;
      await receiveHandshake(device, message);
      this.handshakes.delete(seq);
      if (!wasMember && device.group) this.fallBehind();
    }
  }
}
