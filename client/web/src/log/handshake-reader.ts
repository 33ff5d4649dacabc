// Reads a channel's handshake log on one connection. It goes on from the last message that the device has applied, if
// the relay still has that message in that place. Otherwise it reads the whole log, and recognises known messages by
// their hashes.

import { hex, type Bytes } from "../bytes.js";
import { hash } from "../crypto.js";
import type { Channel } from "./channel.js";
import { PRESENT, type Place } from "./ledger.js";

/** The largest message that is copied for repairing a restored relay. The commits and Welcomes of 500 members fit. */
const COPY_BYTES_MAX = 512 * 1024;

/** A received handshake message, with its number and hash. */
export interface Item extends Place {
  message: Bytes;
  /** The room's epoch after the message, once it has been applied. */
  epochAfter?: number;
  /** Set if the reader limits the memory for this message itself, so that it does not count towards the backlog. */
  hasOwnBound?: boolean;
}

export abstract class HandshakeReader {
  /** The message that has been queued last. */
  latest: Item | undefined;
  protected queue: Item[] = [];

  /** The number that the next message should have, unless the whole log must be read. */
  private next: number | undefined;
  /** The last message that has arrived in sequence. */
  private last: Place | undefined;
  /**
   * The last message that an earlier connection has applied. The relay must send it first, to show that its log is
   * still the same, and then this is cleared.
   */
  private anchor: Place | undefined;
  /** The number from which the latest SUB has asked. A relay that cannot resume the log sends the earlier ones too. */
  private first = 0;
  /** Set from a SUB that asks for the whole log until its answer begins. */
  private startsOver = false;
  private hasReadWholeLog = false;
  /** While the whole log is being read, the hashes of the known messages in it. */
  private shown: Set<string> | undefined;
  /** The number after the highest one that has arrived since the last SUB's answer began. */
  private expected = Infinity;
  /** The highest number that has arrived ahead of another. */
  private highestOutOfOrder = 0;

  protected constructor(private readonly channel: Channel) {
    this.anchor = channel.state.lastHandshake;
    this.next = this.anchor?.seq;
  }

  /** Whether nothing more may be applied on this reading. Unless the device has stopped, both logs are read again. */
  abstract get mustStartOver(): boolean;

  /**
   * Whether messages have been passed over that will be needed later, so that the next connection must read them all.
   */
  protected abstract get isHoldingBack(): boolean;

  /** Makes the decisions that need the whole log. This runs inside a change, when the channel is up to date. */
  abstract settle(): Promise<void>;

  /** Whether to queue a message. `isKnown` says that the ledger has it from an earlier reading. */
  protected abstract isWanted(item: Item, isKnown: boolean): boolean;

  /** Applies one queued message. This runs inside a change. */
  protected abstract applyOne(item: Item): Promise<void>;

  /** Whether messages wait to be applied. */
  get hasNews(): boolean {
    return this.queue.length > 0;
  }

  /** Whether the next SUB would go on from the last message, and not read the whole log. */
  get knowsPlace(): boolean {
    return this.next !== undefined && !this.mustStartOver;
  }

  /** Whether the relay has not sent the `anchor`. After a SUB's answer, that means that the relay has been restored. */
  get hasMissedAnchor(): boolean {
    return this.anchor !== undefined;
  }

  /** Returns the number of the first message that the next SUB must ask for. */
  async prepare(): Promise<number> {
    const { ledger, state } = this.channel;
    // The place from an earlier connection is of no use to a reader that needs messages from before it.
    if (this.mustStartOver || (this.anchor && this.isHoldingBack)) this.forgetPlace();
    this.startsOver = this.next === undefined;
    // Recognising the known messages in the whole log takes all of the ledger, and not only its recent part.
    if (this.startsOver && state.ledger.hasHandshakes) await ledger.recall();

    this.first = this.next ?? 0;
    return this.first;
  }

  /** Notes that the answer to a SUB begins, and resets the reader if that answer has the whole log. */
  begin(): void {
    this.expected = this.first;
    if (!this.startsOver) return;
    this.startsOver = false;
    this.hasReadWholeLog = true;
    this.channel.state.lastHandshake = undefined;
    this.shown ??= new Set();
    this.next = 0;
    this.last = undefined;
    this.restart();
  }

  /** Makes the next SUB ask for the whole log. */
  forgetPlace(): void {
    this.anchor = undefined;
    this.next = undefined;
  }

