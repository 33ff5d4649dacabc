// Sends this device's messages, in order, until the relay has acknowledged each.
//
// A message waits as a draft, and is encrypted only when the device is up to date. If it were encrypted while offline, a
// device that has been removed meanwhile could read it.

import { RoomError } from "../error.js";
import type { Connection } from "../relay/connection.js";
import { encodeEnvelope, newEnvelope, Tag } from "../relay/frames.js";
import type { Device } from "./device.js";
import type { Message } from "./history.js";
import { encodeContent, signPayload, type Content } from "./payload.js";

/** The drafts are part of the state, which is written as a whole. */
const BODY_BYTES_MAX = 64 * 1024;
const DRAFT_BYTES_MAX = 4 * 1024 * 1024;

/** This many drafts are encrypted for one save. */
const BATCH_MAX = 32;

export class Outbox {
  /** The messages of calls to `add` that are waiting for the same change. */
  private batch: { contents: Content[]; saved: Promise<Message[]> } | undefined;
  private unsavedBytes = 0;

  constructor(private readonly device: Device) {}

  get hasWork(): boolean {
    const { drafts, sealed, ownCommit, removals, hasSafeKeys } = this.device.state;
    if (!hasSafeKeys) return sealed.length > 0;
    // Drafts wait for an own removal, so that the removed device cannot read them.
    return sealed.length > 0 || (drafts.length > 0 && !ownCommit && removals.length === 0);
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

  /** Encrypts and sends the next messages. */
  async work(connection: Connection): Promise<void> {
    const { device } = this;
    if (device.state.sealed.length === 0) await device.change(() => this.seal());

    // Each waits for the one before it. Otherwise a rate limit could refuse one and let the next overtake it.
    for (const { id, envelope } of [...device.state.sealed]) {
      await connection.request({ tag: Tag.SEND, fields: [envelope] }, Tag.SEND_ACK);
      device.state.sealed.shift();
      (device.history[id] as Message).pending = false;
      device.notify();
    }

    // A crash before this save only repeats the envelopes, which the relay recognises.
    await device.change(() => undefined);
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
    const { state } = device;
    for (const { id, kind, body } of state.drafts.slice(0, BATCH_MAX)) {
      const { group } = device;
      if (!group || !this.hasWork || state.isRemoved) return;

      const payload = { ...state.ownChain, kind, body, sentAt: (device.history[id] as Message).at };
      const encrypted = await group.encrypt(await signPayload(payload, state.group, group.epoch, device.identity));
      const envelope = newEnvelope(state.group, group.epoch, encrypted.ciphertext);

      device.group = encrypted.group;
      state.ownChain = { ctr: payload.ctr + 1, previous: envelope.hash };
      state.drafts.shift();
      state.sealed.push({ id, envelope: encodeEnvelope(envelope) });
    }
  }
}
