// Sends this device's payloads, in order, until the relay has acknowledged each.
//
// A message waits as a draft, and is sealed (signed and encrypted) only when the device is up to date. If the epoch
// ends before the relay has acknowledged the envelope, that is withdrawn and the message is sealed again. So a removed
// device cannot read it, and every member can. A payload called a *reset* tells the readers which counters were
// withdrawn.

import { unlessAborted } from "../abort.js";
import { EMPTY } from "../bytes.js";
import { RoomError } from "../error.js";
import { encodeContent, messageIdOf, type Content } from "../format/content.js";
import type { Post } from "../format/entries.js";
import { encodeAttestation, encodeReset } from "../format/notes.js";
import { Kind, markOfSigned, signPayload, type Body } from "../format/payload.js";
import type { Connection } from "../relay/connection.js";
import { encodeEnvelope, newEnvelope } from "../relay/frames.js";
import { ROUND_MS } from "./attestation.js";
import type { Channel } from "./channel.js";
import { viewOf } from "./heads.js";
import { storeEnvelope } from "./retention.js";
import { acknowledge, BATCH_MAX, isOutdated, missesReaders, withdrawSealed } from "./sealed.js";
import { NO_ENTRY, type Sealed } from "./state.js";

/** The largest encoded message: 64 KiB of content, and room for its other fields. */
const BODY_BYTES_MAX = 64 * 1024 + 256;
/** The most that may wait to be sent in one channel, because drafts are held in memory. */
const DRAFT_BYTES_MAX = 4 * 1024 * 1024;

/** The shortest time between two attestations, which limits a device that keeps reconnecting. */
const ATTEST_MS_MIN = 60_000;

/** How far the times of a burst of messages may run ahead of the clock. */
const TIME_AHEAD_MS_MAX = 60_000;

const sizes = new WeakMap<Content, number>();

/** What an outbox needs from the reading of the logs on its connection. */
export interface Reading {
  /** Whether every commit that has arrived is applied, or will be by the changes that have begun. */
  knowsCommits(): boolean;
  /** Reports the number that the relay has given one of this device's envelopes. */
  noteStored(seq: number): void;
}

/** A call of `Outbox.add`. */
interface Addition {
  content: Content;
  signal: AbortSignal | undefined;
  /** The message's entry in the history. Once it has one, it cannot be withdrawn. */
  entry?: Post;
}

export class Outbox {
  /** The calls of `add` that are waiting for the same change. */
  private batch: { additions: Addition[]; saved: Promise<void> } | undefined;
  private unsavedBytes = 0;
  /** The envelopes that are known never to have left this device. */
  private readonly unsent = new WeakSet<Sealed>();
  private connectedAt = 0;
  private lastWrittenAt = 0;
  private attestedAt = -Infinity;
  private attestPauseMs = ATTEST_MS_MIN;

  constructor(private readonly channel: Channel) {}

  /** Whether something waits to be encrypted. */
  get hasUnsealed(): boolean {
    const { drafts, notes, reset } = this.channel.state;
    return drafts.length > 0 || notes.length > 0 || reset !== undefined || this.isFarewellDue || this.isAttestationDue;
  }

  /** Whether `work` can seal or send something now. */
  get hasWork(): boolean {
    const { channel } = this;
    // Sealed envelopes need no keys any more. Sealing needs a group to encrypt for, which may have to be waited for.
    if (channel.state.sealed.length > 0) return channel.mayWrite;
    return this.hasUnsealed && channel.mayWrite && channel.writingGroup !== undefined;
  }

  /**
   * Saves a message as a draft, and returns its entry in the history. If `signal` is aborted while the message waits
   * for the store's earlier changes, this fails at once, and nothing is saved.
   */
  async add(content: Content, signal?: AbortSignal): Promise<Post> {
    const { state, history } = this.channel;
    const size = sizeOf(content);
    if (size > BODY_BYTES_MAX) throw new RoomError("invalid", "This message is over 64 KiB. Send it as a file.");
    const waiting = state.drafts.reduce((sum, id) => sum + sizeOf(history.pending(id)), this.unsavedBytes);
    if (waiting + size > DRAFT_BYTES_MAX) {
      throw new RoomError(
        "unreachable",
        "Too many messages are waiting for the relay. Wait until they have been sent.",
      );
    }

    this.unsavedBytes += size;
    this.batch ??= this.startBatch();
    const { additions, saved } = this.batch;
    const addition: Addition = { content, signal };
    additions.push(addition);

    try {
      await unlessAborted(saved, signal);
    } catch (error) {
      if (!addition.entry) throw error;
      // An abort has come too late, or the save has failed.
      await saved;
    }
    return addition.entry as Post;
  }

