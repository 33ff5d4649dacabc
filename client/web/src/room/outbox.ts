// Sends this device's payloads, in order, until the relay has acknowledged each.
//
// A message waits as a draft, and is encrypted only when the device is up to date. If a member is removed before the
// relay has the envelope, that is withdrawn and the message is encrypted again, so the removed device cannot read it.

import { hex } from "../bytes.js";
import { RoomError } from "../error.js";
import { asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { decodeEnvelope, encodeEnvelope, newEnvelope, Tag, type Envelope } from "../relay/frames.js";
import { ROUND_MS } from "./attestation.js";
import { headOf } from "./chain.js";
import type { Device } from "./device.js";
import { PAST_EPOCH_LIFE_MS } from "./epochs.js";
import { PAST_EPOCHS, type Group } from "./group.js";
import { viewOf } from "./heads.js";
import type { Message } from "./history.js";
import { encodeAttestation, encodeContent, encodeReset, signPayload, type Content } from "./payload.js";
import { NO_ENTRY, type Body, type Sealed } from "./state.js";

/** The drafts are part of the state, which is written as a whole. */
const BODY_BYTES_MAX = 64 * 1024;
const DRAFT_BYTES_MAX = 4 * 1024 * 1024;

/** This many payloads are encrypted for one save. */
const BATCH_MAX = 32;

/** A device whose connections keep breaking attests on at most one of them in this time. */
const ATTEST_MS_MIN = 60_000;

export class Outbox {
  /** The messages of calls to `add` that are waiting for the same change. */
  private batch: { contents: Content[]; saved: Promise<Message[]> } | undefined;
  private unsavedBytes = 0;
  /** The envelopes that are known never to have left this device. */
  private readonly unsent = new WeakSet<Sealed>();
  private attestedAt = -Infinity;
  private attestPauseMs = ATTEST_MS_MIN;

  constructor(private readonly device: Device) {}

  get hasWork(): boolean {
    const { drafts, notes, reset, sealed, ownCommit } = this.device.state;
    if (!this.device.mayWrite) return false;
    const hasUnsealed = drafts.length > 0 || notes.length > 0 || reset !== undefined || this.isAttestationDue;
    return sealed.length > 0 || (hasUnsealed && !ownCommit);
  }

  /** Saves a message as a draft, and returns its entry in the history. */
  async add(content: Content): Promise<Message> {
    const { length } = encodeContent(content).body;
    if (length > BODY_BYTES_MAX) throw new RoomError("invalid", "This message is over 64 KiB. Send it as a file.");
    const waiting = this.device.state.drafts.reduce((sum, { body }) => sum + body.length, this.unsavedBytes);
    if (waiting + length > DRAFT_BYTES_MAX) {
      throw new RoomError(
        "unreachable",
        "Too many messages are waiting for the relay. Wait until they have been sent.",
      );
    }

    this.unsavedBytes += length;
    this.batch ??= this.startBatch();
    const { contents, saved } = this.batch;
    const position = contents.push(content) - 1;
    return (await saved)[position] as Message;
  }

  /** Has the next attestation come soon, as it does on each connection. */
  attestSoon(): void {
    this.attestPauseMs = ATTEST_MS_MIN;
  }

  /** Encrypts and sends the next payloads. The device must be up to date on the connection. */
  async work(connection: Connection): Promise<void> {
    const { device } = this;
    const { state } = device;
    await device.change(async () => {
      const [first] = state.sealed;
      if (first && isUnfit(device, first)) withdrawSealed(device, (sealed) => !this.unsent.has(sealed));
      if (state.sealed.length === 0) await this.seal();
    });

    // Each waits for the one before it. Otherwise a rate limit could refuse one and let the next overtake it.
    for (const sealed of [...state.sealed]) {
      await device.settled();
      if (!state.sealed.includes(sealed)) continue;
      if (!device.mayWrite || isUnfit(device, sealed)) break;

      if (!connection.failure) this.unsent.delete(sealed);
      const [, seq] = await connection.request({ tag: Tag.SEND, fields: [sealed.envelope] }, Tag.SEND_ACK);
      acknowledge(device, sealed, asUint(seq));
      device.notify();
    }

    // A crash before this save only repeats the envelopes, which the relay recognises.
    await device.change(() => undefined);
  }

  private get isAttestationDue(): boolean {
    // A clock that has been set back must not hold attestations up.
    return Math.abs(Date.now() - this.attestedAt) >= this.attestPauseMs;
  }

  private startBatch() {
    const { device } = this;
    const contents: Content[] = [];
    const saved = device.change(() => {
      this.batch = undefined;
      this.unsavedBytes = 0;
      return contents.map((content) => {
        const about = { device: device.key, name: device.state.name, at: Date.now() };
        const entry = device.append({ type: "message", ...about, ...content, pending: true });
        device.state.drafts.push({ id: entry.id, ...encodeContent(content) });
        return entry as Message;
      });
    });
    return { contents, saved };
  }

  private async seal(): Promise<void> {
    const { device } = this;
    const { state, group } = device;
    if (!group || !this.hasWork) return;

    const { reset } = state;
    if (reset) await this.sealOne(encodeReset(reset, state.ownChain.ctr), { id: NO_ENTRY, reset });
    state.reset = undefined;
    for (const note of [...state.notes]) {
      await this.sealOne(note, { id: NO_ENTRY, note });
      state.notes.shift();
    }

    if (this.isAttestationDue) await this.attest(group);
    for (const draft of state.drafts.slice(0, BATCH_MAX)) {
      await this.sealOne(draft, { id: draft.id });
      state.drafts.shift();
    }
  }

  private async attest(group: Group): Promise<void> {
    const { device } = this;
    this.attestedAt = Date.now();
    this.attestPauseMs = ROUND_MS;

    const { heads } = viewOf(device, group);
    if (heads.size === 0 || group.members.length === 1) return;
    await this.sealOne(encodeAttestation(device.state.group, heads), { id: NO_ENTRY });
  }

  private async sealOne({ kind, body }: Body, about: Pick<Sealed, "id" | "note" | "reset">): Promise<void> {
    const { device } = this;
    const { state } = device;
    const group = device.group as Group;
    const position = state.ownChain;
    const payload = { ...position, kind, body, sentAt: device.history[about.id]?.at ?? Date.now() };
    const encrypted = await group.encrypt(await signPayload(payload, state.group, group.epoch, device.identity));
    const envelope = newEnvelope(state.group, group.epoch, encrypted.ciphertext);

    const sealed = { ...about, envelope: encodeEnvelope(envelope), position, at: Date.now() };
    device.group = encrypted.group;
    state.ownChain = { ctr: position.ctr + 1, previous: envelope.hash };
    state.sealed.push(sealed);
    this.unsent.add(sealed);
  }
}

const decoded = new WeakMap<Sealed, Envelope>();

/** Every envelope that arrives is compared with the sealed ones, so each of those is decoded only once. */
function envelopeOf(sealed: Sealed): Envelope {
  const envelope = decoded.get(sealed) ?? decodeEnvelope(sealed.envelope).envelope;
  if (!envelope) throw new RoomError("store-failed", "A message that is saved on this device is damaged.");
  decoded.set(sealed, envelope);
  return envelope;
}

export function hashOf(sealed: Sealed): string {
  return hex(envelopeOf(sealed).hash);
}

/** Notes that the relay has stored an own envelope. */
export function acknowledge({ state, history, ledger }: Device, sealed: Sealed, seq: number): void {
  if (!state.sealed.includes(sealed)) return;
  state.sealed = state.sealed.filter((other) => other !== sealed);
  ledger.note(hashOf(sealed), "read", seq, sealed.envelope);

  const entry = history[sealed.id];
  if (entry?.type === "message") entry.pending = false;
}

/**
 * Turns all sealed payloads back into drafts and notes. This runs inside `Device.change`.
 *
 * The counter of an envelope that may have left the device is never used again, because the relay could show both
 * envelopes as a fork. A reset of the chain withdraws it.
 */
export function withdrawSealed(device: Device, mayHaveLeft: (sealed: Sealed) => boolean): void {
  const { state, history, ledger } = device;
  const withdrawn = state.sealed.splice(0);
  const [first] = withdrawn;
  if (!first) return;

  const isMessage = ({ id }: Sealed) => id !== NO_ENTRY;
  state.drafts.unshift(
    ...withdrawn.filter(isMessage).map(({ id }) => ({ id, ...encodeContent(history[id] as Message) })),
  );
  state.notes.unshift(...withdrawn.flatMap(({ note }) => note ?? []));
  for (const sealed of withdrawn) ledger.noteWithdrawn(hashOf(sealed));

  // Release 0.3.0 did not save an envelope's position. The reset then names the right counter, but not its hash.
  const start = first.position ?? { ctr: state.ownChain.ctr - withdrawn.length, previous: envelopeOf(first).hash };
  const burnt = withdrawn.findLastIndex(mayHaveLeft) + 1;
  state.ownChain = { ctr: start.ctr + burnt, previous: start.previous };
  state.reset = first.reset;
  if (burnt > 0) state.reset ??= headOf(start) ?? { ctr: 0, hash: new Uint8Array(32) };
}

/** Whether an envelope must not be sent: a removed device has its keys, or the members may have deleted theirs. */
function isUnfit({ group, state }: Device, sealed: Sealed): boolean {
  const { epoch } = envelopeOf(sealed);
  if (!group || epoch === group.epoch) return false;

  const isExposed = Object.values(state.removed).some((removedIn) => removedIn > epoch);
  const isOld = group.epoch - epoch > PAST_EPOCHS / 2 || Date.now() - (sealed.at ?? 0) > PAST_EPOCH_LIFE_MS / 2;
  return isExposed || isOld;
}
