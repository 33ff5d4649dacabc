// Decodes and decrypts MLS messages (RFC 9420, section 6).
//
// ts-mls decodes lengths that are not in their shortest form, which the RFC forbids. Anybody could then change a
// message's bytes, and with them its hash, without making it invalid. So whatever is decoded here must encode to the
// same bytes again.

import * as mls from "ts-mls";
import type { AuthenticatedContent } from "ts-mls/authenticatedContent.js";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { deriveTreeSecret } from "ts-mls/crypto/kdf.js";
import { verifyFramedContentSignature } from "ts-mls/framedContent.js";
import {
  decodePrivateMessageContent,
  decryptSenderData,
  encodePrivateMessageContent,
  privateContentAADEncoder,
  toAuthenticatedContent,
} from "ts-mls/privateMessage.js";
import { ratchetToGeneration, type GenerationSecret } from "ts-mls/secretTree.js";
import { equal, type Bytes } from "../bytes.js";
import { suite } from "../crypto.js";
import { malformed } from "../error.js";

/**
 * A message may skip this many of its author's earlier ones in the same epoch. All their keys are kept, so that each
 * can still be read if it arrives later.
 */
const SKIPPED_MESSAGES_MAX = 10_000;

export const KEY_RETENTION: mls.KeyRetentionConfig = {
  // `Group` decides how long an epoch's keys are kept.
  retainKeysForEpochs: Infinity,
  // `skipTo` does the skipping for application messages, and a member makes few commits in one epoch.
  retainKeysForGenerations: 100,
  maximumForwardRatchetSteps: 100,
};

/** What it takes to read the messages of one epoch. */
export type EpochKeys = mls.EpochReceiverData;

export function keysOfEpoch(state: mls.GroupState): EpochKeys {
  const { secretTree, ratchetTree, groupContext, keySchedule } = state;
  const { senderDataSecret, resumptionPsk } = keySchedule;
  return { secretTree, ratchetTree, groupContext, senderDataSecret, resumptionPsk };
}

export function decodeMessage(bytes: Bytes): mls.MLSMessage {
  const [message] = mls.decodeMlsMessage(bytes, 0) ?? [];
  if (!message || !equal(mls.encodeMlsMessage(message), bytes)) throw malformed("bytes that are not an MLS message");
  return message;
}

/** Rooms use only encrypted messages from members, which rules out joining by an external commit. */
export function decodePrivateMessage(bytes: Bytes, contentType: mls.ContentTypeName): mls.PrivateMessage {
  const message = decodeMessage(bytes);
  if (message.wireformat !== "mls_private_message") throw malformed("an MLS message that is not encrypted");
  if (message.privateMessage.contentType !== contentType) throw malformed("an MLS message of the wrong type");
  return message.privateMessage;
}

/** The epoch that a commit is for, or `undefined` if the bytes are no commit. Nothing vouches for that number. */
export function epochOfCommit(bytes: Bytes): number | undefined {
  try {
    return Number(decodePrivateMessage(bytes, "commit").epoch);
  } catch {
    return undefined;
  }
}

export interface Opened {
  /** The index of the sender's leaf. Without `verified`, only some member of the epoch has named that leaf. */
  sender: number;
  /** Missing if the key for the message has been used before. */
  verified?: { content: AuthenticatedContent; secretTree: mls.SecretTree };
}

/** Decrypts a message and checks its sender's signature. */
export async function openMessage(message: mls.PrivateMessage, keys: EpochKeys): Promise<Opened> {
  const cs = await suite();
  const { groupContext } = keys;
  const { contentType } = message;
  if (!equal(message.groupId, groupContext.groupId) || message.epoch !== groupContext.epoch) {
    throw malformed("an MLS message for another group or epoch");
  }

  const senderData = await decryptSenderData(message, keys.senderDataSecret, cs);
  const node = senderData && keys.ratchetTree[2 * senderData.leafIndex];
  const ratchets = senderData && keys.secretTree[2 * senderData.leafIndex];
  if (!senderData || node?.nodeType !== "leaf" || !ratchets) throw malformed("a message from an unknown sender");

  const { leafIndex: sender, generation } = senderData;
  const ratchet = contentType === "application" ? ratchets.application : ratchets.handshake;
  if (generation < ratchet.generation && !ratchet.unusedGenerations[generation]) return { sender };

  const skipped = {
    ...ratchets,
    application: contentType === "application" ? await skipTo(ratchet, generation) : ratchets.application,
  };
  const secretTree = keys.secretTree.with(2 * sender, skipped);
  const { key, nonce, newTree } = await ratchetToGeneration(secretTree, senderData, contentType, KEY_RETENTION, cs);
  const aad = encodeTls(privateContentAADEncoder)(message);
  const plaintext = await cs.hpke.decryptAead(key, nonce, aad, message.ciphertext);

  const [decoded] = decodePrivateMessageContent(contentType)(plaintext, 0) ?? [];
  const padding = { kind: "padUntilLength", padUntilLength: plaintext.length } as const;
  if (!decoded || !equal(encodePrivateMessageContent(padding)(decoded), plaintext)) {
    throw malformed("an MLS message with malformed content");
  }

  const content = toAuthenticatedContent(decoded, message, sender);
  const isSigned = await verifyFramedContentSignature(
    node.leaf.signaturePublicKey,
    content.wireformat,
    content.content,
    content.auth,
    groupContext,
    cs.signature,
  );
  if (!isSigned) throw malformed("an MLS message with a wrong signature");
  return { sender, verified: { content, secretTree: newTree } };
}

/** Moves a ratchet forwards, and keeps the secrets that it passes. ts-mls would copy all of those for each step. */
async function skipTo(ratchet: GenerationSecret, generation: number): Promise<GenerationSecret> {
  if (generation <= ratchet.generation) return ratchet;
  if (generation - ratchet.generation > SKIPPED_MESSAGES_MAX) throw malformed("a message that skips too many others");

  const { kdf } = await suite();
  const unused = Object.entries(ratchet.unusedGenerations);
  let { secret } = ratchet;
  for (let passed = ratchet.generation; passed < generation; passed++) {
    unused.push([String(passed), secret]);
    secret = await deriveTreeSecret(secret, "secret", passed, kdf.size, kdf);
  }
  return { secret, generation, unusedGenerations: Object.fromEntries(unused.slice(-SKIPPED_MESSAGES_MAX)) };
}
