// Reads the group's two logs on one connection: first what this device has missed, a page at a time, and then what
// arrives (docs/protocol/session.md). On the way it finds out what the relay has lost.

import { hex } from "../bytes.js";
import { asBytes, asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { decodeEnvelope, Tag, type Envelope, type Frame } from "../relay/frames.js";
import type { Device } from "./device.js";
import { expireKeys } from "./epochs.js";
import { HandshakeReader } from "./handshake-reader.js";
import { receiveEnvelope } from "./inbox.js";
import type { Place } from "./ledger.js";

/** Frames beyond this backlog are dropped and fetched again. It holds a page and a long log of handshakes. */
const BACKLOG_BYTES_MAX = 32 * 1024 * 1024;
const FRAME_OVERHEAD_BYTES = 256;

/** A busy relay may answer with an empty page. After this many, the rest is taken to be withheld. */
const EMPTY_PAGES_MAX = 3;

/** Each attempt to find an envelope that the relay still has goes back this many times as far as the one before. */
const STEP_BACK_FACTOR = 8;

/** Envelopes for epochs that this device has not reached are held up to this size, in case their commits follow. */
const EARLY_BYTES_MAX = 4 * 1024 * 1024;

interface Push {
  seq: number;
  envelope?: Envelope;
}

export class Subscription {
  /** Whether the device has read all that the relay holds, and so knows the current epoch. */
  isLive = false;

  private pushes: Push[] = [];
  private early: Envelope[] = [];
  private readonly handshakes: HandshakeReader;
  private backlogBytes = 0;
  private hasSkipped = false;
  private isDrainDue = false;
  /** The relay's last number when the current page was asked for. */
  private head = 0;
  /** A relay cannot go back in time without ending its connections, so it is checked once on each. */
  private hasCheckedRelay = false;

  constructor(
    private readonly device: Device,
    private readonly connection: Connection,
  ) {
    this.handshakes = new HandshakeReader(device);
  }

  /** Reads pages until the device is up to date. If it has to start over, as after a Welcome, this must be called again. */
  async catchUp(): Promise<void> {
    const { device, handshakes } = this;
    await device.settled();
    const { start, expected } = await this.requestFirstPage();
    let from = start;
    let emptyPages = 0;

    for (;;) {
      // Live envelopes follow the page, and must wait if more pages lie between.
      const page = this.pushes.filter(({ seq }) => seq <= this.head);
      const last = page.at(-1)?.seq ?? 0;
      if (last <= from) emptyPages++;
      const hasMore = device.group !== undefined && this.head > Math.max(last, from) && emptyPages < EMPTY_PAGES_MAX;
      if (!hasMore && !this.hasSkipped) break;

      await device.change(async () => {
        this.noteLosses(expected, page, last);
        await this.apply(page, this.hasSkipped);
      });
      if (handshakes.mustStartOver) return;
      if (device.group) from = Math.max(from, last);
      await this.requestPage(from);
    }

    await device.change(async () => {
      device.state.cursor = Math.min(device.state.cursor, from);
      this.noteLosses(expected, this.pushes, Infinity);
      if (!this.hasCheckedRelay) handshakes.noteLosses();
      this.hasCheckedRelay = true;
      await this.applyAll();
    });
  }

  receive({ tag, fields }: Frame): void {
    if (tag === Tag.SUB_ACK) {
      // No SUB asks from 0, so a head of 0 is the relay's notice that it has skipped envelopes.
      const head = asUint(fields[1]);
      if (head === 0) return this.fallBehind();
      this.head = head;
      this.pushes = [];
      this.handshakes.restart();
      return;
    }

    const bytes = asBytes(fields.at(-1));
    if (tag === Tag.HANDSHAKE) {
      this.device.state.nextHandshake = asUint(fields[1]) + 1;
      if (!this.handshakes.offer(bytes, !this.hasSkipped)) return;
    } else if (!this.hasSkipped) {
      this.pushes.push(decodeEnvelope(bytes));
    }

    this.backlogBytes += bytes.length + FRAME_OVERHEAD_BYTES;
    if (this.backlogBytes > BACKLOG_BYTES_MAX) this.fallBehind();
    this.drain();
  }

  /**
   * Asks for the page that begins with an envelope which this device has seen, and goes further back for as long as the
   * relay lacks that envelope. Returns where the page starts, and the known envelopes that should follow from there.
   */
  private async requestFirstPage(): Promise<{ start: number; expected: Place[] }> {
    const wanted = this.firstWanted();
    const known = this.hasCheckedRelay ? [] : this.device.ledger.envelopes();
    let at = known.findLastIndex(({ seq }) => seq <= wanted);
    let start = known[at]?.seq ?? wanted;

    for (let step = STEP_BACK_FACTOR; ; step *= STEP_BACK_FACTOR) {
      await this.requestPage(start);
      const anchor = known[at];
      const isThere = ({ seq, envelope }: Push) =>
        seq === anchor?.seq && envelope && hex(envelope.hash) === anchor.hash;
      if (!anchor || this.pushes.some(isThere)) return { start, expected: known.slice(Math.max(0, at)) };

      at -= step;
      start = known[at]?.seq ?? 1;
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
    const oldestEpoch = Math.min(group?.epoch ?? 0, ...(group?.pastEpochs ?? []));
    const repairable = [...holes, ...Object.values(state.awaited)].filter(({ epoch }) => epoch >= oldestEpoch);
    return Math.max(
      1,
      repairable.reduce((first, { afterSeq }) => Math.min(first, afterSeq), state.cursor),
    );
  }

  /** Takes the envelopes up to the number `last` out of `expected`, and marks those that the page lacks. */
  private noteLosses(expected: Place[], page: Push[], last: number): void {
    const shown = new Set(page.flatMap(({ envelope }) => (envelope ? hex(envelope.hash) : [])));
    const later = expected.findIndex(({ seq }) => seq > last);
    for (const { hash } of expected.splice(0, later < 0 ? expected.length : later)) {
      if (!shown.has(hash)) this.device.ledger.noteLost(hash);
    }
  }

  private fallBehind(): void {
    if (this.hasSkipped) return;
    this.hasSkipped = true;
    this.isLive = false;
    this.device.notify();
  }

  /** Applies everything that has arrived by the time that the change runs, so a burst costs only one save. */
  private drain(): void {
    if (!this.isLive || this.isDrainDue) return;
    this.isDrainDue = true;
    const drained = this.device.change(async () => {
      this.isDrainDue = false;
      if (this.isLive) await this.applyAll();
    });

    // A change fails only when the device stops, which ends the connection too.
    drained.catch(() => undefined);
  }

  /** Applies all that has arrived. The device is then live, unless it has to read again. */
  private async applyAll(): Promise<void> {
    const { device, handshakes } = this;
    this.backlogBytes = 0;
    await this.apply(this.pushes.splice(0), true);
    if (this.hasSkipped || handshakes.mustStartOver) return this.fallBehind();

    if (device.group && !device.state.isRemoved) {
      await handshakes.settle(device.group);
      expireKeys(device);
    }
    this.becomeLive();
  }

  private becomeLive(): void {
    this.isLive = !this.hasSkipped;
    if (this.backlogBytes > 0) this.drain();
  }

  /**
   * A commit is applied only when an envelope needs its epoch, or at the end. The relay sends all commits first, and
   * the history should show each change of the members where it happened.
   */
  private async apply(pushes: Push[], isEnd: boolean): Promise<void> {
    const { device, handshakes } = this;
    if (!device.group) return handshakes.apply(() => true);

    for (const { seq, envelope } of pushes) {
      if (envelope) {
        await handshakes.apply(() => envelope.epoch > this.epoch);
        if (device.state.isRemoved || handshakes.mustStartOver) return;
        await this.receiveEarly();
        await receiveEnvelope(device, envelope);
        if (envelope.epoch > this.epoch) this.holdEarly(envelope);
      }
      device.state.cursor = seq;
    }

    if (!isEnd) return;
    await handshakes.apply(() => true);
    if (!device.state.isRemoved && !handshakes.mustStartOver) await this.receiveEarly();
  }

  private get epoch(): number {
    return this.device.group?.epoch ?? 0;
  }

  /** What does not fit leaves a gap, which the next connection fills. */
  private holdEarly(envelope: Envelope): void {
    const heldBytes = this.early.reduce((sum, { ct }) => sum + ct.length + FRAME_OVERHEAD_BYTES, 0);
    if (heldBytes < EARLY_BYTES_MAX) this.early.push(envelope);
  }

  private async receiveEarly(): Promise<void> {
    const due = this.early.filter(({ epoch }) => epoch <= this.epoch);
    if (due.length === 0) return;
    this.early = this.early.filter(({ epoch }) => epoch > this.epoch);
    for (const envelope of due) await receiveEnvelope(this.device, envelope);
  }
}
