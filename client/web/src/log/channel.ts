// One group at the relay, as a device follows it: that of the room, or that of a conversation within the room. The two
// differ in where their members and keys come from. Envelopes are read, sent and put back in the same way for both.

import type { Bytes } from "../bytes.js";
import type { Diagnose, Diagnostics } from "../diagnostics.js";
import type { Notice } from "../format/entries.js";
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

/** The longest time for which an epoch's keys are kept after its last message was read. See also `limits.pastEpochs`. */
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

/** What a channel finds, and leaves to other parts of the device. */
export interface Listener {
  /** A member has signed a note. The member is this device if another copy of it has. */
  receiveNote(channel: Channel, author: string, note: Body): Promise<void>;
  noteActivity(channel: Channel, author: string, epoch: number): void;
  /** This device's signature is on something that it has never made. */
  noteCopy(): Promise<void>;
  /** This device has been readmitted, and has given up the notes that it had not sent. */
  noteNewKey(): void;
  noteUnreadable(channel: Channel): void;
  /** The relay has lost a part of the channel, as after its restore from a backup. */
  noteLoss(channel: Channel): void;
  /** The relay has stored an own message. */
  noteSent(channel: Channel): void;
  /** What the channel's next attestation says of other channels. */
  vouchersFor(channel: Channel): Bytes | undefined;
  /** Whether the farewell in this channel must still wait for messages in others. */
  holdsFarewell(channel: Channel): boolean;
}

/** A decrypted envelope, whose key is still there. */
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

  /** Whether this device may write here, as soon as it has the keys for that. */
  abstract get mayWrite(): boolean;

  /** Whether what this device has is the room's. The losing side of a split would only lead others astray. */
  abstract get mayPutBack(): boolean;

  /** Whether an attestation alone is worth sending now. */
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

  get venue(): Venue {
    return { group: this.state.group, retentionSeed: this.context.self.state.retentionSeed };
  }

  get holes(): Hole[] {
    return Object.values(this.state.chains).flatMap((chain) => chain.holes);
  }

  /** The gaps that the relay has not been asked for yet, and whose payloads would still be accepted. */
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

  /** Notes that all envelopes have been read which the relay had stored when `epoch` began. This runs inside a change. */
  passBarrier(epoch: number): void {
    this.state.readEpoch = Math.max(this.state.readEpoch, Math.min(epoch, this.epoch));
  }

  /** Has this device's next attestation list an author. This runs inside a change. */
  includeInAttestation(author: string): void {
    const { unattested } = this.state;
    if (unattested && !unattested.includes(author)) unattested.push(author);
  }

  /**
   * Has this device attest, and list every author. Only the device that causes an event should do so. If each reader
   * did, one message would cost the square of the members.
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

  /** Adds a notice about a member to the history, or with the empty key one about nobody. This runs inside a change. */
  appendNotice(type: Notice["type"], about: string, by?: string, details: Pick<Notice, "text" | "formerDevice"> = {}) {
    const actor = by !== undefined && { by: this.describe(by) };
    this.history.append({ type, ...this.describe(about), at: Date.now(), ...actor, ...details });
  }

  /** Reads what must be in memory from the journal. */
  async reopen(): Promise<void> {
    const { state } = this;
    for (const list of [state.earlier, state.passedOver]) Object.freeze(list);

    const pending = [...state.drafts, ...state.sealed.map(({ id }) => id)].filter((id) => id !== NO_ENTRY);
    const missing = new Map(this.holes.map((hole) => [hole.entryId, missingIn(hole)]));
    for (const [author, tail] of Object.entries(state.awaited)) {
      missing.set(tail.entryId, missingAfter(state.chains[author], tail));
    }

    await this.history.reopen(pending, missing);
    if (state.ledger.hasLost) await this.ledger.recall();
  }
}
