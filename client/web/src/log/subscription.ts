// Reads a channel's two logs on one connection: first what this device has missed, a page at a time, and then what
// arrives (docs/protocol/session.md). On the way it finds out what the relay has lost.
//
// A *barrier* is a point in this reading at which the device has all envelopes that were stored when an epoch began.
// The end of a catch-up is one. In the room, so is a commit that arrives live, because the relay sends a group's frames
// in the order in which it stores them. Keys are deleted, and a removed member's envelopes are refused, only after a
// barrier, so that neither loses a message.

import { hex, type Bytes } from "../bytes.js";
import type { Envelope, Push } from "../relay/frames.js";
import type { Channel } from "./channel.js";
import type { HandshakeReader, Item } from "./handshake-reader.js";
import { openAhead, receiveEnvelope } from "./inbox.js";
import type { Place } from "./ledger.js";
import { lostAmong } from "./restore.js";

/**
 * How many bytes of frames may wait to be applied, which is enough for a page and a long log of handshakes. Further
 * frames are dropped and fetched again.
 */
const BACKLOG_BYTES_MAX = 32 * 1024 * 1024;
/** What a held frame is taken to cost in memory besides its content, so that tiny ones count against the limits too. */
export const FRAME_OVERHEAD_BYTES = 256;

/** After how many empty pages in a row the rest of the log counts as withheld. A busy relay may send one or two. */
const EMPTY_PAGES_MAX = 3;

/** Each attempt to find an envelope that the relay still has goes back this many times as far as the one before. */
const STEP_BACK_FACTOR = 8;

/** Envelopes whose keys this device does not have yet are held up to this size, in case those follow. */
const EARLY_BYTES_MAX = 4 * 1024 * 1024;

/** This many envelopes are decrypted ahead of the one whose turn it is. That is a whole page. */
const OPEN_AHEAD = 256;

/** A cursor that asks for no stored envelope. */
const BEYOND_ALL = Number.MAX_SAFE_INTEGER;

/** What a subscription needs from the others on its connection. */
export interface Feed {
  /** Sends a SUB, and returns when its answer has ended. */
  request(from: number, firstHandshake: number): Promise<void>;
  /** Applies what the channel depends on, and returns whether that is up to date. This runs inside a change. */
  prepare(): Promise<boolean>;
  /** Schedules a change that calls `applyAll`. */
  drain(): void;
}

/**
 * A received envelope. If it has arrived live in the room, `follows` is the last handshake message queued before it.
 */
interface Arrived extends Push {
  follows?: Item | undefined;
}

export class Subscription {
  /** Whether the device has read all that the relay holds, and so knows the current keys. */
  isLive = false;
  /**
   * The channel's `oldestEpoch` when the last complete catch-up began. Nothing from before that is still to be read.
   */
  clearedEpoch = 0;

  private pushes: Arrived[] = [];
  /** The envelopes that have arrived before their keys. */
  private early: Envelope[] = [];
  private backlogBytes = 0;
  /** Set if frames may have been missed since the last SUB, so that another is needed. */
  private hasSkipped = false;
  /** The relay's last number when the current page was asked for. */
  private head = 0;
  /**
   * Whether this connection has checked the relay for lost envelopes. Once is enough, since a restore ends all
   * connections.
   */
  private hasCheckedRelay = false;
  /** The numbers of own envelopes beyond the cursor. The relay does not push those to their author. */
  private readonly stored = new Set<number>();

  constructor(
    readonly channel: Channel,
    private readonly handshakes: HandshakeReader,
    private readonly feed: Feed,
  ) {}

  /** Whether anything has arrived that has not been applied. */
  get hasNews(): boolean {
    return this.backlogBytes > 0 || this.handshakes.hasNews;
  }

