// The short-lived messages of presence, calls and apps: signed by a device, and encrypted for the current epoch.

import { hex, type Bytes } from "../bytes.js";
import { verify, type Identity } from "../crypto.js";
import type { Group } from "../mls/group.js";
import { asArray, asBytes, asUint, decode, encode, type Value } from "../relay/cbor.js";
import { CLOCK_SKEW_MS_MAX, type RelayClock } from "../relay/clock.js";
import { signed } from "../relay/records.js";

/** A device whose clock is further than this from the relay's dates its signals by the relay's. */
const OWN_CLOCK_SKEW_MS_MAX = 60_000;

/** The positions of two fields that all signals have in common. */
const MEMBER = 1;
const TIME = 4;

/** Seals and opens the signals for one purpose, and rejects replays by their times. */
export class Signals {
  private lastSentAt = 0;
  private readonly lastSeenAt = new Map<string, number>();

  constructor(
    private readonly clock: RelayClock,
    private readonly purpose: "presence" | "call signal" | "app signal",
  ) {}

  /** The time for the next signal, which is later than that of every earlier one. */
  nextTime(): number {
    const { skewMs } = this.clock;
    const now = Date.now() + (Math.abs(skewMs) > OWN_CLOCK_SKEW_MS_MAX ? skewMs : 0);
    this.lastSentAt = Math.max(this.lastSentAt + 1, now);
    return this.lastSentAt;
  }

  /** Signs a signal's fields, and encrypts them for the members of the group's epoch. */
  async seal(group: Group, identity: Identity, fields: Value[]): Promise<Bytes> {
    const cipher = await group.exportCipher(this.purpose);
    return cipher.seal(encode(await signed(identity, fields)));
  }

  /**
   * Decrypts a signal, or throws if it is for another key. Returns `undefined` unless a member has signed it, recently
   * and later than its last one.
   */
  async open(group: Group, sealed: Bytes): Promise<{ member: string; fields: Value[] } | undefined> {
    const cipher = await group.exportCipher(this.purpose);
    const fields = asArray(decode(await cipher.open(sealed)));
    const signature = asBytes(fields.pop(), 64);
    const key = asBytes(fields[MEMBER], 32);
    const member = hex(key);
    if (!group.member(member) || !(await verify(key, encode(fields), signature))) return undefined;

    // The time may be recent by this device's clock or by the relay's, since either may be the wrong one. A relay that
    // lies about the time in order to replay a signal causes the warning `clock-skew`.
    const at = asUint(fields[TIME]);
    const isNow = [0, this.clock.skewMs].some((skewMs) => Math.abs(at - Date.now() - skewMs) <= CLOCK_SKEW_MS_MAX);
    if (!isNow || at <= (this.lastSeenAt.get(member) ?? 0)) return undefined;
    this.lastSeenAt.set(member, at);
    return { member, fields };
  }
}
