// What is inside an envelope: a signed link of its author's chain, with a body (docs/protocol/rooms.md).

import { equal, hex, unhex, utf8, type Bytes } from "../bytes.js";
import { hash, verify, type Identity } from "../crypto.js";
import { malformed } from "../error.js";
import { asArray, asBytes, asMap, asText, asUint, decode, encode, numbered } from "../relay/cbor.js";
import { withEncoding, type Value } from "../relay/cbor.js";
import { ENC_MLS, ENVELOPE_VERSION } from "../relay/frames.js";
import type { Head, Position } from "./chain.js";
import type { Attachment } from "./entries.js";
import type { Body } from "./state.js";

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

/** The fields that the body of any message may have, after its own. */
const Order = { CLOCK: 16, ORIGIN: 17 } as const;

/** The kinds that the library acts on by itself. All others go into the history. */
const NOTES: number[] = [
  Kind.HEAD_ATTEST,
  Kind.CHAIN_RESET,
  Kind.INVITE_SHARED,
  Kind.INVITE_CANCELLED,
  Kind.CONVERSATION,
  Kind.LEAVING,
];

/** The history shows a payload of an unknown kind as data, whose kind is this and the number. */
export const RESERVED_KINDS = "drover/";

const MESSAGE_ID_LABEL = utf8("drover room v1 message id");

/** The latest time that a `Date` can hold. */
const TIME_MAX = 8.64e15;

export interface Payload extends Position {
  kind: number;
  sentAt: number;
  body: Bytes;
}

/** What a payload is bound to, so that nobody can move it to another group or epoch, or pass it off as their own. */
interface Context {
  group: Bytes;
  epoch: number;
  author: Bytes;
}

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

export async function signPayload(payload: Payload, group: Bytes, epoch: number, author: Identity): Promise<Bytes> {
  const fields = signedFields(payload, { group, epoch, author: author.publicKey });
  return encode(fields.set(Field.SIGNATURE, await author.sign(encode(fields))));
}

export async function verifyPayload(bytes: Bytes, context: Context): Promise<Payload> {
  const fields = asMap(decode(bytes));
  const signature = asBytes(fields.get(Field.SIGNATURE), 64);
  const payload = {
    kind: asUint(fields.get(Field.KIND)),
    ctr: asUint(fields.get(Field.CTR)),
    previous: asBytes(fields.get(Field.PREVIOUS), 32),
    sentAt: asUint(fields.get(Field.SENT_AT)),
    body: asBytes(fields.get(Field.BODY)),
  };

  fields.delete(Field.SIGNATURE);
  const signed = encode(fields);
  const isInPlace = withEncoding(signedFields(payload, context), (expected) => equal(signed, expected));
  if (!isInPlace) throw malformed("a payload in the wrong envelope");
  if (!(await verify(context.author, signed, signature))) throw malformed("a payload with a wrong signature");
  return { ...payload, sentAt: Math.min(payload.sentAt, TIME_MAX) };
}

export type Content =
  { type: "message"; text: string; file?: Attachment } | { type: "data"; kind: string; data: Bytes };

/** What gives a message its id and its place. `origin` is the key that its author had when writing it, if that differs. */
export interface Ordering {
  clock?: number;
  origin?: string;
}

export function encodeContent(content: Content, { clock, origin }: Ordering = {}): Body {
  const { kind, fields } = fieldsOf(content);
  if (clock !== undefined) fields.set(Order.CLOCK, clock);
  if (origin !== undefined) fields.set(Order.ORIGIN, unhex(origin));
  return { kind, body: encode(fields) };
}

function fieldsOf(content: Content): { kind: number; fields: Map<number, Value> } {
  if (content.type === "data") return { kind: Kind.DATA, fields: numbered(content.kind, content.data) };
  const { text, file } = content;
  if (!file) return { kind: Kind.CHAT_MESSAGE, fields: numbered(text) };
  return { kind: Kind.MEDIA_REF, fields: numbered(unhex(file.hash), unhex(file.key), file.name, file.type, file.size) };
}

/** Whether a payload of this kind goes into the history. */
export function isContent(kind: number): boolean {
  return !NOTES.includes(kind);
}

/** Returns `undefined` for a kind that does not go into the history, and for a body that cannot be read. */
export function decodeContent({ kind, body }: Payload): (Ordering & { content: Content }) | undefined {
  if (!isContent(kind)) return undefined;
  if (kind !== Kind.CHAT_MESSAGE && kind !== Kind.MEDIA_REF && kind !== Kind.DATA) {
    return { content: { type: "data", kind: `${RESERVED_KINDS}${kind}`, data: body } };
  }

  try {
    const fields = asMap(decode(body));
    const clock = fields.has(Order.CLOCK) && { clock: asUint(fields.get(Order.CLOCK)) };
    const origin = fields.has(Order.ORIGIN) && { origin: hex(asBytes(fields.get(Order.ORIGIN), 32)) };
    return { content: contentOf(kind, fields), ...clock, ...origin };
  } catch {
    return undefined;
  }
}

function contentOf(kind: number, fields: Map<number, Value>): Content {
  if (kind === Kind.CHAT_MESSAGE) return { type: "message", text: asText(fields.get(1)) };
  if (kind === Kind.DATA) return { type: "data", kind: asText(fields.get(1)), data: asBytes(fields.get(2)) };

  const file = {
    hash: hex(asBytes(fields.get(1), 32)),
    key: hex(asBytes(fields.get(2), 32)),
    name: asText(fields.get(3)),
    type: asText(fields.get(4)),
    size: asUint(fields.get(5)),
  };
  return { type: "message", text: "", file };
}

/** The id of a message. It leaves the clock out, because release 0.3.0 has saved the messages that it got without that. */
export function messageIdOf(group: Bytes, origin: string, message: Content & { at: number }): string {
  const mark = message.type === "data" ? [message.kind, message.data] : (message.file?.hash ?? message.text);
  const fields = [MESSAGE_ID_LABEL, group, unhex(origin), message.at, mark];
  return hex(withEncoding(fields, hash).slice(0, 16));
}

/** `heads` has the latest link that the attester has seen of each author. `vouchers` are for its conversations. */
export function encodeAttestation(group: Bytes, heads: Map<string, Head>, vouchers?: Bytes): Body {
  const authors = [...heads].map(([author, { ctr, hash }]) => numbered(unhex(author), ctr, hash));
  return { kind: Kind.HEAD_ATTEST, body: encode(numbered([numbered(group, authors)], vouchers)) };
}

export function vouchersIn(attestation: Bytes): Bytes | undefined {
  const vouchers = asMap(decode(attestation)).get(2);
  return vouchers === undefined ? undefined : asBytes(vouchers);
}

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

/** Declares that the chain goes on at `resumesAt`, and that `last` is the last link before it that counts. */
export function encodeReset(last: Head, resumesAt: number): Body {
  return { kind: Kind.CHAIN_RESET, body: encode(numbered(last.ctr, last.hash, resumesAt, Date.now())) };
}

/** A hash of zeros stands for no last link. A reset that resumes at 0 is about the chain of its author's earlier key. */
export function decodeReset(body: Bytes): { last: Head | undefined; resumesAt: number } {
  const fields = asMap(decode(body));
  const last = { ctr: asUint(fields.get(1)), hash: asBytes(fields.get(2), 32) };
  return { last: last.hash.some((byte) => byte !== 0) ? last : undefined, resumesAt: asUint(fields.get(3)) };
}
