// One group at the relay, as a device follows it: that of the room, or that of a conversation within the room. The two
// differ in where their members and keys come from. Envelopes are read, sent and put back in the same way for both.

import type { Bytes } from "../bytes.js";
import type { Diagnose, Diagnostics } from "../diagnostics.js";
import type { Notice } from "../format/entries.js";
import type { SignedOrder } from "../format/order.js";
import type { Body } from "../format/payload.js";
import type { Venue } from "../format/statement.js";
import type { Group } from "../mls/group.js";
import type { RelayClock } from "../relay/clock.js";
import type { Envelope } from "../relay/frames.js";
import type { Roster } from "../roster/roster.js";
import type { Self } from "../roster/self.js";
import type { Storage } from "../store/storage.js";
import type { Turns } from "../store/turns.js";
import { Monitor } from "./attestation.js";
import { missingAfter, missingIn, type Hole, type Search } from "./chain.js";
import { History } from "./history.js";
import { Ledger, type Ledgers } from "./ledger.js";
import { NO_ENTRY, type ChannelState } from "./state.js";

/**
 * The longest time for which an epoch's keys are kept after its last message was read. See also `limits.pastEpochs`.
 */
export const PAST_EPOCH_LIFE_MS = 14 * 24 * 3600 * 1000;

/** What all channels of a device share. */
export interface Context {
  readonly self: Self;
  readonly roster: Roster;
  readonly turns: Turns;
  readonly storage: Storage;
  readonly ledgers: Ledgers;
  readonly clock: RelayClock;
  readonly diagnostics: Diagnostics;
  readonly listener: Listener;
}

/** The callbacks by which a channel reaches the higher layers of the device. */
export interface Listener {
  /**
   * Handles a note, which is a payload for the library and not for the user. The author may be a copy of this device.
   */
  receiveNote(channel: Channel, author: string, note: Body): Promise<void>;
  /** Handles an order on files whose signer is a host. It may be one that has been handled before. */
  receiveOrder(order: SignedOrder): void;
  /** Called for each accepted payload, with the epoch in which its author wrote it. */
  noteActivity(channel: Channel, author: string, epoch: number): void;
  /**
   * Called when this device finds its signature on something that it never made, which proves that a copy of it exists.
   */
  noteCopy(): Promise<void>;
  /** Called when this device has been readmitted under a new key, and has dropped its unsent notes. */
  noteNewKey(): void;
  /** Called when a new envelope cannot be decrypted. */
  noteUnreadable(channel: Channel): void;
  /** Called when the relay has lost a part of the channel, as after its restore from a backup. */
  noteLoss(channel: Channel): void;
  /** Called when the relay has acknowledged one of this device's messages. */
  noteSent(channel: Channel): void;
  /**
   * The vouchers for the channel's next attestation, which say how far this device has written in its conversations.
   */
  vouchersFor(channel: Channel): Bytes | undefined;
  /** Whether this device must wait before it announces that it leaves, because other channels have unsent messages. */
  holdsFarewell(channel: Channel): boolean;
}

/**
 * A decrypted envelope. Its message key is kept until `useKey` is called, so that a replay which another member has
 * encrypted under that key cannot make the author's real message unreadable.
 */
export interface Unsealed {
  author: string;
  /** Missing if another envelope has used up the key. */
  plaintext: Bytes | undefined;
  /** Deletes the key, and returns whether it was still there. This runs inside a change. */
  useKey(): boolean;
}

export abstract class Channel<Saved extends ChannelState = ChannelState> {
  abstract readonly isRoom: boolean;
  readonly history: History;
  readonly ledger: Ledger;
  readonly diagnose: Diagnose;
  monitor = new Monitor();

  protected constructor(
    readonly context: Context,
    readonly state: Saved,
  ) {
    this.history = new History(context.storage, state.history, state.group);
    this.ledger = new Ledger(context.ledgers, state.ledger);
    this.diagnose = context.diagnostics.of("log");
  }

  /** The keys of the members, in the order of their leaves in the room's group. */
  abstract get members(): string[];

  /** Whether this device has been let in. */
  abstract get isJoined(): boolean;

  /** Whether this is a conversation from which all other members have gone. */
  abstract get isDeserted(): boolean;

  /** Whether this device may write here, as soon as it has the keys for that. */
  abstract get mayWrite(): boolean;

  /** Whether this device may publish again what the relay has lost. A device on the losing side of a split may not. */
  abstract get mayPutBack(): boolean;

  /** Whether this device sends attestations here. It does not if it is alone, or only reads a large conversation. */
  abstract get mayAttest(): boolean;

  /** The first epoch whose keys have not been deleted. */
  abstract get oldestEpoch(): number;

  /** The MLS group for which this device encrypts now, unless it has to wait for one. */
  abstract get writingGroup(): Group | undefined;

