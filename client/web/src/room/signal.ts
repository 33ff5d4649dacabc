// The short-lived messages of presence and calls: signed by a device, and encrypted for the current epoch.

import { concat, hex, type Bytes } from "../bytes.js";
import { NONCE_BYTES, random, verify, type Identity } from "../crypto.js";
import { asArray, asBytes, asUint, decode, encode, type Value } from "../relay/cbor.js";
import { signed } from "../relay/records.js";
import type { Group } from "./group.js";

/** A signal whose time is further from this device's clock may have been recorded and replayed by the relay. */
const CLOCK_SKEW_MS_MAX = 5 * 60 * 1000;

/** The positions of two fields that presence and call signals have in common. */
const MEMBER = 1;
const TIME = 4;

export class Signals {
  private lastSentAt = 0;
  private readonly lastSeenAt = new Map<string, number>();

  constructor(private readonly purpose: "presence" | "call signal") {}

  /** The time for the next signal, which is later than that of every earlier one. */
  nextTime(): number {
    this.lastSentAt = Math.max(this.lastSentAt + 1, Date.now());
    return this.lastSentAt;
  }

  async seal(group: Group, identity: Identity, fields: Value[]): Promise<Bytes> {
    const nonce = random(NONCE_BYTES);
    const cipher = await group.exportCipher(this.purpose);
    return concat(nonce, await cipher.encrypt(nonce, encode(await signed(identity, fields))));
  }

  /** Returns `undefined` unless the signal is a member's, and newer than that member's last one. */
  async open(group: Group, sealed: Bytes): Promise<{ member: string; fields: Value[] } | undefined> {
    const cipher = await group.exportCipher(this.purpose);
    const fields = asArray(decode(await cipher.decrypt(sealed.slice(0, NONCE_BYTES), sealed.slice(NONCE_BYTES))));
    const signature = asBytes(fields.pop(), 64);
    const key = asBytes(fields[MEMBER], 32);
    const member = hex(key);
    if (!group.member(member) || !(await verify(key, encode(fields), signature))) return undefined;

    const at = asUint(fields[TIME]);
    if (Math.abs(at - Date.now()) > CLOCK_SKEW_MS_MAX || at <= (this.lastSeenAt.get(member) ?? 0)) return undefined;
    this.lastSeenAt.set(member, at);
    return { member, fields };
  }
}
