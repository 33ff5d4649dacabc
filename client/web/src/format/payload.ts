// What is inside an envelope: a signed link of its author's chain, with a body (docs/protocol/rooms.md).

import { equal, hex, type Bytes } from "../bytes.js";
import { verify, type Identity } from "../crypto.js";
import { malformed } from "../error.js";
import { asBytes, asMap, asUint, decode, encode, numbered, withEncoding } from "../relay/cbor.js";
import { ENC_MLS, ENVELOPE_VERSION } from "../relay/frames.js";

export const Kind = {
  CHAT_MESSAGE: 0x10,
  MEDIA_REF: 0x30,
  HEAD_ATTEST: 0x70,
  CHAIN_RESET: 0x72,
  INVITE_SHARED: 0xd001,
  INVITE_CANCELLED: 0xd002,
  CONVERSATION: 0xd003,
  LEAVING: 0xd004,
  DATA: 0xd010,
} as const;

const Field = { KIND: 2, CTR: 5, PREVIOUS: 6, SENT_AT: 7, BODY: 8, SIGNATURE: 9 } as const;

/** The kinds of *note*, on which the library acts by itself. All others go into the history. */
const NOTES: number[] = [
  Kind.HEAD_ATTEST,
  Kind.CHAIN_RESET,
  Kind.INVITE_SHARED,
  Kind.INVITE_CANCELLED,
  Kind.CONVERSATION,
  Kind.LEAVING,
];

const SIGNATURE_BYTES = 64;
const MARK_BYTES = 6;

/** The latest time that a `Date` can hold. */
const TIME_MAX = 8.64e15;

/** A place in an author's chain: a counter, and the hash of the envelope before it. */
export interface Position {
  ctr: number;
  previous: Bytes;
}

/** A link of a chain: its counter, and the hash of its envelope. */
export interface Head {
  ctr: number;
  hash: Bytes;
}

/** A payload's kind, and the encoded body that belongs to that kind. */
export interface Body {
  kind: number;
  body: Bytes;
}

export interface Payload extends Position, Body {
  sentAt: number;
}

export interface SignedPayload extends Payload {
  /**
   * Identifies the payload by its signature. The envelope's hash cannot, since any member can encrypt a payload again.
   */
  mark: string;
}

/** Whether a payload of this kind goes into the history. */
export function isContent(kind: number): boolean {
  return !NOTES.includes(kind);
}

/** What a payload is bound to, so that nobody can move it to another group or epoch, or pass it off as their own. */
interface Context {
  group: Bytes;
  epoch: number;
  author: Bytes;
}

/** The fields that a payload's signature covers. Rooms leave the protocol's field for a certificate out. */
function signedFields(payload: Payload, { group, epoch, author }: Context) {
  const header = numbered(ENVELOPE_VERSION, ENC_MLS, group, epoch);
  const certificate = undefined;
  return numbered(
    header,
    payload.kind,
    author,
    certificate,
    payload.ctr,
    payload.previous,
    payload.sentAt,
    payload.body,
  );
}

/** Signs a payload for one group and epoch, and returns the bytes to encrypt. */
export async function signPayload(payload: Payload, group: Bytes, epoch: number, author: Identity): Promise<Bytes> {
  const fields = signedFields(payload, { group, epoch, author: author.publicKey });
  return encode(fields.set(Field.SIGNATURE, await author.sign(encode(fields))));
}

/** The `mark` of a payload that this device has just signed. The signature is the last field. */
export function markOfSigned(bytes: Bytes): string {
  return markOf(bytes.subarray(-SIGNATURE_BYTES));
}

/**
 * Identifies a payload by the first bytes of its signature. Another member can encrypt the payload again, but cannot
 * change those.
 */
function markOf(signature: Bytes): string {
  return hex(signature.subarray(0, MARK_BYTES));
}

/** Decodes a payload. Throws unless the author in `context` has signed it, for that group and epoch. */
export async function verifyPayload(bytes: Bytes, context: Context): Promise<SignedPayload> {
  const fields = asMap(decode(bytes));
  const signature = asBytes(fields.get(Field.SIGNATURE), SIGNATURE_BYTES);
  const payload = {
    kind: asUint(fields.get(Field.KIND)),
    ctr: asUint(fields.get(Field.CTR)),
    previous: asBytes(fields.get(Field.PREVIOUS), 32),
    sentAt: asUint(fields.get(Field.SENT_AT)),
    body: asBytes(fields.get(Field.BODY)),
  };

  // Only the expected fields may be signed: the payload's own, with this envelope's group, epoch and author.
  fields.delete(Field.SIGNATURE);
  const signed = encode(fields);
  const matchesEnvelope = withEncoding(signedFields(payload, context), (expected) => equal(signed, expected));
  if (!matchesEnvelope) throw malformed("a payload in the wrong envelope");
  if (!(await verify(context.author, signed, signature))) throw malformed("a payload with a wrong signature");
  return { ...payload, sentAt: Math.min(payload.sentAt, TIME_MAX), mark: markOf(signature) };
}
