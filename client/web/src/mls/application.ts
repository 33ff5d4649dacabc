// Decrypts application messages (RFC 9420, section 6.3). A device that catches up does this thousands of times, and the
// codecs of ts-mls would take a third of that time. test/openmls.test.ts compares the result with OpenMLS.

import type { GroupContext } from "ts-mls";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { groupContextEncoder } from "ts-mls/groupContext.js";
import { concat, equal, utf8, type Bytes } from "../bytes.js";
import { malformed } from "../error.js";
import { decryptOnce, verify } from "../primitives.js";
import type { EpochKeys } from "./message.js";
import { hasKey, keyAndNonce, keyOf } from "./ratchet.js";

/** The version `mls10` and the wire format `mls_private_message`. */
const START = Uint8Array.of(0, 1, 0, 2);
const APPLICATION = Uint8Array.of(1);
const MEMBER = Uint8Array.of(1);

const SIGNATURE_LABEL = utf8("MLS 1.0 FramedContentTBS");

/** The key for a message's sender data depends on this much of its ciphertext. */
const SAMPLE_BYTES = 32;

const encodedContexts = new WeakMap<GroupContext, Bytes>();

export interface OpenedMessage {
  /** The index of the sender's leaf. It is verified only if there is a `plaintext`: any member can name any leaf. */
  sender: number;
  /** The position of the message's key in the sender's ratchet. */
  generation: number;
  /** The decrypted message. It is missing if its key has been used and deleted before. */
  plaintext?: Bytes;
}

/** The id of the MLS group that a message claims to be for. */
export function groupIdOf(bytes: Bytes): Bytes | undefined {
  try {
    return parse(bytes).groupId;
  } catch {
    return undefined;
  }
}

/**
 * Decrypts a message and checks its sender's signature. This uses up no key, so it can run for many messages at once.
 */
export async function openApplicationMessage(bytes: Bytes, keys: EpochKeys): Promise<OpenedMessage> {
  const { groupContext } = keys;
  const message = parse(bytes);
  if (!equal(message.groupId, groupContext.groupId) || message.epoch !== groupContext.epoch) {
    throw malformed("an MLS message for another group or epoch");
  }

  const { sender, senderBytes, generation, reuseGuard } = await openSenderData(message, keys);
  // Leaves are at the even positions of both trees.
  const node = keys.ratchetTree[2 * sender];
  const ratchet = keys.secretTree[2 * sender]?.application;
  if (node?.nodeType !== "leaf" || !ratchet) throw malformed("a message from an unknown sender");
  if (!hasKey(ratchet, generation)) return { sender, generation };

  const { key, nonce } = keyOf(ratchet, generation);
  // The sender has mixed four random bytes into the nonce, in case it ever uses a key twice.
  for (const [at, byte] of reuseGuard.entries()) nonce[at] = byte ^ (nonce[at] ?? 0);
  const content = new Reader(await decryptOnce(key, nonce, message.contentAad, message.ciphertext));
  const plaintext = content.vector();
  const data = content.since(0);
  const signature = content.vector();
  if (content.rest().some((byte) => byte !== 0)) throw malformed("an MLS message with malformed padding");

  const { groupAndEpoch, aad } = message;
  const signed = signContentOf([
    START,
    groupAndEpoch,
    MEMBER,
    senderBytes,
    aad,
    APPLICATION,
    data,
    encodedContext(groupContext),
  ]);
  if (!(await verify(node.leaf.signaturePublicKey, signed, signature))) {
    throw malformed("an MLS message with a wrong signature");
  }
  return { sender, generation, plaintext };
}

/** Builds `SignContent` of section 5.1.2, the bytes that a sender signs: a label, and then the content's parts. */
function signContentOf(parts: Bytes[]): Bytes {
  const length = parts.reduce((sum, part) => sum + part.length, 0);
  return concat(lengthPrefix(SIGNATURE_LABEL.length), SIGNATURE_LABEL, lengthPrefix(length), ...parts);
}