  /** The MLS groups under whose keys signals are sent now. */
  abstract get signalGroups(): Group[];

  /** Whether the device with this key has not left the channel. It may have been removed from the room. */
  abstract includes(key: string): boolean;

  /** Whether a member's release sends attestations. */
  abstract attests(member: string): boolean;

  /** Encrypts for `writingGroup`. This runs inside a change. */
  abstract encrypt(plaintext: Bytes): Promise<Bytes>;

  /** Whether the handshake messages that an envelope depends on have been applied. */
  abstract hasReached(envelope: Envelope): boolean;

  /** Decrypts an envelope without changing anything, so that many can be decrypted at once. */
  abstract unseal(envelope: Envelope): Promise<Unsealed>;

  /** The room's epoch, which the envelopes of its conversations carry too. */
  get epoch(): number {
    return this.context.roster.epoch;
  }

  /** The group's id and the room's retention seed, which statements and retention requests need. */
  get venue(): Venue {
    return { group: this.state.group, retentionSeed: this.context.self.state.retentionSeed };
  }

  /** The ranges of counters that are missing in the middle of any author's chain. */
  get holes(): Hole[] {
    return Object.values(this.state.chains).flatMap((chain) => chain.holes);
  }

  /**
   * The gaps that the relay has not been asked for yet, and whose payloads would still be accepted: this device has
   * their epoch's keys, and their author has not been removed.
   */
  get fetchableGaps(): Search[] {
    const { chains, awaited, readEpoch } = this.state;
    const holes = Object.entries(chains).flatMap(([author, chain]) => chain.holes.map((gap) => ({ author, gap })));
    const tails = Object.entries(awaited).map(([author, gap]) => ({ author, gap }));

    return [...holes, ...tails]
      .filter(({ gap }) => !gap.isFinal && gap.epoch >= this.oldestEpoch)
      .filter(({ author }) => this.context.roster.may(author, "write", readEpoch))
      .map(({ gap }) => gap);
  }

  /** Whether own payloads wait to be sent or acknowledged. */
  get hasUnsent(): boolean {
    const { drafts, notes, reset, sealed } = this.state;
    return drafts.length > 0 || notes.length > 0 || reset !== undefined || sealed.length > 0;
  }

  /**
   * Records a *barrier*: this device has read every envelope that the relay had stored when `epoch` began. From here on
   * it can refuse the members that were removed by then, without losing their last messages. This runs inside a change.
   */
  passBarrier(epoch: number): void {
    this.state.readEpoch = Math.max(this.state.readEpoch, Math.min(epoch, this.epoch));
  }

  /** Adds an author to those that this device's next attestation lists. This runs inside a change. */
  includeInAttestation(author: string): void {
    const { unattested } = this.state;
    // Without a list, the attestation names all authors anyway.
    if (unattested && !unattested.includes(author)) unattested.push(author);
  }

  /**
   * Schedules an attestation that lists every author. Only the device that writes a message, changes the members or
   * repairs the relay calls this. If every reader did, the traffic would grow with the square of the members.
   */
  oweFullAttestation(): void {
    this.state.owesAttestation = true;
    this.state.unattested = undefined;
  }

  /** The key and the name under which the history shows a device. */
  describe(key: string): { device: string; name: string } {
    const { roster, self } = this.context;
    return { device: key, name: self.isOwn(key) ? self.state.name : (roster.nameOf(key) ?? "") };
  }

  /**
   * Adds a notice to the history. `about` is the key of the member that it concerns, or empty, and `by` is that of the
   * member that has acted. This runs inside a change.
   */
  appendNotice(
    type: Notice["type"],
    about: string,
    by?: string,
    details: Pick<Notice, "text" | "formerDevice" | "invite"> = {},
  ) {
    const actor = by !== undefined && { by: this.describe(by) };
    this.history.append({ type, ...this.describe(about), at: Date.now(), ...actor, ...details });
  }

  /** Loads the pending messages, the open gaps and the items that the relay has lost from the journal. */
  async reopen(): Promise<void> {
    const { state } = this;
    // A save looks for changes in the whole state, but need not look inside a frozen list. Loading has unfrozen these.
    for (const list of [state.earlier, state.passedOver]) Object.freeze(list);

    const pending = [...state.drafts, ...state.sealed.map(({ id }) => id)].filter((id) => id !== NO_ENTRY);
    const missing = new Map(this.holes.map((hole) => [hole.entryId, missingIn(hole)]));
    for (const [author, tail] of Object.entries(state.awaited)) {
      missing.set(tail.entryId, missingAfter(state.chains[author], tail));
    }

    await this.history.reopen(pending, missing);
    // The state says only that something is lost. The journal says what, and has the copies.
    if (state.ledger.hasLost) await this.ledger.recall();
  }
}