  /** Records that a connection has begun, on which the next attestation need not wait for a full round. */
  noteConnection(): void {
    this.connectedAt = Date.now();
    this.attestPauseMs = ATTEST_MS_MIN;
  }

  /** Encrypts and sends the next payloads. The channel must be up to date. */
  async work(connection: Connection, reading: Reading): Promise<void> {
    const { channel } = this;
    const { context, state } = channel;
    const { turns } = context;
    await turns.change(async () => {
      const [first] = state.sealed;
      // An envelope is outdated if a former member has its keys, or a present one may lack them. The later ones build
      // on it in the chain, so all are withdrawn.
      if (first && isOutdated(channel, first)) this.withdraw();
      if (state.sealed.length === 0) await this.seal();
    });

    // Each envelope waits for the answer to the one before it. Otherwise a rate limit could refuse one and let the next
    // overtake it. Sending stops if, meanwhile, an envelope has left the queue or is no longer safe to send.
    await turns.settled();
    for (const sealed of [...state.sealed]) {
      if (!state.sealed.includes(sealed) || !channel.mayWrite || isOutdated(channel, sealed)) break;
      // From here on the envelope may reach the relay, so its counter must never be used again.
      if (!connection.failure) this.unsent.delete(sealed);
      const seq = await storeEnvelope(connection, channel.venue, sealed.envelope);
      reading.noteStored(seq);

      // The envelope counts as sent only if every member can read it, which an earlier commit may have changed. Any
      // such commit has arrived before the relay's answer. If one is still unapplied, or may keep a member from
      // reading, the envelope stays queued, and the next call decides whether to withdraw it.
      await turns.settled();
      if (!reading.knowsCommits() || missesReaders(channel, sealed)) break;
      acknowledge(channel, sealed, seq);
      turns.notify();
    }

    // The empty change saves the acknowledgements. A crash before it only repeats envelopes, which the relay
    // recognises.
    await turns.change(() => undefined);
  }

  /**
   * Withdraws the sealed envelopes. An attestation among them is made again at once, or readers would miss it and warn.
   */
  private withdraw(): void {
    const { channel } = this;
    if (channel.state.sealed.some(({ attested }) => attested)) this.attestedAt = -Infinity;
    withdrawSealed(channel, (sealed) => !this.unsent.has(sealed));
  }

  /** Whether to send an attestation now, which tells the others how far this device has read each author. */
  private get isAttestationDue(): boolean {
    const { channel } = this;
    // A clock that has been set back must not hold attestations up.
    const isTime = channel.state.owesAttestation && Math.abs(Date.now() - this.attestedAt) >= this.attestPauseMs;
    return isTime && channel.mayAttest;
  }

  /**
   * Whether to announce now that this device leaves. The others refuse what it writes once it has left, so its messages
   * go first. Leaving the room also waits for those in its conversations.
   */
  private get isFarewellDue(): boolean {
    const { channel } = this;
    if (channel.state.leaving !== "wished" || channel.state.drafts.length > 0) return false;
    return !channel.context.listener.holdsFarewell(channel);
  }

  /** Queues one change, which saves all messages that have been added to `contents` by the time that it runs. */
  private startBatch() {
    const { channel } = this;
    const additions: Addition[] = [];
    const saved = channel.context.turns.change(() => {
      this.batch = undefined;
      this.unsavedBytes = 0;
      channel.state.owesAttestation = true;
      for (const addition of additions) {
        if (!addition.signal?.aborted) addition.entry = this.saveDraft(addition.content);
      }
    });
    return { additions, saved };
  }

