// Decodes MLS messages, and decrypts commits (RFC 9420, section 6).
//
// ts-mls decodes lengths that are not in their shortest form, which the RFC forbids. Anybody could then change a
// message's bytes, and with them its hash, without making it invalid. So whatever is decoded here must encode to the
// same bytes again.

import * as mls from "ts-mls";
import type { AuthenticatedContent } from "ts-mls/authenticatedContent.js";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { verifyFramedContentSignature } from "ts-mls/framedContent.js";
import {
  decodePrivateMessageContent,
  decryptSenderData,
  encodePrivateMessageContent,
  privateContentAADEncoder,
  toAuthenticatedContent,
} from "ts-mls/privateMessage.js";
import { ratchetToGeneration } from "ts-mls/secretTree.js";
import { equal, type Bytes } from "../bytes.js";
import { suite } from "../crypto.js";
import { malformed } from "../error.js";

export const KEY_RETENTION: mls.KeyRetentionConfig = {
  // The room decides how long an epoch's keys are kept.
  retainKeysForEpochs: Infinity,
  // ts-mls reads only commits, and a member makes few commits in one epoch.
  retainKeysForGenerations: 100,
  maximumForwardRatchetSteps: 100,
};

/** What it takes to read the messages of one epoch. */
export type EpochKeys = mls.EpochReceiverData;

/** Picks from a group's state what is needed to read its current epoch's messages. */
export function keysOfEpoch(state: mls.GroupState): EpochKeys {
  const { secretTree, ratchetTree, groupContext, keySchedule } = state;
  const { senderDataSecret, resumptionPsk } = keySchedule;
  return { secretTree, ratchetTree, groupContext, senderDataSecret, resumptionPsk };
}

/** Decodes an MLS message, and throws unless the bytes are its one valid encoding. */
export function decodeMessage(bytes: Bytes): mls.MLSMessage {
  const [message] = mls.decodeMlsMessage(bytes, 0) ?? [];
  if (!message || !equal(mls.encodeMlsMessage(message), bytes)) throw malformed("bytes that are not an MLS message");
  return message;
}

/**
 * Decodes a commit without decrypting it. Only private messages pass, which rules out joining by an external commit.
 */
export function decodeCommit(bytes: Bytes): mls.PrivateMessage {
  const message = decodeMessage(bytes);
  if (message.wireformat !== "mls_private_message") throw malformed("an MLS message that is not encrypted");
  if (message.privateMessage.contentType !== "commit") throw malformed("an MLS message of the wrong type");
  return message.privateMessage;
}

/** The epoch that a commit claims to be for, unverified, or `undefined` if the bytes are not a commit. */
export function epochOfCommit(bytes: Bytes): number | undefined {
  try {
    return Number(decodeCommit(bytes).epoch);
  } catch {
    return undefined;
  }
}

/** Decrypts a commit and checks its sender's signature. `sender` is the index of that member's leaf. */
export async function openCommit(
  message: mls.PrivateMessage,
  keys: EpochKeys,
): Promise<{ sender: number; content: AuthenticatedContent }> {
  const cs = await suite();
  const { groupContext } = keys;
  const { contentType } = message;
  if (!equal(message.groupId, groupContext.groupId) || message.epoch !== groupContext.epoch) {
    throw malformed("an MLS message for another group or epoch");
  }

  const senderData = await decryptSenderData(message, keys.senderDataSecret, cs);
  const node = senderData && keys.ratchetTree[2 * senderData.leafIndex];
  if (!senderData || node?.nodeType !== "leaf") throw malformed("a message from an unknown sender");

  const { leafIndex: sender } = senderData;
  const { key, nonce } = await ratchetToGeneration(keys.secretTree, senderData, contentType, KEY_RETENTION, cs);
  const aad = encodeTls(privateContentAADEncoder)(message);
  const plaintext = await cs.hpke.decryptAead(key, nonce, aad, message.ciphertext);

  // Encoding the content again checks that its lengths are in their shortest form, and that its padding is all zeros.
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
  return { sender, content };
}
