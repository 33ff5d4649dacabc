// An *order* is a host's statement that files are to expire, or that one file is to be deleted
// (docs/protocol/rooms.md). The relay acts only on its own records, a *policy* or a *destruction*, which two hosts must
// sign. So an order carries one signature for such a record, and another host adds the second.

import { concat, hex, unhex, utf8, type Bytes } from "../bytes.js";
import { deriveKey, type Identity } from "../crypto.js";
import { asArray, asBytes, asUint, decode, encode, type Value } from "../relay/cbor.js";
import { Handshake } from "./handshake.js";
import { openStatement, sealStatement, type Venue } from "./statement.js";

export const DAY_MS = 24 * 3600 * 1000;

/** The shortest period that a relay accepts, and a hundred years. */
export const DAYS_MIN = 30;
export const DAYS_MAX = 36_500;

/** How long the relay keeps a file after it has got its destruction. */
export const DELETION_DELAY_MS = 7 * DAY_MS;

/** Every policy is its group's first. Another period gets another group, so a restore cannot revive an earlier one. */
const POLICY_VERSION = 1;

/** A policy must name a period for texts too. The relay ignores it, and a files group has no texts. */
const TEXT_DAYS = 0;

/** How long the files that are sent from now on are kept. Bytes are in hex. */
export interface Period {
  readonly type: "period";
  /** The period with the highest number is the room's. */
  readonly number: number;
  readonly salt: string;
  /** The *files group*, which is derived from the salt, holds the files of this period, and has no envelopes. */
  readonly group: string;
  /** Missing if files are kept for ever. They then go to the room's own group, and there is no policy. */
  readonly days?: number | undefined;
}

/** A file that is to be deleted. Bytes are in hex. */
export interface Deletion {
  readonly type: "deletion";
  readonly group: string;
  readonly hash: string;
  /** When the file's period ends, in Unix milliseconds, if it has one. */
  readonly expiresAt?: number | undefined;
}

export type Subject = Period | Deletion;

/** One host's statement of an order. */
export interface SignedOrder {
  subject: Subject;
  signer: string;
  /** The signer's signature for the relay's record, in hex. It is empty for a period without days. */
  half: string;
  /**
   * Set if the relay has acknowledged the record. For a period it is the policy's "not before" in Unix seconds, and for
   * a deletion its date in Unix milliseconds.
   */
  stored: number | undefined;
}

export function isValidDays(days: number): boolean {
  return Number.isInteger(days) && days >= DAYS_MIN && days <= DAYS_MAX;
}

/**
 * Makes a period. Its group is always derived, and never taken from anybody's word, because a policy lets every member
 * DROP the group's envelopes. No salt leads to the room or to an honest member's conversation.
 */
export function periodOf(room: Bytes, number: number, salt: Bytes, days: number | undefined): Period {
  return { type: "period", number, salt: hex(salt), group: hex(deriveKey("files group", concat(room, salt))), days };
}

/** Whether the relay needs a record for an order. */
export function hasRecord(subject: Subject): boolean {
  return subject.type === "deletion" || subject.days !== undefined;
}

/**
 * The signed fields of an order's policy or destruction. They name the host whose order is completed, so that the
 * halves of two hosts belong to different records, and no member can put a whole one together from the log.
 */
export function recordOf(subject: Subject, proposer: string, notBeforeS: number): Value[] {
  const terms =
    subject.type === "period"
      ? [POLICY_VERSION, subject.days ?? 0, TEXT_DAYS]
      : [utf8("blob"), unhex(subject.hash), null];
  return [unhex(subject.group), ...terms, notBeforeS, [unhex(proposer)]];
}

/** Signs an order, and returns it with its handshake message. */
export async function writeOrder(room: Venue, identity: Identity, subject: Subject, stored: number | undefined) {
  const signer = hex(identity.publicKey);
  const half = hasRecord(subject) ? await identity.sign(encode(recordOf(subject, signer, 0))) : null;

  const kind = subject.type === "period" ? Handshake.PERIOD : Handshake.DELETION;
  const fields =
    subject.type === "period"
      ? [subject.number, unhex(subject.salt), subject.days ?? null]
      : [unhex(subject.group), unhex(subject.hash), subject.expiresAt ?? null];
  const message = await sealStatement(room, identity, kind, [...fields, half, stored ?? null]);

  const order: SignedOrder = { subject, signer, half: half ? hex(half) : "", stored };
  return { order, message };
}

/** Decrypts an order. Throws if it is malformed, or not signed for this room. Whether its signer is a host is not checked. */
export async function readOrder(room: Venue, message: Bytes): Promise<SignedOrder> {
  const kind = asUint(asArray(decode(message))[0]);
  const { signer, fields } = await openStatement(room, kind, message);
  const subject = kind === Handshake.PERIOD ? periodIn(room.group, fields) : deletionIn(fields);

  const [, , , half, stored] = fields;
  return { subject, signer, half: hasRecord(subject) ? hex(asBytes(half, 64)) : "", stored: uintOrNull(stored) };
}

function periodIn(room: Bytes, [number, salt, daysOrNull]: Value[]): Period {
  const days = uintOrNull(daysOrNull);
  if (days !== undefined && !isValidDays(days)) throw new Error("the period is out of range");
  return periodOf(room, asUint(number), asBytes(salt, 32), days);
}

function deletionIn([group, hash, expiresAt]: Value[]): Deletion {
  return {
    type: "deletion",
    group: hex(asBytes(group, 32)),
    hash: hex(asBytes(hash, 32)),
    expiresAt: uintOrNull(expiresAt),
  };
}

function uintOrNull(value: Value | undefined): number | undefined {
  return value === null ? undefined : asUint(value);
}
