// A *statement* is a handshake message between devices that may share no epoch, and so cannot use MLS. It is signed
// with a device key, and hidden from the relay with a key that comes with every invite (docs/protocol/rooms.md).

import { equal, hex, utf8, type Bytes } from "../bytes.js";
import { Cipher, deriveKey, verify, type Identity } from "../crypto.js";
import { asArray, asBytes, decode, encode, type Value } from "../relay/cbor.js";
import { signed } from "../relay/records.js";

const LABEL = utf8("drover room v1 healing");

/** A *venue* is a group at the relay, with the seed of the keys for its statements and its retention records. */
export interface Venue {
  group: Bytes;
  retentionSeed: Bytes;
}

/** Signs `fields` for one group and kind, and encrypts them into a handshake message. */
export async function sealStatement(venue: Venue, signer: Identity, kind: number, fields: Value[]): Promise<Bytes> {
  const statement = await signed(signer, [LABEL, venue.group, kind, signer.publicKey, fields]);
  return encode([kind, await (await cipherOf(venue)).seal(encode(statement))]);
}

/**
 * Decrypts a statement, and returns its signer and fields. Throws unless it is signed for this kind and group. Any
 * member can encrypt a statement again, so one with a new hash may still be a replay.
 */
export async function openStatement(venue: Venue, kind: number, message: Bytes) {
  const [outerKind, sealed] = asArray(decode(message), 2);
  const statement = asArray(decode(await (await cipherOf(venue)).open(asBytes(sealed))), 6);
  const [label, group, statedKind, key, fields, signature] = statement;

  const signer = asBytes(key, 32);
  const isOfKind = outerKind === kind && statedKind === kind;
  const isForThisGroup = isOfKind && equal(asBytes(label), LABEL) && equal(asBytes(group), venue.group);
  if (!isForThisGroup || !(await verify(signer, encode(statement.slice(0, -1)), asBytes(signature, 64)))) {
    throw new Error("the statement is not signed for this group");
  }
  return { signer: hex(signer), fields: asArray(fields) };
}

/** Derives the cipher that hides a room's statements from the relay. `healing` is the protocol's label for it. */
function cipherOf({ retentionSeed }: Venue): Promise<Cipher> {
  return Cipher.fromKey(deriveKey("healing", retentionSeed));
}