  /**
   * Reads pages until the channel is up to date. If it has to start over, as after a Welcome, this must be called
   * again.
   */
  async catchUp(): Promise<void> {
    const { channel, handshakes } = this;
    const { context, state } = channel;
    await context.turns.settled();
    const { epoch, oldestEpoch, fetchableGaps } = channel;
    // Reading starts at the cursor, or before the earliest gap to search. A guest that waits for its Welcome could
    // decrypt no envelope, and asks only for handshake messages.
    const wanted = Math.min(state.cursor, ...fetchableGaps.map(({ afterSeq }) => afterSeq));
    const { start, expected } = await this.requestFirstPage(channel.isJoined ? Math.max(1, wanted) : BEYOND_ALL);
    let from = start;
    let emptyPages = 0;

    for (;;) {
      // Live envelopes follow the page, and must wait if more pages lie between.
      const page = this.pushes.filter(({ seq }) => seq <= this.head);
      const last = page.at(-1)?.seq ?? 0;
      emptyPages = last <= from ? emptyPages + 1 : 0;
      const hasMore = this.head > Math.max(last, from) && emptyPages < EMPTY_PAGES_MAX;
      if (!hasMore && !this.hasSkipped) break;

      // The next page is fetched while this one is applied. If applying shows that the whole handshake log must be
      // read, the page is asked for again.
      from = Math.max(from, last);
      const { hasSkipped } = this;
      const mayPrefetch = !hasSkipped && handshakes.knowsPlace;
      const prefetched = mayPrefetch ? this.requestPage(from) : undefined;

      const applied = context.turns.change(async () => {
        if (!(await this.feed.prepare())) return false;
        this.noteLosses(expected, page, last);
        await this.apply(page, hasSkipped);
        return !handshakes.mustStartOver;
      });
      const [shouldContinue] = await Promise.all([applied, prefetched]);
      if (!shouldContinue) return;
      if (!prefetched || !handshakes.knowsPlace) await this.requestPage(from);
    }

    // The last page is applied together with what has arrived live behind it.
    await context.turns.change(async () => {
      // The cursor goes back to where that page began, since a restored relay's log may end below the saved cursor.
      state.cursor = Math.min(state.cursor, from);
      this.noteLosses(expected, this.pushes, Infinity);
      handshakes.noteLosses();
      this.hasCheckedRelay = true;
      await this.applyAll();
      if (!this.isLive) return;

      // The reading is complete. That is a barrier, and the gaps that it has searched for need no second search.
      channel.passBarrier(epoch);
      this.clearedEpoch = oldestEpoch;
      for (const gap of fetchableGaps) Object.assign(gap, { afterSeq: state.cursor, isFinal: true });
    });
    this.feed.drain();
  }

  /** Marks the channel as no longer up to date, which makes it catch up again. */
  fallBehind(): void {
    if (this.hasSkipped) return;
    this.hasSkipped = true;
    this.isLive = false;
    this.channel.context.turns.notify();
  }

  /** Starts a new page when its SUB_ACK arrives. `head` is the number of the relay's last envelope. */
  receiveHead(head: number): void {
    // The relay also sends a SUB_ACK unasked, with a head of 0, to say that it has skipped envelopes. An answer's head
    // is never below the number that its SUB has asked from, which is at least 1.
    if (head === 0) return this.fallBehind();
    this.head = head;
    this.pushes = [];
    this.handshakes.begin();
  }

  /** Queues a handshake message. In the room, one that arrives out of order starts a new catch-up. */
  receiveHandshake(seq: number, message: Bytes): void {
    // The first commit wins, so every member must apply the room's messages in the order of their numbers.
    if (this.channel.isRoom && this.handshakes.hasOvertaken(seq)) this.fallBehind();
    const item = this.handshakes.offer(seq, message, !this.hasSkipped);
    // The reader limits the memory for commits of future epochs itself, so those do not count here.
    if (item) this.addToBacklog(item.hasOwnBound ? 0 : message.length + FRAME_OVERHEAD_BYTES);
  }

  /** Queues an envelope, unless frames have been missed and it will be fetched again anyway. */
  receivePush(push: Push): void {
    const follows = this.isLive && this.channel.isRoom ? this.handshakes.latest : undefined;
    if (!this.hasSkipped) this.pushes.push(follows ? { ...push, follows } : push);
    this.addToBacklog((push.envelope?.ct.length ?? 0) + FRAME_OVERHEAD_BYTES);
  }

