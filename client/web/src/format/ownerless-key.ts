// Public keys that provably have no owner (docs/protocol/rooms.md). The relay demands a recovery key for each room,
// whose owner could lock the hosts out, so rooms name one of these.
//
// The second half of such a key is a hash of its first half. Finding a key pair of that form takes about 2^128 tries.

import { concat, equal, type Bytes } from "../bytes.js";
import { deriveKey } from "../crypto.js";

const HALF_BYTES = 16;

/** The ownerless key that begins with the first 16 of these bytes. */
export function ownerlessKey(bytes: Bytes): Bytes {
  const first = bytes.slice(0, HALF_BYTES);
  return concat(first, deriveKey("ownerless key", first).slice(0, HALF_BYTES));
}

export function isOwnerless(key: Bytes): boolean {
  return equal(key, ownerlessKey(key));
}
