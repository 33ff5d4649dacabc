// Tracks which members are online. Each device repeats a heartbeat in a LIVE frame: a *claim* to be present for a
// while.

import type { RoomChannel } from "../membership/room-channel.js";
import { asBytes, asUint, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { Signals } from "./signal.js";

const PRESENCE = 1;
const Claim = { ACTIVE: 1, AWAY: 3 } as const;

const BEAT_MS = 15_000;

/** For how many seconds a claim holds. That is over a minute, because a hidden tab's timers may run only that often. */
const CLAIM_S = 75;
const CLAIM_S_MAX = 120;

/** The shortest time between two heartbeats. A relay allows 60 LIVE frames a minute. */
const BEAT_MS_MIN = 1200;

export class Presence {
  private readonly signals: Signals;
  private readonly presentUntil = new Map<string, number>();
  private lastBeat: { connection: Connection; epoch: number; at: number } | undefined;
  /** Set when a member has come online. The next heartbeat is then sent early, so that it learns of this device. */
  private owesGreeting = false;

  constructor(private readonly room: RoomChannel) {
    this.signals = new Signals(room.context.clock, "presence");
  }

  isPresent(member: string): boolean {
    return this.presentUntil.has(member);
  }

  /** Forgets the claims that have run out, and repeats this device's own if that is due. */
  async tick(connection: Connection): Promise<void> {
    const now = performance.now();
    for (const [member, until] of this.presentUntil) {
      if (until > now) continue;
      this.presentUntil.delete(member);
      this.room.context.turns.notify();
    }

    const { epoch } = this.room;
    const last = this.lastBeat;
    const isNew = last?.connection !== connection;
    // A new epoch brings the heartbeat forward too, since a new member could not decrypt the earlier ones.
    const pauseMs = this.owesGreeting || last?.epoch !== epoch ? BEAT_MS_MIN : BEAT_MS;
    if (!isNew && now - last.at < pauseMs) return;

    this.lastBeat = { connection, epoch, at: now };
    this.owesGreeting = false;
    // Claiming to be away first makes the others greet this device, even if they have not noticed its absence.
    if (isNew) await this.claim(connection, Claim.AWAY);
    await this.claim(connection, Claim.ACTIVE);
  }

  leave(connection: Connection): Promise<void> {
    return this.claim(connection, Claim.AWAY);
  }

  /**
   * Marks a member as present or away according to its LIVE frame. Throws if the key for presence does not open that.
   */
  async receive([, , sealed]: Value[]): Promise<void> {
    const { group } = this.room;
    const signal = group && (await this.signals.open(group, asBytes(sealed)));
    // There is no signal if this device is no member yet, or if the signal is forged, old or replayed.
    if (!signal) return;
    const [kind, , claim, , , seconds] = signal.fields;
    if (kind !== PRESENCE) return;

    const wasPresent = this.isPresent(signal.member);
    if (claim === Claim.AWAY) {
      this.presentUntil.delete(signal.member);
    } else {
      this.owesGreeting ||= !wasPresent;
      this.presentUntil.set(signal.member, performance.now() + 1000 * Math.min(asUint(seconds), CLAIM_S_MAX));
    }
    // A repeated heartbeat changes nothing that the application can see.
    if (this.isPresent(signal.member) !== wasPresent) this.room.context.turns.notify();
  }

  /** Tells the other members that this device is active or away. */
  private async claim(connection: Connection, claim: number): Promise<void> {
    const { context, group, state } = this.room;
    const { identity } = context.self;
    if (!group) return;
    // The protocol's claim has fields for a channel and a certificate, which rooms leave empty.
    const channel = null;
    const certificate = null;
    const fields = [PRESENCE, identity.publicKey, claim, channel, this.signals.nextTime(), CLAIM_S, certificate];
    const sealed = await this.signals.seal(group, identity, fields);
    await connection.post({ tag: Tag.LIVE, fields: [state.group, group.epoch, sealed] });
  }
}