  /** Notes the number of an own envelope, so that the next connection does not download that. */
  noteStored(seq: number): void {
    if (seq > this.channel.state.cursor) this.stored.add(seq);
    this.moveCursor(this.channel.state.cursor);
  }

  /**
   * Applies all that has arrived. The channel is then live, unless it has to be read again. This runs inside a change.
   */
  async applyAll(): Promise<void> {
    const { channel, handshakes } = this;
    this.backlogBytes = 0;

    // The envelopes are taken first, so that every commit of the room that has come before them is applied before them.
    const pushes = this.pushes.splice(0);
    // A conversation cannot be applied while the room, from which its members follow, is not up to date.
    if (!(await this.feed.prepare())) return this.fallBehind();
    await this.apply(pushes, true);
    if (this.hasSkipped || handshakes.mustStartOver) return this.fallBehind();

    // The current epoch is a barrier only if no envelope waits. Commits that have arrived meanwhile may have been
    // applied, but not the envelopes that came before them.
    if (channel.isRoom && this.pushes.length === 0) channel.passBarrier(channel.epoch);
    // Settling a conversation shows gaps and drops surplus keys, so it waits until all that has arrived is applied.
    if (channel.isRoom || !this.hasNews) await handshakes.settle();
    this.becomeLive();
  }

  /**
   * Fetches the first page, and on the way tests whether the relay has lost envelopes. The page is asked to begin with
   * one that this device has seen. If the relay lacks that, ever earlier ones are tried. Returns where the page starts,
   * and the known envelopes that should follow from there.
   */
  private async requestFirstPage(wanted: number): Promise<{ start: number; expected: Place[] }> {
    const { ledger } = this.channel;
    let known = this.hasCheckedRelay ? [] : await ledger.envelopesFrom(wanted);
    let anchor = known.findLast(({ seq }) => seq <= wanted);
    let start = anchor?.seq ?? wanted;

    for (let step = STEP_BACK_FACTOR; ; step *= STEP_BACK_FACTOR) {
      await this.requestPage(start);
      const isAnchor = ({ seq, envelope }: Push) => seq === start && envelope && hex(envelope.hash) === anchor?.hash;
      if (!anchor || this.pushes.some(isAnchor)) return { start, expected: known.filter(({ seq }) => seq >= start) };

      // The relay lacks the envelope, so it has probably been restored, and its handshake log may have changed too.
      this.handshakes.doubtPlace();
      known = await ledger.envelopesFrom(0);
      anchor = known[known.findLastIndex(({ seq }) => seq <= start) - step];
      start = anchor?.seq ?? 1;
    }
  }

  /**
   * Fetches the page of envelopes from `from` on, with the handshake messages that are new. If the handshake log has
   * changed since it was last read, this asks again for all of that.
   */
  private async requestPage(from: number): Promise<void> {
    const { handshakes } = this;
    const firstHandshake = await handshakes.prepare();
    this.hasSkipped = false;
    this.backlogBytes = 0;
    await this.feed.request(from, firstHandshake);

    if (!handshakes.hasMissedAnchor) return;
    handshakes.forgetPlace();
    await this.requestPage(from);
  }

  /** Takes the envelopes up to the number `last` out of `expected`, and marks those that the relay has lost. */
  private noteLosses(expected: Place[], page: Push[], last: number): void {
    if (expected.length === 0) return;
    const shown = new Set(page.flatMap(({ envelope }) => (envelope ? hex(envelope.hash) : [])));
    const later = expected.findIndex(({ seq }) => seq > last);
    const missing = expected.splice(0, later < 0 ? expected.length : later).filter(({ hash }) => !shown.has(hash));

    const held = page.map(({ seq }) => seq);
    for (const { hash } of lostAmong(missing, held)) this.channel.ledger.noteLost(hash);
  }

