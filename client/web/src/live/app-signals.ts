// An app's transient signals, such as "is typing". They travel in LIVE frames, and are neither stored nor acknowledged.

import { hex, type Bytes } from "../bytes.js";
import type { Conversations } from "../conversation/conversations.js";
import { Subgroup } from "../conversation/subgroup.js";
import type { Channel } from "../log/channel.js";
import type { RoomChannel } from "../membership/room-channel.js";
import { asBytes, asText, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { Signals } from "./signal.js";

const APP_SIGNAL = 2;

/** The most data in one signal. With its other fields, it must fit into a LIVE frame of 4096 bytes. */
export const SIGNAL_BYTES_MAX = 2048;

/**
 * The rate limit: a burst, and then one signal after each pause, or 45 a minute. A relay allows 60 LIVE frames a
 * minute, and presence needs some of them.
 */
const BURST_MAX = 5;
const PAUSE_MS = 1500;

/** A signal that could not be sent in this time is dropped. */
const LIFE_MS = 5000;

/** What a member has signalled. */
export interface Signal {
  /** The key of the device that has sent the signal, and the name which it has chosen. */
  readonly device: string;
  readonly name: string;
  readonly kind: string;
  readonly data: Uint8Array;
}

interface Waiting {
  channel: Channel;
  kind: string;
  data: Bytes;
  at: number;
}

export class AppSignals {
  onSignal: (channel: Channel, signal: Signal) => void = () => undefined;

  private readonly signals: Signals;
  /** The unsent signals, of which only the latest of each kind in each channel is kept. */
  private readonly waiting = new Map<string, Waiting>();
  /**
   * The rate limiter's clock. Each signal moves it on by one pause, and it may run at most one burst ahead of the time.
   */
  private pacedUntil = 0;
  private isSending = false;

  constructor(
    private readonly room: RoomChannel,
    private readonly conversations: Conversations,
  ) {
    this.signals = new Signals(room.context.clock, "app signal");
  }

  /** Whether a signal waits for its turn, or for its keys. */
  get isWaiting(): boolean {
    return this.waiting.size > 0;
  }

  /** Queues a signal for `tick`. In a conversation without keys to write with, it also asks for those to be made. */
  add(channel: Channel, kind: string, data: Bytes): void {
    this.dropOld();
    this.waiting.set(`${hex(channel.state.group)} ${kind}`, { channel, kind, data, at: performance.now() });
    if (!(channel instanceof Subgroup) || channel.writingGroup) return;
    channel.wantsKeys = true;
    this.room.context.turns.recheck();
  }

  /** Sends as many queued signals as the rate limit allows. Call this only while the device may write in the room. */
  async tick(connection: Connection): Promise<void> {
    if (this.isSending || this.waiting.size === 0) return;
    this.isSending = true;
    try {
      this.dropOld();
      for (const [name, signal] of this.waiting) {
        const now = performance.now();
        if (this.pacedUntil - now > (BURST_MAX - 1) * PAUSE_MS) return;
        // A signal whose channel has no usable keys yet stays queued, and does not hold up the others.
        if (!signal.channel.mayWrite || !signal.channel.writingGroup) continue;

        this.waiting.delete(name);
        this.pacedUntil = Math.max(this.pacedUntil, now) + PAUSE_MS;
        await this.send(connection, signal);
      }
    } finally {
      this.isSending = false;
    }
  }

  /**
   * Decrypts a LIVE frame, and reports its signal if that is from a member of its channel. Throws if no key opens it.
   */
  async receive([group, , sealed]: Value[]): Promise<void> {
    const { room } = this;
    const id = hex(asBytes(group));
    const channel = this.conversations.all.find((subgroup) => subgroup.id === id) ?? room;

    // A signal does not say which of a conversation's generations it is for.
    const attempts = await Promise.allSettled(
      channel.signalGroups.map((keys) => this.signals.open(keys, asBytes(sealed))),
    );
    const opened = attempts.find((attempt) => attempt.status === "fulfilled");
    if (!opened) throw new Error("the signal is not for this epoch");

    // A forged or replayed signal opens to `undefined`, and so fails the test of its type. A member that awaits its
    // removal still has the keys, but may not `read`.
    const { member = "", fields = [] } = opened.value ?? {};
    const [type, , kind, data] = fields;
    if (type !== APP_SIGNAL || !channel.includes(member) || !room.context.roster.may(member, "read")) return;
    this.onSignal(channel, { ...channel.describe(member), kind: asText(kind), data: asBytes(data) });
  }

  /** Signs, encrypts and sends one signal. It is dropped if its channel has no group to encrypt for. */
  private async send(connection: Connection, { channel, kind, data }: Waiting): Promise<void> {
    const { identity } = this.room.context.self;
    const { epoch, state, writingGroup } = channel;
    const fields = [APP_SIGNAL, identity.publicKey, kind, data, this.signals.nextTime()];
    const sealed = writingGroup && (await this.signals.seal(writingGroup, identity, fields));
    if (sealed) await connection.post({ tag: Tag.LIVE, fields: [state.group, epoch, sealed] });
  }

  private dropOld(): void {
    for (const [name, { at }] of this.waiting) {
      if (performance.now() - at > LIFE_MS) this.waiting.delete(name);
    }
  }
}
