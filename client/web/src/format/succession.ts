// The signatures by which a device's earlier keys vouch that a new key is the same device.

import { hex, unhex, utf8, type Bytes } from "../bytes.js";
import { verify, type Identity } from "../crypto.js";
import type { Predecessor } from "../mls/leaf.js";
import { encode } from "../relay/cbor.js";

/** How many of its earlier keys a device keeps, and how many of another device's it checks. */
export const EARLIER_KEYS_MAX = 4;

/** Signs a device's new key with one of its earlier keys, to show that both belong to the same device. */
export async function signOver(group: Bytes, earlier: Identity, successor: Bytes): Promise<Predecessor> {
  return { key: earlier.publicKey, signature: await earlier.sign(succession(group, successor)) };
}

/** Returns those of the claimed earlier keys whose signature over `successor` is valid. */
export async function provenEarlierKeys(group: Bytes, successor: string, claims: Predecessor[] = []) {
  const keys: string[] = [];
  for (const { key, signature } of claims.slice(0, EARLIER_KEYS_MAX)) {
    // A malformed key can make `verify` throw, which counts as a wrong signature. No key may be its own predecessor.
    const [check] = await Promise.allSettled([verify(key, succession(group, unhex(successor)), signature)]);
    if (check.status === "fulfilled" && check.value && hex(key) !== successor) keys.push(hex(key));
  }
  return keys;
}

/** The bytes that an earlier key signs. They include the group, so that the signature is useless in another room. */
function succession(group: Bytes, successor: Bytes): Bytes {
  return encode([utf8("drover room v1 successor"), group, successor]);
}
