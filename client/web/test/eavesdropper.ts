// A removed device that does not give up. It follows MLS's key schedule with every secret that it has ever held.

import * as mls from "ts-mls";
import { nextEpochContext } from "ts-mls/clientState.js";
import { decryptWithLabel } from "ts-mls/crypto/hpke.js";
import { deriveSecret } from "ts-mls/crypto/kdf.js";
import { verifyConfirmationTag } from "ts-mls/framedContent.js";
import { encodeGroupContext } from "ts-mls/groupContext.js";
import { initializeEpoch } from "ts-mls/keySchedule.js";
import { unprotectPrivateMessage } from "ts-mls/messageProtection.js";
import { addLeafNode, removeLeafNode } from "ts-mls/ratchetTree.js";
import { createSecretTree } from "ts-mls/secretTree.js";
import { treeHashRoot } from "ts-mls/treeHash.js";
import { toLeafIndex } from "ts-mls/treemath.js";
import { applyUpdatePath, type UpdatePath } from "ts-mls/updatePath.js";
import { hex, type Bytes } from "../src/bytes.js";
import { suite } from "../src/crypto.js";

const ZEROS = new Uint8Array(32);

type Epoch = Pick<mls.GroupState, "groupContext" | "keySchedule" | "secretTree" | "ratchetTree" | "confirmationTag">;

export class Eavesdropper {
  private epoch: Epoch;
  private readonly privateKeys = new Map<string, Bytes>();

  /** `states` are the device's encoded groups, oldest first. */
  constructor(states: Bytes[]) {
    const decoded = states.flatMap((state) => mls.decodeGroupState(state, 0)?.[0] ?? []);
    for (const key of decoded.flatMap(({ privatePath }) => Object.values(privatePath.privateKeys))) {
      this.privateKeys.set(hex(key), key);
    }
    this.epoch = decoded.at(-1) as Epoch;
  }

  /** Returns the plaintext of an application message, if the device can open it. A commit is followed if possible. */
  async overhear(bytes: Bytes): Promise<Bytes | undefined> {
    const { content, auth } = (await this.open(bytes).catch(() => undefined)) ?? {};
    if (content?.contentType === "application") return content.applicationData;
    if (content?.contentType !== "commit" || auth?.contentType !== "commit") return undefined;
    if (content.sender.senderType !== "member") return undefined;

    const cs = await suite();
    const { groupContext: before, confirmationTag, keySchedule } = this.epoch;
    const { proposals, path } = content.commit;
    let tree = treeAfter(this.epoch.ratchetTree, proposals);
    if (path) tree = await applyUpdatePath(tree, toLeafIndex(content.sender.leafIndex), path, cs.hash);
    const treeHash = await treeHashRoot(tree, cs.hash);
    const format = "mls_private_message";
    const groupContext = await nextEpochContext(
      before,
      format,
      content,
      auth.signature,
      treeHash,
      confirmationTag,
      cs.hash,
    );

    // The confirmation tag tells whether a guess of the commit secret is right.
    const provisional = encodeGroupContext({ ...before, epoch: before.epoch + 1n, treeHash });
    for (const commitSecret of [ZEROS, ...(path ? await this.secretsIn(path, provisional) : [])]) {
      const next = await initializeEpoch(keySchedule.initSecret, commitSecret, groupContext, ZEROS, cs.kdf);
      const key = next.keySchedule.confirmationKey;
      if (!(await verifyConfirmationTag(key, auth.confirmationTag, groupContext.confirmedTranscriptHash, cs.hash)))
        continue;

      const secretTree = await createSecretTree((tree.length + 1) / 2, next.encryptionSecret, cs.kdf);
      this.epoch = { ...next, groupContext, secretTree, ratchetTree: tree, confirmationTag: auth.confirmationTag };
      break;
    }
    return undefined;
  }

  private async open(bytes: Bytes) {
    const [message] = mls.decodeMlsMessage(bytes, 0) ?? [];
    if (message?.wireformat !== "mls_private_message") return undefined;
    const { keySchedule, secretTree, ratchetTree, groupContext } = this.epoch;
    const opened = await unprotectPrivateMessage(
      keySchedule.senderDataSecret,
      message.privateMessage,
      secretTree,
      ratchetTree,
      groupContext,
      mls.defaultKeyRetentionConfig,
      await suite(),
    );
    return opened.content;
  }

  /** Tries each of the device's private keys on each ciphertext of a path, and derives all secrets above those. */
  private async secretsIn(path: UpdatePath, context: Bytes): Promise<Bytes[]> {
    const { hpke, kdf } = await suite();
    const secrets: Bytes[] = [];
    for (const { kemOutput, ciphertext } of path.nodes.flatMap((node) => node.encryptedPathSecret)) {
      for (const bytes of this.privateKeys.values()) {
        const key = await hpke.importPrivateKey(bytes);
        let secret = await decryptWithLabel(key, "UpdatePathNode", context, kemOutput, ciphertext, hpke).catch(
          () => undefined,
        );
        for (let step = 0; secret && step <= path.nodes.length; step++) {
          secret = await deriveSecret(secret, "path", kdf);
          secrets.push(secret);
        }
      }
    }
    return secrets;
  }
}

function treeAfter(before: mls.RatchetTree, proposals: mls.ProposalOrRef[]): mls.RatchetTree {
  let tree = before;
  for (const entry of proposals) {
    if (entry.proposalOrRefType !== "proposal") continue;
    const { proposal } = entry;
    if (proposal.proposalType === "remove") tree = removeLeafNode(tree, toLeafIndex(proposal.remove.removed));
    if (proposal.proposalType === "add") [tree] = addLeafNode(tree, proposal.add.keyPackage.leafNode);
  }
  return tree;
}
