// Frames, envelopes and the relay's errors (docs/protocol/frames.md and errors.md).

import { equal, fromUtf8, type Bytes } from "../bytes.js";
import { hash } from "../crypto.js";
import { malformed, RoomError } from "../error.js";
import { asArray, asBytes, asUint, decode, encode, withEncoding, type Value } from "./cbor.js";

export const Tag = {
  CONNECT: 1,
  CONNECT_ACK: 2,
  AUTH_CHALLENGE: 3,
  AUTH: 4,
  AUTH_ACK: 5,
  ACCESS: 6,
  SUB: 7,
  SUB_ACK: 8,
  PUSH: 10,
  SEND: 11,
  SEND_ACK: 12,
  BLOB: 13,
  BYE: 14,
  ERROR: 15,
  HANDSHAKE: 17,
  JOIN: 18,
  INVITE: 20,
  LIVE: 21,
  KEYS: 22,
  CALL: 23,
  MEDIA: 24,
  WAKE: 25,
} as const;

export const FRAME_BYTES_MAX = 1024 * 1024 + 4096;
export const ENVELOPE_VERSION = 1;
export const ENC_MLS = 1;

export const NOT_ADMITTED = "denied/writer_not_in_access_set";
export const GROUP_UNKNOWN = "denied/group_unknown";
export const RATE_LIMITED = "quota/rate_limited";
/** The relay's one answer to a JOIN that it refuses, whatever the cause. */
export const JOIN_REFUSED = "quota/seats_exhausted";
/** The same code as an answer to a new invite, where it means that the workspace has all the devices that it may. */
export const NO_SEAT_LEFT = JOIN_REFUSED;

/** The refusals for lack of storage. The relay may name a wait with them, but waiting makes no room. */
const FILES_FULL = "quota/storage_exhausted";
const LOG_FULL = "quota/log_budget_exhausted";

const READ_ONLY = "denied/service_read_only";

/** The longest wait that a relay can ask for. A hostile one could otherwise overflow a timer. */
const RETRY_AFTER_S_MAX = 300;

/** The longest pause that the relay's limits on requests ask for. They count by the minute. */
export const RATE_LIMIT_PAUSE_MS_MAX = 60_000;

/** The longest wait that a message calls a moment. */
const MOMENT_MS = 10_000;

/** What an ERROR frame says. */
interface Refusal {
  relayCode: string;
  retryable: boolean;
  retryAfterMs: number;
}

export interface Frame {
  tag: number;
  fields: Value[];
}

export function encodeFrame({ tag, fields }: Frame): Bytes {
  return encode([tag, fields]);
}

export function decodeFrame(bytes: Bytes): Frame {
  if (bytes.length > FRAME_BYTES_MAX) throw malformed("a frame that is too long");
  const [tag, fields] = asArray(decode(bytes), 2);
  return { tag: asUint(tag), fields: asArray(fields) };
}

/** An MLS ciphertext as the relay stores it. */
export interface Envelope {
  group: Bytes;
  epoch: number;
  /** The relay's number for the envelope, or 0 before it is sent. */
  seq: number;
  hash: Bytes;
  ct: Bytes;
}

/** The hash that identifies an envelope. It leaves out the number and the time, which the relay assigns. */
export function contentHash(version: Value, enc: Value, group: Bytes, epoch: Value, ct: Bytes): Bytes {
  // The hash covers the fields without the array around them, whose head is one byte.
  return withEncoding([version, enc, group, epoch, ct], (encoded) => hash(encoded.subarray(1)));
}

export function newEnvelope(group: Bytes, epoch: number, ct: Bytes): Envelope {
  return { group, epoch, seq: 0, hash: contentHash(ENVELOPE_VERSION, ENC_MLS, group, epoch, ct), ct };
}

export function encodeEnvelope({ group, epoch, seq, hash, ct }: Envelope): Bytes {
  return encode([ENVELOPE_VERSION, ENC_MLS, group, epoch, seq, 0, hash, ct]);
}

/** An envelope's place at the relay, and the envelope itself unless it is something that no member would send. */
export interface Push {
  group: Bytes;
  seq: number;
  envelope?: Envelope;
}

/** Decodes a stored envelope. If its version, encryption, epoch or hash is invalid, only its place is returned. */
export function decodeEnvelope(bytes: Bytes): Push {
  const [version, enc, group, epoch, number, , claimedHash, ct] = asArray(decode(bytes), 8);
  const place = { group: asBytes(group, 32), seq: asUint(number) };
  if (version !== ENVELOPE_VERSION || enc !== ENC_MLS || typeof epoch !== "number") return place;

  const envelope = newEnvelope(place.group, epoch, asBytes(ct));
  envelope.seq = place.seq;
  return equal(envelope.hash, asBytes(claimedHash)) ? { envelope, ...place } : place;
}

/** The error that an ERROR frame stands for. */
export function refusal([errorClass, code, retryAfterS]: Value[]): RoomError {
  const relayCode = `${fromUtf8(asBytes(errorClass))}/${fromUtf8(asBytes(code))}`;
  // An app may log or show the code, so the relay must not be able to put any text there.
  if (!/^[a-z]{1,16}\/[a-z_]{1,40}$/.test(relayCode)) return malformed("an unknown error");

  const retryAfterMs = 1000 * Math.min(asUint(retryAfterS), RETRY_AFTER_S_MAX);
  // A request may be repeated if the relay names a wait, or if the error is of the class `retry`.
  const retryable = retryAfterMs > 0 || relayCode.startsWith("retry/");
  const details = { relayCode, retryable, retryAfterMs };
  return new RoomError("refused", describeRefusal(details), details);
}

/** Whether the relay has refused a write because the room is full or read-only, which lasts until its operator acts. */
export function isWriteBarred({ relayCode = "" }: RoomError): boolean {
  return [READ_ONLY, FILES_FULL, LOG_FULL].includes(relayCode);
}

/** Tells the user what a refusal means, and what to do about it. Programs find its code in `relayCode`. */
function describeRefusal({ relayCode, retryable, retryAfterMs }: Refusal): string {
  // The protocol can abort only an upload in parts, which is over 64 MiB. A smaller one keeps its reservation.
  if (relayCode === FILES_FULL) {
    return "The storage for this room's files is full. Unfinished uploads count for a day, even cancelled ones. Try again later, or ask the relay's operator for more.";
  }
  if (relayCode === LOG_FULL) return "The storage for this room's messages is full. Ask the relay's operator for more.";
  if (relayCode === READ_ONLY) return "This room is read-only. Ask the relay's operator about it.";

  const advice = retryable ? adviceOnWait(retryAfterMs) : "Ask the relay's operator about it.";
  return `The relay refused the request. ${advice}`;
}

/** Says when to try again. A suspension has the same code as a limit on requests, and differs only in its long wait. */
function adviceOnWait(waitMs: number): string {
  if (waitMs <= MOMENT_MS) return "Try again in a moment.";
  if (waitMs <= RATE_LIMIT_PAUSE_MS_MAX) return "Try again in a minute.";
  const minutes = Math.ceil(waitMs / 60_000);
  return `The room may be suspended. Ask the relay's operator, or try again in ${minutes} minutes.`;
}