/** Splits a private message into its fields, and into the runs of fields that its encryption and signature cover. */
function parse(bytes: Bytes) {
  const reader = new Reader(bytes);
  if (!equal(reader.take(START.length), START)) throw malformed("an MLS message that is not encrypted");
  const groupId = reader.vector();
  const epoch = (BigInt(reader.number(4)) << 32n) | BigInt(reader.number(4));
  const groupAndEpoch = reader.since(START.length);

  if (!equal(reader.take(1), APPLICATION)) throw malformed("an MLS message of the wrong type");
  const senderDataAad = reader.since(START.length);
  reader.vector();
  const contentAad = reader.since(START.length);
  const aad = contentAad.subarray(senderDataAad.length);

  const senderData = reader.vector();
  const ciphertext = reader.vector();
  if (reader.rest().length > 0) throw malformed("an MLS message with trailing bytes");
  return { groupId, epoch, groupAndEpoch, senderDataAad, contentAad, aad, senderData, ciphertext };
}

/** Decrypts the part of a message that says who has sent it, and with which of its keys (section 6.3.2). */
async function openSenderData(message: ReturnType<typeof parse>, { senderDataSecret }: EpochKeys) {
  const { key, nonce } = keyAndNonce(senderDataSecret, message.ciphertext.subarray(0, SAMPLE_BYTES));
  const reader = new Reader(await decryptOnce(key, nonce, message.senderDataAad, message.senderData));
  const sender = reader.number(4);
  return { sender, senderBytes: reader.since(0), generation: reader.number(4), reuseGuard: reader.take(4) };
}

/** Encodes a group context once for each epoch, since every message's signature covers it. */
function encodedContext(context: GroupContext): Bytes {
  const encoded = encodedContexts.get(context) ?? encodeTls(groupContextEncoder)(context);
  encodedContexts.set(context, encoded);
  return encoded;
}

/** How many bytes the shortest encoding of a vector's length takes (section 2.1.2). */
function widthOf(length: number): number {
  if (length < 1 << 6) return 1;
  return length < 1 << 14 ? 2 : 4;
}

/** Encodes a vector's length in its shortest form. The first two bits say whether that has 1, 2 or 4 bytes. */
function lengthPrefix(length: number): Bytes {
  const width = widthOf(length);
  if (width === 1) return Uint8Array.of(length);
  if (width === 2) return Uint8Array.of(0x40 | (length >> 8), length);
  return Uint8Array.of(0x80 | (length >> 24), length >> 16, length >> 8, length);
}

/** Reads the fields of an MLS message in order, and throws if the bytes run out. */
class Reader {
  private at = 0;

  constructor(private readonly bytes: Bytes) {}

  take(length: number): Bytes {
    if (this.at + length > this.bytes.length) throw malformed("a truncated MLS message");
    this.at += length;
    return this.since(this.at - length);
  }

  /** What has been read from the offset `start` on. */
  since(start: number): Bytes {
    return this.bytes.subarray(start, this.at);
  }

  rest(): Bytes {
    return this.take(this.bytes.length - this.at);
  }

  /** Reads a big-endian integer of `width` bytes. */
  number(width: number): number {
    let number = 0;
    for (let count = 0; count < width; count++) {
      const byte = this.bytes[this.at++];
      if (byte === undefined) throw malformed("a truncated MLS message");
      number = number * 256 + byte;
    }
    return number;
  }

  /**
   * Reads bytes that are preceded by their length. That must be in its shortest form, or anybody could change a
   * message's hash without making it invalid.
   */
  vector(): Bytes {
    const first = this.number(1);
    const width = 1 << (first >> 6);
    const length = (first & 0x3f) * 256 ** (width - 1) + this.number(width - 1);
    if (widthOf(length) !== width) throw malformed("an MLS length that is not in its shortest form");
    return this.take(length);
  }
}
