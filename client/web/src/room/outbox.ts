// Sends this device's payloads, in order, until the relay has acknowledged each.
//
// A message waits as a draft, and is encrypted only when the device is up to date. If a member is removed before the
// relay has the envelope, that is withdrawn and the message is encrypted again, so the removed device cannot read it.

import { RoomError } from "../error.js";
import { asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { encodeEnvelope, newEnvelope, Tag } from "../relay/frames.js";
import { ROUND_MS } from "./attestation.js";
import type { Device } from "./device.js";
import type { Group } from "./group.js";
import { viewOf } from "./heads.js";
import type { Message } from "./history.js";
import { encodeAttestation, encodeContent, encodeReset, signPayload, type Content } from "./payload.js";
import { acknowledge, isUnfit, withdrawSealed } from "./sealed.js";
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
