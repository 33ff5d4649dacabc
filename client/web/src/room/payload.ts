// What is inside an envelope: a signed link of its author's chain, with a body (docs/protocol/rooms.md).

import { equal, hex, unhex, type Bytes } from "../bytes.js";
import { verify, type Identity } from "../crypto.js";
import { malformed } from "../error.js";
import { asArray, asBytes, asMap, asText, asUint, decode, encode, numbered } from "../relay/cbor.js";
import { ENC_MLS, ENVELOPE_VERSION } from "../relay/frames.js";
import type { Head, Position } from "./chain.js";
import type { Attachment } from "./history.js";
import type { Body } from "./state.js";

export const Kind = {
  CHAT_MESSAGE: 0x10,
  MEDIA_REF: 0x30,
  HEAD_ATTEST: 0x70,
  CHAIN_RESET: 0x72,
  INVITE_SHARED: 0xd001,
  INVITE_CANCELLED: 0xd002,
} as const;

const Field = { KIND: 2, CTR: 5, PREVIOUS: 6, SENT_AT: 7, BODY: 8, SIGNATURE: 9 } as const;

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
  if (!equal(signed, encode(signedFields(payload, context)))) throw malformed("a payload in the wrong envelope");
  if (!(await verify(context.author, signed, signature))) throw malformed("a payload with a wrong signature");
  return { ...payload, sentAt: Math.min(payload.sentAt, TIME_MAX) };
}

export interface Content {
  text: string;
  file?: Attachment;
}

export function encodeContent({ text, file }: Content): Body {
  if (!file) return { kind: Kind.CHAT_MESSAGE, body: encode(numbered(text)) };
  const body = encode(numbered(unhex(file.hash), unhex(file.key), file.name, file.type, file.size));
  return { kind: Kind.MEDIA_REF, body };
}

/** Whether a payload of this kind is a message for people. */
export function isContent(kind: number): boolean {
  return kind === Kind.CHAT_MESSAGE || kind === Kind.MEDIA_REF;
}

/** Returns `undefined` for a kind that this library does not show, and for a body that it cannot read. */
export function decodeContent({ kind, body }: Payload): Content | undefined {
  try {
    const fields = asMap(decode(body));
    if (kind === Kind.CHAT_MESSAGE) return { text: asText(fields.get(1)) };
    if (kind !== Kind.MEDIA_REF) return undefined;

    const file = {
      hash: hex(asBytes(fields.get(1), 32)),
      key: hex(asBytes(fields.get(2), 32)),
      name: asText(fields.get(3)),
      type: asText(fields.get(4)),
      size: asUint(fields.get(5)),
    };
    return { text: "", file };
  } catch {
    return undefined;
  }
}

/** `heads` has the latest link that the attester has seen of each author. */
export function encodeAttestation(group: Bytes, heads: Map<string, Head>): Body {
  const authors = [...heads].map(([author, { ctr, hash }]) => numbered(unhex(author), ctr, hash));
  return { kind: Kind.HEAD_ATTEST, body: encode(numbered([numbered(group, authors)])) };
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