  /**
   * Makes the next SUB ask for the whole log, unless this connection has read all of it already. Call it on any sign
   * that the relay has been restored, because the anchor can be back in its place while the messages before it have
   * changed.
   */
  doubtPlace(): void {
    if (!this.hasReadWholeLog) this.forgetPlace();
  }

  /**
   * Notes a message's number, and returns whether it has arrived ahead of an earlier one, as can happen with the
   * acknowledgement of an own message. Each number is reported only once: if it is ahead on the next reading too, the
   * relay withholds the earlier one, and waiting would be in vain.
   */
  hasOvertaken(seq: number): boolean {
    const isNews = seq > this.expected && seq > this.highestOutOfOrder;
    if (isNews) this.highestOutOfOrder = seq;
    this.expected = Math.max(this.expected, seq + 1);
    return isNews;
  }

  /**
   * Takes a message from the relay, and returns its item if it has been queued for `apply`. `hasRoom` is false while
   * the caller is dropping frames, as with a full backlog. The message is then dropped too, and the whole log is read
   * again later.
   */
  offer(seq: number, message: Bytes, hasRoom: boolean): Item | undefined {
    const { ledger } = this.channel;
    if (seq < this.first) return undefined;
    const item = { seq, hash: hex(hash(message)), message };

    // Nothing is taken before the anchor has come, and the anchor itself has been applied already.
    if (this.anchor) {
      if (seq !== this.anchor.seq || item.hash !== this.anchor.hash) return undefined;
      this.anchor = undefined;
      this.advancePlace(item);
      return undefined;
    }

    this.advancePlace(item);
    const isKnown = ledger.kindOf(item.hash) !== undefined;
    // A known message is recorded as still being at the relay, so that `noteLosses` does not take it for lost.
    if (isKnown) this.note(item, false);
    if (!hasRoom) this.forgetPlace();
    if (!hasRoom || !this.isWanted(item, isKnown)) return undefined;

    this.queue.push(item);
    this.latest = item;
    return item;
  }

  /** Applies messages in the relay's order, for as long as `shouldContinue` says so. This runs inside a change. */
  async apply(shouldContinue: () => boolean): Promise<void> {
    while (this.queue.length > 0 && shouldContinue() && !this.mustStartOver) {
      const item = this.queue.shift() as Item;
      await this.applyOne(item);
      item.epochAfter ??= this.channel.epoch;
      this.savePlace(item);
    }
    // With an empty queue, the place also moves past the messages that were not wanted.
    this.savePlace(this.queue.length === 0 ? this.last : undefined);
  }

  /**
   * After a reading of the whole log, marks the messages that it lacked as lost, so that this device publishes its
   * copies of them again. This runs inside a change.
   */
  noteLosses(): void {
    const { shown } = this;
    const { ledger } = this.channel;
    if (!shown) return;

    for (const hash of ledger.handshakes()) {
      if (!shown.has(hash)) ledger.noteLost(hash);
    }
    this.shown = undefined;
  }

  /** Prepares for a replay of the whole log. */
  protected restart(): void {
    this.queue = [];
    this.latest = undefined;
  }

  /** Records in the ledger that the relay has a message, with a copy if one is wanted and the message is new. */
  protected note({ hash, message }: Item, isWorthACopy: boolean): void {
    const { ledger } = this.channel;
    const isCopied = isWorthACopy && message.length <= COPY_BYTES_MAX && !ledger.kindOf(hash);
    ledger.note(hash, "handshake", PRESENT, isCopied ? message : undefined);
    this.shown?.add(hash);
  }

  /**
   * Moves the reader's place past a message that has the next number. A lower number only acknowledges a repeated
   * message, and is ignored. A higher one shows that something was skipped, so the whole log must be read.
   */
  private advancePlace({ seq, hash }: Item): void {
    if (this.next === undefined || seq < this.next) return;
    if (seq > this.next) return this.forgetPlace();
    this.next++;
    this.last = { seq, hash };
  }

  /**
   * Saves the last applied message as the place from which the next connection resumes. Clears that place instead if
   * the next connection must read the whole log.
   */
  private savePlace(place: Place | undefined): void {
    const { state } = this.channel;
    // The whole log is needed if the place is lost, if a whole reading has not been checked for losses yet, or if
    // skipped messages will be needed. Otherwise the place only moves forwards, and only within what has arrived in
    // sequence.
    if (this.next === undefined || this.shown || this.isHoldingBack) {
      state.lastHandshake = undefined;
    } else if (place && place.seq < this.next && place.seq > (state.lastHandshake?.seq ?? -1)) {
      state.lastHandshake = { seq: place.seq, hash: place.hash };
    }
  }
}