  /** Counts a received frame against the backlog's limit, and has it applied soon if the channel is live. */
  private addToBacklog(bytes: number): void {
    this.backlogBytes += bytes;
    if (this.backlogBytes > BACKLOG_BYTES_MAX) this.fallBehind();
    if (this.isLive) this.feed.drain();
  }

  /** Marks the channel as up to date unless it must be read again, and schedules what has arrived meanwhile. */
  private becomeLive(): void {
    if (this.handshakes.mustStartOver) return this.fallBehind();
    this.isLive = !this.hasSkipped;
    if (this.hasNews) this.feed.drain();
  }

  /**
   * Applies envelopes in order, and moves the cursor past them. A handshake message is applied only when an envelope
   * needs it, or with `isEnd` after the last one. The relay sends all of them first, but the history should show each
   * change of the members where it happened.
   */
  private async apply(pushes: Arrived[], isEnd: boolean): Promise<void> {
    const { channel, handshakes } = this;
    // A guest can decrypt nothing yet, and only looks for its Welcome.
    if (!channel.isJoined) return handshakes.apply(() => true);

    let opened = 0;
    for (const [at, { seq, envelope, follows }] of pushes.entries()) {
      if (follows) await this.passBarrier(follows);
      if (envelope) await handshakes.apply(() => !channel.hasReached(envelope));
      if (handshakes.mustStartOver) return;

      if (envelope) {
        await this.receiveEarly();
        opened = await this.openAhead(pushes, Math.max(opened, at), at + OPEN_AHEAD);
        // An unreadable envelope may depend on a handshake message that a restored relay has put in an earlier place.
        if (!(await receiveEnvelope(channel, envelope))) handshakes.doubtPlace();
        if (!channel.hasReached(envelope)) this.holdEarly(envelope);
      }
      this.moveCursor(seq);
    }

    await handshakes.apply(() => isEnd);
    if (isEnd && !handshakes.mustStartOver) await this.receiveEarly();
  }

  /**
   * Applies the handshake messages up to `item`, and records its epoch as a barrier. The envelopes that arrived before
   * it must have been read.
   */
  private async passBarrier(item: Item): Promise<void> {
    const { channel, handshakes } = this;
    if (item.epochAfter === undefined) await handshakes.apply(() => item.epochAfter === undefined);
    // The item has no epoch if the reader has stopped before it or dropped it. There is no barrier then.
    if (item.epochAfter !== undefined) channel.passBarrier(item.epochAfter);
  }

  /**
   * Starts decrypting the envelopes from the index `first` up to `end`, and stops at one whose keys have not arrived.
   * Returns the index of the first that it has not started.
   */
  private async openAhead(pushes: Push[], first: number, end: number): Promise<number> {
    let at = first;
    for (; at < Math.min(end, pushes.length); at++) {
      const envelope = pushes[at]?.envelope;
      if (envelope && !this.channel.hasReached(envelope)) break;
      if (envelope) openAhead(this.channel, envelope);

      // Yielding staggers the envelopes. Otherwise all would advance in step, and the threads that check signatures
      // would be idle until the last is decrypted.
      await Promise.resolve();
    }
    return at;
  }

  /** Sets the cursor, and moves it past the own envelopes that follow directly. */
  private moveCursor(seq: number): void {
    const { state } = this.channel;
    state.cursor = seq;
    while (this.stored.delete(state.cursor + 1)) state.cursor++;
  }

  /** Holds an envelope until its keys arrive. One that does not fit leaves a gap, which the next connection fills. */
  private holdEarly(envelope: Envelope): void {
    const heldBytes = this.early.reduce((sum, { ct }) => sum + ct.length + FRAME_OVERHEAD_BYTES, 0);
    if (heldBytes < EARLY_BYTES_MAX) this.early.push(envelope);
  }

  /** Reads the held envelopes whose keys have arrived by now. */
  private async receiveEarly(): Promise<void> {
    const { channel } = this;
    const due = this.early.filter((envelope) => channel.hasReached(envelope));
    if (due.length === 0) return;
    this.early = this.early.filter((envelope) => !due.includes(envelope));
    for (const envelope of due) await receiveEnvelope(channel, envelope);
  }
}
