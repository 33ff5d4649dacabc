// A room's call (docs/protocol/calls.md). Each participant repeats a signal that names its stream and the salt of its
// key, and sends frames that are encrypted with that key. The audio's format is the application's business.

import { concat, equal, utf8, type Bytes } from "../bytes.js";
import { hash, random, TAG_BYTES, type Cipher } from "../crypto.js";
import { RoomError } from "../error.js";
import type { RoomChannel } from "../membership/room-channel.js";
import type { Group } from "../mls/group.js";
import { asBytes, asUint, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import type { Transport } from "../relay/transport.js";
import { Signals } from "./signal.js";

const Signal = { OFFER: 1, ANSWER: 2, BYE: 4 } as const;

/** How often a participant repeats its signal, and how soon at the earliest. A relay allows 120 signals a minute. */
const SIGNAL_MS = 3000;
const SIGNAL_MS_MIN = 600;

/** A participant that has sent neither a signal nor a frame for this long has gone. */
const SILENCE_MS = 10_000;

/** The size of the largest encrypted frame. With its headers, it still fits into a datagram on any path. */
const FRAME_BYTES_MAX = 1000 + TAG_BYTES;

/** The loss is measured, and repeats are recognised, over this many frames of each participant. */
const WINDOW_FRAMES = 250;

export interface CallFrame {
  /** The key of the device that sent the frame. */
  device: string;
  /** Counts the sender's frames, from 0 each time that it joins. Frames may be missing or out of order. */
  seq: number;
  data: Uint8Array;
}

export interface CallStats {
  /** The transport in use, or `undefined` while the device is offline. */
  transport: Transport | undefined;
  /** The round trip between this device and the relay. */
  roundTripMs: number;
  /** The share of the others' latest frames that did not arrive, from 0 to 1. */
  loss: number;
  /** How many own frames were dropped, because the uplink was too narrow or the device was offline. */
  dropped: number;
}

/** This device's part in the room's call. It continues by itself after a lost connection. */
export interface Call {
  /** Sends a frame of at most 1000 bytes, or drops it if it would be late. A relay carries 60 frames a second. */
  send(data: Uint8Array): void;
  stats(): CallStats;
  leave(): Promise<void>;
}

/** Another device in the call: the key for its frames, and which of those have arrived. */
interface Participant {
  stream: Bytes;
  salt: Bytes;
  cipher: Cipher;
  heardAt: number;
  /** The numbers of the latest frames that have arrived. */
  seen: Set<number>;
  first: number;
  highest: number;
}

/** This device's state while it is in the call. */
interface OwnParticipation {
  onFrame: (frame: CallFrame) => void;
  stream: Bytes;
  nextSeq: number;
  dropped: number;
  /** The key for own frames, as last announced. */
  key?: { connection: Connection; epoch: number; salt: Bytes; cipher: Cipher };
}

export class Calls {
  private readonly id: Bytes;
  private readonly signals: Signals;
  private readonly participants = new Map<string, Participant>();
  private own: OwnParticipation | undefined;
  /**
   * When the last signal ended. It is `Infinity` while one is on its way, since a second might announce another key.
   */
  private signalledAt = -Infinity;
  private signalledOn: Connection | undefined;
  /**
   * Set when a participant is new or has a new key. This device then signals early, so that the other learns its key.
   */
  private owesGreeting = false;

  constructor(
    private readonly room: RoomChannel,
    private readonly liveConnection: () => Connection | undefined,
  ) {
    this.signals = new Signals(room.context.clock, "call signal");
    // A room has one call with a fixed id, so two members who start it at once meet each other.
    this.id = hash(utf8("drover room v1 call id"), room.state.group).slice(0, 16);
  }

  /** Whether anybody is in the call, be it this device or another. */
  get isRunning(): boolean {
    return this.own !== undefined || this.participants.size > 0;
  }

  get isJoined(): boolean {
    return this.own !== undefined;
  }

  includes(member: string): boolean {
    return member === this.room.context.self.key ? this.own !== undefined : this.participants.has(member);
  }

  /** Joins the call by signalling this device's stream and key, and returns the handle for sending frames. */
  async join(connection: Connection, onFrame: (frame: CallFrame) => void): Promise<Call> {
    if (this.own) throw new RoomError("invalid", "This device is in the call already.");
    const own: OwnParticipation = { onFrame, stream: random(4), nextSeq: 0, dropped: 0 };
    this.own = own;
    // No frames arrive while this device is out of the call, and that time must not count as loss.
    for (const participant of this.participants.values()) participant.seen.clear();

    try {
      // The protocol opens a call with an offer, and joins a running one with an answer.
      await this.signal(connection, own, this.participants.size === 0 ? Signal.OFFER : Signal.ANSWER);
    } catch (cause) {
      this.own = undefined;
      if (!(cause instanceof RoomError) || cause.code !== "refused") throw cause;
      const message =
        "The relay refused the call. It may have its five devices already, or the relay may carry no more calls.";
      const { retryable, retryAfterMs, relayCode = "" } = cause;
      throw new RoomError("refused", message, { cause, retryable, retryAfterMs, relayCode });
    }

    this.room.context.turns.notify();
    return { send: (data) => this.send(own, data), stats: () => this.stats(own), leave: () => this.leave(own) };
  }

  /** Leaves the call and tells the others. It does nothing for the handle of a call that has been left before. */
  async leave(own = this.own): Promise<void> {
    if (!own || own !== this.own) return;
    this.own = undefined;
    this.room.context.turns.notify();

    // If the signal is lost, the others notice the silence.
    const connection = this.liveConnection();
    const diagnose = this.room.context.diagnostics.of("live");
    if (!connection) return;
    await this.signal(connection, own, Signal.BYE).catch((error: unknown) =>
      diagnose("a farewell was not sent", error),
    );
  }

  /** Forgets those who have gone, and repeats this device's signal if that is due. */
  async tick(connection: Connection): Promise<void> {
    const now = performance.now();
    for (const [member, { heardAt }] of this.participants) {
      // A participant stays while it is heard from, and has neither been removed nor awaits its removal.
      if (now - heardAt < SILENCE_MS && this.room.context.roster.may(member, "read")) continue;
      this.participants.delete(member);
      this.room.context.turns.notify();
    }

    const { own } = this;
    if (!own) return;
    // The signal comes early if somebody needs this device's key, or if a new key must be announced.
    let pauseMs = this.owesGreeting || !this.currentKey(own) ? SIGNAL_MS_MIN : SIGNAL_MS;
    // A new connection signals at once: it gets no frames before that, and the relay's rate limit is for each
    // connection.
    if (connection !== this.signalledOn) pauseMs = 0;
    if (now - this.signalledAt >= pauseMs) await this.signal(connection, own, Signal.ANSWER);
  }

  /** Adds, refreshes or removes a participant according to its signal. A new salt means that it has a new key. */
  async receiveSignal([, , , , sealed]: Value[]): Promise<void> {
    const { group } = this.room;
    const signal = group && (await this.signals.open(group, asBytes(sealed)));
    // There is no signal if this device is no member yet, or if the signal is forged, old or replayed.
    if (!signal) return;
    const [kind, key, stream, salt] = signal.fields;
    const known = this.participants.get(signal.member);

    if (kind === Signal.BYE) {
      this.participants.delete(signal.member);
    } else if (known && equal(known.salt, asBytes(salt))) {
      known.heardAt = performance.now();
      return;
    } else {
      this.owesGreeting = true;
      this.participants.set(signal.member, {
        stream: asBytes(stream, 4),
        salt: asBytes(salt, 16),
        cipher: await mediaCipher(group, asBytes(key), asBytes(salt)),
        heardAt: performance.now(),
        seen: new Set(),
        first: 0,
        highest: 0,
      });
    }
    this.room.context.turns.notify();
  }

  /** Decrypts a participant's frame, and passes it to the application unless it is a repeat or too old. */
  async receiveMedia([, streamField, seqField, ciphertext]: Value[]): Promise<void> {
    const stream = asBytes(streamField, 4);
    const seq = asUint(seqField);
    const opened = await this.decrypt(stream, seq, asBytes(ciphertext));
    if (!opened) return;

    const { member, from, data } = opened;
    if (from.seen.has(seq) || seq <= from.highest - WINDOW_FRAMES) return;
    from.first = from.seen.size === 0 ? seq : Math.min(from.first, seq);
    from.highest = Math.max(from.highest, seq);
    from.heardAt = performance.now();
    from.seen.add(seq);
    for (const old of from.seen) {
      if (old <= from.highest - WINDOW_FRAMES) from.seen.delete(old);
    }

    // The listener's own errors must not be taken for a bad frame.
    queueMicrotask(() => this.own?.onFrame({ device: member, seq, data }));
  }

  /**
   * Decrypts a frame with the key of each participant that has announced its stream, until one fits. Anybody can announce
   * another's stream, and must not silence it that way. Throws if there are such keys, but none fits.
   */
  private async decrypt(stream: Bytes, seq: number, ciphertext: Bytes) {
    // A member that is being removed is no longer heard.
    const senders = [...this.participants].filter(
      ([member, other]) => equal(other.stream, stream) && this.room.context.roster.may(member, "read"),
    );

    for (const [index, [member, from]] of senders.entries()) {
      try {
        return { member, from, data: await from.cipher.decrypt(nonceOf(stream, seq), ciphertext) };
      } catch (error) {
        if (index === senders.length - 1) throw error;
      }
    }
    return undefined;
  }

  /**
   * Returns the key for own frames, if it was announced in this epoch and on this connection. Each epoch needs a new
   * one, so that a removed device hears nothing more.
   */
  private currentKey({ key }: OwnParticipation) {
    return key?.epoch === this.room.epoch && key.connection === this.liveConnection() ? key : undefined;
  }

  /**
   * Sends a signal with this device's stream and salt. Frames use the key from that salt once the relay has the signal.
   */
  private async signal(connection: Connection, own: OwnParticipation, kind: number): Promise<void> {
    const { context, group, state } = this.room;
    const { identity } = context.self;
    if (!group) return;
    // This keeps `tick` from sending another signal until this one is through.
    this.signalledAt = Infinity;
    this.signalledOn = connection;
    this.owesGreeting = false;

    try {
      // Each key has a fresh salt, so no nonce is ever used twice with one key.
      const salt = this.currentKey(own)?.salt ?? random(16);
      const cipher = await mediaCipher(group, identity.publicKey, salt);
      const fields = [kind, identity.publicKey, own.stream, salt, this.signals.nextTime()];
      const sealed = await this.signals.seal(group, identity, fields);
      await connection.post({ tag: Tag.CALL, fields: [this.id, state.group, group.epoch, kind, sealed] });
      own.key = { connection, epoch: group.epoch, salt, cipher };
    } finally {
      this.signalledAt = performance.now();
    }
  }

  /** Encrypts and sends a frame. It is dropped if there is no current key, or if the uplink is congested. */
  private send(own: OwnParticipation, data: Bytes): void {
    if (!ArrayBuffer.isView(data)) throw new RoomError("invalid", "A call's frame must be a Uint8Array.");
    if (data.length + TAG_BYTES > FRAME_BYTES_MAX)
      throw new RoomError("invalid", "A call's frame may have 1000 bytes.");
    // The handle is from a call that this device has left.
    if (own !== this.own) return;

    // A dropped frame uses up its number, so that the listeners see the loss and keep their timing.
    const seq = own.nextSeq++;
    const key = this.currentKey(own);
    if (!key) {
      own.dropped++;
      return;
    }
    void key.cipher.encrypt(nonceOf(own.stream, seq), data).then((ciphertext) => {
      if (!key.connection.sendMedia([this.id, own.stream, seq, ciphertext])) own.dropped++;
    });
  }

  /**
   * Computes the call's figures. The loss is the share of missing numbers among each participant's last
   * `WINDOW_FRAMES`.
   */
  private stats({ dropped }: OwnParticipation): CallStats {
    let expected = 0;
    let arrived = 0;
    for (const { seen, first, highest } of this.participants.values()) {
      if (seen.size === 0) continue;
      expected += Math.min(highest - first + 1, WINDOW_FRAMES);
      arrived += seen.size;
    }

    const connection = this.liveConnection();
    const loss = expected === 0 ? 0 : 1 - arrived / expected;
    return { transport: connection?.transport, roundTripMs: connection?.roundTripMs ?? 0, loss, dropped };
  }
}

/** Derives the cipher for one participant's frames from the epoch's secret, its key and its salt. */
function mediaCipher(group: Group, sender: Bytes, salt: Bytes): Promise<Cipher> {
  return group.exportCipher("call media", concat(sender, salt));
}

/** A frame's nonce: the stream's four bytes, and then the frame's number in eight. */
function nonceOf(stream: Bytes, seq: number): Bytes {
  const counter = new Uint8Array(8);
  new DataView(counter.buffer).setBigUint64(0, BigInt(seq));
  return concat(stream, counter);
}
