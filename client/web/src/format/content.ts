// The bodies of the payloads that go into a history, and the ids of those messages (docs/protocol/rooms.md).

import { hex, unhex, utf8, type Bytes } from "../bytes.js";
import { hash } from "../crypto.js";
import { asBytes, asMap, asText, asUint, decode, encode, numbered, withEncoding, type Value } from "../relay/cbor.js";
import type { Attachment } from "./entries.js";
import { Kind, type Body } from "./payload.js";

/** What a message says: a text, a file, or data of an app's own kind. */
export type Content =
  { type: "message"; text: string; file?: Attachment } | { type: "data"; kind: string; data: Bytes };

/**
 * The fields that decide a message's place and id. `clock` is its logical time. `origin` is the key with which it was
 * written, if its author has been readmitted since.
 */
export interface Ordering {
  clock?: number;
  origin?: string;
}

type Fields = Map<number, Value>;

/** Converts one kind of content to and from the fields of a payload's body. */
interface Codec {
  kind: number;
  /** Returns `undefined` for content of another kind. */
  write(content: Content): Fields | undefined;
  read(fields: Fields): Content;
}

const TEXT: Codec = {
  kind: Kind.CHAT_MESSAGE,
  write: (content) => (content.type === "message" && !content.file ? numbered(content.text) : undefined),
  read: (fields) => ({ type: "message", text: asText(fields.get(1)) }),
};

const FILE: Codec = {
  kind: Kind.MEDIA_REF,
  write(content) {
    if (content.type !== "message" || !content.file) return undefined;
    const { hash, key, name, type, size, group } = content.file;
    return numbered(unhex(hash), unhex(key), name, type, size, group === undefined ? undefined : unhex(group));
  },
  read(fields) {
    const group = fields.has(6) && { group: hex(asBytes(fields.get(6), 32)) };
    const file = {
      hash: hex(asBytes(fields.get(1), 32)),
      key: hex(asBytes(fields.get(2), 32)),
      name: asText(fields.get(3)),
      type: asText(fields.get(4)),
      size: asUint(fields.get(5)),
      ...group,
    };
    return { type: "message", text: "", file };
  },
};

const DATA: Codec = {
  kind: Kind.DATA,
  write: (content) => (content.type === "data" ? numbered(content.kind, content.data) : undefined),
  read: (fields) => ({ type: "data", kind: asText(fields.get(1)), data: asBytes(fields.get(2)) }),
};

const CODECS = [TEXT, FILE, DATA];

/** The fields that the body of any message may have, after its own. */
const Order = { CLOCK: 16, ORIGIN: 17 } as const;

/** The prefix of the kinds that apps may not use. A payload of an unknown kind is shown as `drover/NUMBER`. */
export const RESERVED_KINDS = "drover/";

const MESSAGE_ID_LABEL = utf8("drover room v1 message id");

/** Encodes a message as the kind and the body of a payload. */
export function encodeContent(content: Content, { clock, origin }: Ordering = {}): Body {
  for (const codec of CODECS) {
    const fields = codec.write(content);
    if (!fields) continue;

    if (clock !== undefined) fields.set(Order.CLOCK, clock);
    if (origin !== undefined) fields.set(Order.ORIGIN, unhex(origin));
    return { kind: codec.kind, body: encode(fields) };
  }
  throw new TypeError("no codec writes this content");
}

/** Decodes a message from a payload. One of an unknown kind is kept as data. Throws if the body is malformed. */
export function decodeContent({ kind, body }: Body): Ordering & { content: Content } {
  const codec = CODECS.find((candidate) => candidate.kind === kind);
  if (!codec) return { content: { type: "data", kind: `${RESERVED_KINDS}${kind}`, data: body } };

  const fields = asMap(decode(body));
  const clock = fields.has(Order.CLOCK) && { clock: asUint(fields.get(Order.CLOCK)) };
  const origin = fields.has(Order.ORIGIN) && { origin: hex(asBytes(fields.get(Order.ORIGIN), 32)) };
  return { content: codec.read(fields), ...clock, ...origin };
}

/**
 * Computes a message's id from its group, author, time and content, so that all devices get the same. The clock is left
 * out, because release 0.3.0 saved messages without it.
 */
export function messageIdOf(group: Bytes, origin: string, message: Content & { at: number }): string {
  // A file is represented by its hash, since its message has no text.
  const mark = message.type === "data" ? [message.kind, message.data] : (message.file?.hash ?? message.text);
  const fields = [MESSAGE_ID_LABEL, group, unhex(origin), message.at, mark];
  return hex(withEncoding(fields, hash).slice(0, 16));
}