  /** Gives a message its time, order and id, and adds it to the history as pending. */
  private saveDraft(content: Content): Post {
    const { context, history, state } = this.channel;
    const { self, clock: relayClock } = context;
    const at = this.nextTime();
    // `clock` orders the messages, and all members' later ones must exceed it. A wrong time would thus spread to
    // everybody, so a device whose time is wrong uses the relay's.
    const clock = history.nextClock(relayClock.isWrong ? at + relayClock.skewMs : at);
    const message = { ...content, device: self.key, name: self.state.name, at, clock, pending: true };

    const entry = history.append({ ...message, messageId: messageIdOf(state.group, self.key, message) });
    state.drafts.push(entry.id);
    return entry as Post;
  }

  /** The time for a new message. It is later than the last one, so that two equal messages get different ids. */
  private nextTime(): number {
    const now = Date.now();
    // After the clock has been set far back, the time follows it instead of staying in the future.
    const hasBeenSetBack = this.lastWrittenAt - now > TIME_AHEAD_MS_MAX;
    this.lastWrittenAt = hasBeenSetBack ? now : Math.max(now, this.lastWrittenAt + 1);
    return this.lastWrittenAt;
  }

  /** Seals what is waiting, in this order: a reset of the chain, notes, an attestation, and a batch of drafts. */
  private async seal(): Promise<void> {
    const { channel } = this;
    const { context, history, state } = channel;
    if (!this.hasWork) return;

    const { reset } = state;
    if (reset) await this.sealOne(encodeReset(reset, state.ownChain.ctr), { id: NO_ENTRY, reset });
    state.reset = undefined;
    if (this.isFarewellDue) {
      state.notes.push({ kind: Kind.LEAVING, body: EMPTY });
      state.leaving = "announced";
      // A device that leaves owes no further attestation.
      state.owesAttestation = false;
    }
    for (const note of [...state.notes]) {
      await this.sealOne(note, { id: NO_ENTRY, note });
      state.notes.shift();
    }

    if (this.isAttestationDue) await this.attest();
    for (const id of state.drafts.slice(0, BATCH_MAX)) {
      const draft = history.pending(id);
      // A draft from before a readmission names the key that it was written with, so that it keeps its id.
      const ordering = draft.device === context.self.key ? draft : { ...draft, origin: draft.device };
      await this.sealOne(encodeContent(draft, ordering), { id }, draft.at);
      state.drafts.shift();
      if (channel.isDeserted) history.noteUndelivered(id);
      channel.oweFullAttestation();
    }
  }

  /** Seals an attestation with the latest payload of each author that it has to list. */
  private async attest(): Promise<void> {
    const { channel } = this;
    const { context, state } = channel;
    const { unattested } = state;
    this.attestedAt = Date.now();
    this.attestPauseMs = ROUND_MS;
    state.owesAttestation = false;
    state.unattested = [];

    const { heads } = viewOf(channel);
    const vouchers = context.listener.vouchersFor(channel);
    // There is nothing to attest if nobody has written here, and this device has written in no conversation either.
    if (heads.size === 0 && !vouchers) return;

    // Without the list `unattested`, all authors are due.
    const listed = new Map([...heads].filter(([author]) => !unattested || unattested.includes(author)));
    await this.sealOne(encodeAttestation(state.group, listed, vouchers), {
      id: NO_ENTRY,
      attested: [...listed.keys()],
    });
  }

  /** Signs and encrypts a payload as the next link of this device's chain, and queues the envelope for sending. */
  private async sealOne(
    { kind, body }: Body,
    about: Pick<Sealed, "id" | "note" | "reset" | "attested">,
    sentAt = Date.now(),
  ) {
    const { channel } = this;
    const { context, epoch, state } = channel;
    const position = state.ownChain;
    const signed = await signPayload({ ...position, kind, body, sentAt }, state.group, epoch, context.self.identity);
    const envelope = newEnvelope(state.group, epoch, await channel.encrypt(signed));

    const facts = {
      position,
      mark: markOfSigned(signed),
      connectedAt: this.connectedAt,
      leavers: state.leavers.length,
    };
    const sealed = { ...about, envelope: encodeEnvelope(envelope), ...facts };
    state.ownChain = Object.freeze({ ctr: position.ctr + 1, previous: envelope.hash });
    state.sealed.push(sealed);
    this.unsent.add(sealed);
  }
}

/** The size of a message's encoded body. It is cached, because each `add` sums up all drafts. */
function sizeOf(content: Content): number {
  const size = sizes.get(content) ?? encodeContent(content).body.length;
  sizes.set(content, size);
  return size;
}
