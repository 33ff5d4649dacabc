// Joins a group from a Welcome (RFC 9420, section 12.4.3.1), by calling the steps that ts-mls exports.
//
// This file stands in for `joinGroup` of ts-mls 1.6.4. That function demands that all parents of a leaf list the same
// unmerged leaves, which the RFC does not, and so refuses valid trees once a group has had a few additions and
// removals.

import type { ClientConfig, ClientState, KeyPackage, PrivateKeyPackage, RatchetTree, Welcome } from "ts-mls";
import { throwIfDefined, validateRatchetTree } from "ts-mls/clientState.js";
import type { GroupInfo } from "ts-mls/groupInfo.js";
import {
  ratchetTreeFromExtension,
  verifyGroupInfoConfirmationTag,
  verifyGroupInfoSignature,
} from "ts-mls/groupInfo.js";
import { makeKeyPackageRef } from "ts-mls/keyPackage.js";
import { deriveKeySchedule } from "ts-mls/keySchedule.js";
import { verifyParentHashes } from "ts-mls/parentHash.js";
import { findLeafIndex, getSignaturePublicKeyFromLeafIndex } from "ts-mls/ratchetTree.js";
import { createSecretTree } from "ts-mls/secretTree.js";
import { treeHashRoot } from "ts-mls/treeHash.js";
import { leafToNodeIndex, leafWidth, toLeafIndex } from "ts-mls/treemath.js";
import { decryptGroupInfo, decryptGroupSecrets } from "ts-mls/welcome.js";
import { equal } from "../bytes.js";
import { suite } from "../crypto.js";
import { malformed } from "../error.js";

/** Decrypts a Welcome, and builds the new member's state. It does not check the tree, which `verifyTree` does. */
export async function openWelcome(
  welcome: Welcome,
  keyPackage: KeyPackage,
  privateKeys: PrivateKeyPackage,
  clientConfig: ClientConfig,
): Promise<{ state: ClientState; info: GroupInfo }> {
  const cs = await suite();
  const initKey = await cs.hpke.importPrivateKey(privateKeys.initPrivateKey);
  const secrets = await decryptGroupSecrets(initKey, await makeKeyPackageRef(keyPackage, cs.hash), welcome, cs.hpke);

  // A room's commit that adds a member has neither a path nor pre-shared keys.
  if (!secrets || secrets.pathSecret || secrets.psks.length > 0) throw malformed("a Welcome of an unknown kind");
  const noPsk = new Uint8Array(cs.kdf.size);
  const info = await decryptGroupInfo(welcome, secrets.joinerSecret, noPsk, cs);
  const tree = info && ratchetTreeFromExtension(info);
  if (!tree || info.groupContext.cipherSuite !== cs.name) throw malformed("a Welcome without a usable tree");

  const leafIndex = findLeafIndex(tree, keyPackage.leafNode);
  const isConfirmed = await verifyGroupInfoConfirmationTag(info, secrets.joinerSecret, noPsk, cs);
  if (leafIndex === undefined || !isConfirmed) throw malformed("a Welcome that is not for this device");

  const [keySchedule, encryptionSecret] = await deriveKeySchedule(
    secrets.joinerSecret,
    noPsk,
    info.groupContext,
    cs.kdf,
  );
  const state: ClientState = {
    groupContext: info.groupContext,
    confirmationTag: info.confirmationTag,
    ratchetTree: tree,
    keySchedule,
    secretTree: await createSecretTree(leafWidth(tree.length), encryptionSecret, cs.kdf),
    privatePath: { leafIndex, privateKeys: { [leafToNodeIndex(leafIndex)]: privateKeys.hpkePrivateKey } },
    signaturePrivateKey: privateKeys.signaturePrivateKey,
    unappliedProposals: {},
    historicalReceiverData: new Map(),
    groupActiveState: { kind: "active" },
    clientConfig,
  };
  return { state, info };
}

/** Throws unless the tree is valid, and is the one that the signer of a Welcome has meant. */
export async function verifyTree(tree: RatchetTree, info: GroupInfo, config: ClientConfig): Promise<void> {
  const cs = await suite();
  const signer = getSignaturePublicKeyFromLeafIndex(tree, toLeafIndex(info.signer));
  const isIntact =
    (await verifyGroupInfoSignature(info, signer, cs.signature)) &&
    equal(await treeHashRoot(tree, cs.hash), info.groupContext.treeHash) &&
    (await verifyParentHashes(tree, cs.hash));
  if (!isIntact) throw malformed("a Welcome with a damaged tree");

  // The hashes above have verified the parent nodes. ts-mls is given the tree without them, so that it checks the
  // leaves but cannot apply its faulty rule about unmerged leaves.
  const leaves = tree.map((node) => (node?.nodeType === "leaf" ? node : undefined));
  const leavesHash = await treeHashRoot(leaves, cs.hash);
  throwIfDefined(
    await validateRatchetTree(leaves, info.groupContext, config.lifetimeConfig, config.authService, leavesHash, cs),
  );
}
