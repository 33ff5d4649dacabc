// The bodies of the payloads on which the library acts by itself (docs/protocol/rooms.md). A decoder throws if its body
// is malformed.

import { equal, hex, unhex, type Bytes } from "../bytes.js";
import { Cipher, hpkeOpen, hpkeSeal, random } from "../crypto.js";
import { NAME_LENGTH_MAX } from "../mls/leaf.js";
import { asArray, asBytes, asMap, asText, asUint, decode, encode, numbered, type Value } from "../relay/cbor.js";
import { Kind, type Body, type Head } from "./payload.js";

const ANNOUNCEMENT_INFO = "conversation";

/** Encodes an attestation: the latest payload that this device has of some authors, and its conversations' vouchers. */
export function encodeAttestation(group: Bytes, heads: Map<string, Head>, vouchers?: Bytes): Body {
  const authors = [...heads].map(([author, { ctr, hash }]) => numbered(unhex(author), ctr, hash));
  return { kind: Kind.HEAD_ATTEST, body: encode(numbered([numbered(group, authors)], vouchers)) };
}

/** Returns what an attestation lists for `group`: by author, the counter and hash of its latest payload. */
export function decodeAttestation(group: Bytes, body: Bytes): Map<string, Head> {
  const groups = asArray(asMap(decode(body)).get(1)).map(asMap);
  const authors = asArray(groups.find((fields) => equal(asBytes(fields.get(1)), group))?.get(2) ?? []).map(asMap);
  return new Map(
    authors.map((fields) => [
      hex(asBytes(fields.get(1), 32)),
      { ctr: asUint(fields.get(2)), hash: asBytes(fields.get(3), 32) },
    ]),
  );
}

/** Returns an attestation's vouchers, which say how far its author has written in its conversations, if it has any. */
export function vouchersIn(attestation: Bytes): Bytes | undefined {
  const vouchers = asMap(decode(attestation)).get(2);
  return vouchers === undefined ? undefined : asBytes(vouchers);
}

/** Encodes a reset, by which an author withdraws its payloads after `last` and goes on at the counter `resumesAt`. */
export function encodeReset(last: Head, resumesAt: number): Body {
  return { kind: Kind.CHAIN_RESET, body: encode(numbered(last.ctr, last.hash, resumesAt, Date.now())) };
}

/**
 * Decodes a reset. `last` is the author's last payload that still counts, and is missing if there is none, which is
 * encoded as a hash of zeros. If `resumesAt` is 0, the author has a new key, and `last` ends the old key's chain.
 */
export function decodeReset(body: Bytes): { last: Head | undefined; resumesAt: number } {
  const fields = asMap(decode(body));
  const last = { ctr: asUint(fields.get(1)), hash: asBytes(fields.get(2), 32) };
  return { last: last.hash.some((byte) => byte !== 0) ? last : undefined, resumesAt: asUint(fields.get(3)) };
}

/** An invite as its issuer passes it to the other hosts. */
export interface SharedInvite {
  token: Bytes;
  expiresAt: number;
  makesHost: boolean;
  /** The invite's secret, sealed for each of these hosts. */
  copies: Map<string, Bytes>;
}

export function encodeSharedInvite({ token, expiresAt, makesHost, copies }: SharedInvite): Body {
  const listed = [...copies].map(([host, sealed]) => [unhex(host), sealed]);
  return { kind: Kind.INVITE_SHARED, body: encode(numbered(token, expiresAt, makesHost, listed)) };
}

export function decodeSharedInvite(body: Bytes): SharedInvite {
  const fields = asMap(decode(body));
  const listed = asArray(fields.get(4)).map((copy) => asArray(copy, 2));
  return {
    token: asBytes(fields.get(1), 16),
    expiresAt: asUint(fields.get(2)),
    makesHost: fields.get(3) === true,
    copies: new Map(listed.map(([host, sealed]) => [hex(asBytes(host, 32)), asBytes(sealed)])),
  };
}

export function encodeCancellation(token: Bytes): Body {
  return { kind: Kind.INVITE_CANCELLED, body: encode(numbered(token)) };
}

/** Decodes the cancellation of an invite, and returns that invite's token. */
export function decodeCancellation(body: Bytes): Bytes {
  return asBytes(asMap(decode(body)).get(1), 16);
}

/** Tells the members of a conversation that it exists. Others learn neither who is in it nor its id. */
export interface Announcement {
  group: Bytes;
  name: string;
  /** The keys of the conversation's members. */
  listed: string[];
  /** Those of the listed members that the announcement is for. */
  told: string[];
}

/** Encrypts an announcement under a random key, and that key for each recipient's HPKE key in `sealKeys`. */
export async function sealAnnouncement({ group, name, listed, told }: Announcement, sealKeys: Bytes[]): Promise<Body> {
  const key = random(32);
  const sealed = await Promise.allSettled(sealKeys.map((sealKey) => hpkeSeal(sealKey, ANNOUNCEMENT_INFO, key)));
  // A member whose key is unusable only fails to learn of the conversation.
  const copies = sealed.flatMap((copy) => (copy.status === "fulfilled" ? [copy.value] : []));

  const content = encode([group, name, listed.map(unhex), told.map(unhex)]);
  return { kind: Kind.CONVERSATION, body: encode(numbered(copies, await (await Cipher.fromKey(key)).seal(content))) };
}

/**
 * Decrypts an announcement, or returns `undefined` if it is for others. The encrypted keys name no recipients, so up to
 * `copiesMax` of them are tried.
 */
export async function openAnnouncement(body: Bytes, seed: Bytes, copiesMax: number): Promise<Announcement | undefined> {
  const fields = asMap(decode(body));
  for (const copy of asArray(fields.get(1)).slice(0, copiesMax)) {
    const [key] = await Promise.allSettled([hpkeOpen(seed, ANNOUNCEMENT_INFO, asBytes(copy))]);
    if (key.status === "rejected") continue;

    const content = await (await Cipher.fromKey(key.value)).open(asBytes(fields.get(2)));
    const [group, name, listed, told] = asArray(decode(content));
    return {
      group: asBytes(group, 32),
      name: asText(name).slice(0, NAME_LENGTH_MAX),
      listed: keysIn(listed),
      told: keysIn(told),
    };
  }
  return undefined;
}

/** The distinct device keys in a list. */
export function keysIn(list: Value | undefined): string[] {
  return [...new Set(asArray(list).map((key) => hex(asBytes(key, 32))))];
}
