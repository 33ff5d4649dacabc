// Makes and applies commits (RFC 9420, section 12.4), by calling the steps that ts-mls exports.
//
// This file stands in for `createCommit` and `processPrivateMessage` of ts-mls 1.6.4. Those derive a wrong commit
// secret from two kinds of path, and accept some paths and leaves that the RFC forbids. test/openmls.test.ts compares
// the result with OpenMLS.

import * as mls from "ts-mls";
import type { AuthenticatedContent } from "ts-mls/authenticatedContent.js";
import {
  applyProposals,
  nextEpochContext,
  throwIfDefined,
  validateLeafNodeUpdateOrCommit,
  type ApplyProposalsResult,
} from "ts-mls/clientState.js";
import { applyUpdatePathSecret, createGroupInfoWithRatchetTree } from "ts-mls/createCommit.js";
import { deriveSecret } from "ts-mls/crypto/kdf.js";
import { createConfirmationTag, createContentCommitSignature } from "ts-mls/framedContent.js";
import { makeKeyPackageRef } from "ts-mls/keyPackage.js";
import { initializeEpoch, type EpochSecrets } from "ts-mls/keySchedule.js";
import { protect } from "ts-mls/messageProtection.js";
import { encodeProposal } from "ts-mls/proposal.js";
import { addLeafNode, filteredDirectPathAndCopathResolution, getHpkePublicKey } from "ts-mls/ratchetTree.js";
import { createSecretTree } from "ts-mls/secretTree.js";
import { treeHashRoot } from "ts-mls/treeHash.js";
import { leafToNodeIndex, leafWidth, root, toLeafIndex, type NodeIndex } from "ts-mls/treemath.js";
import { applyUpdatePath, createUpdatePath, type UpdatePath } from "ts-mls/updatePath.js";
import { encryptGroupInfo, encryptGroupSecrets } from "ts-mls/welcome.js";
import { EMPTY, equal, hex, type Bytes } from "../bytes.js";
import { random, suite } from "../crypto.js";
import { malformed } from "../error.js";
import { checkKeyPackage, checkLeaf, hasEarlierRelease } from "./leaf.js";

const FORMAT = "mls_private_message";

/** The commit secret of a commit without a path, and the secret of no pre-shared keys. */
const ZEROS = new Uint8Array(32);

/**
 * The result of a commit's proposals and path: the new tree, this device's private keys in it, and the commit secret.
 */
export interface Outcome {
  tree: mls.RatchetTree;
  privateKeys: Record<number, Bytes>;
  commitSecret: Bytes;
}

export interface OwnCommit {
  state: mls.ClientState;
  message: Bytes;
  welcome?: Bytes;
}

/** Makes a commit with these proposals. It has an update path, which renews this device's keys, unless it only adds. */
export async function createCommit(state: mls.ClientState, proposals: mls.Proposal[], aad: Bytes): Promise<OwnCommit> {
  const cs = await suite();
  const self = state.privatePath.leafIndex;
  const listed = proposals.map(byValue);
  const { tree, needsUpdatePath } = await applyChecked(state, { proposals: listed, path: undefined }, self);
  if (!needsUpdatePath) {
    const outcome = { tree, privateKeys: state.privatePath.privateKeys, commitSecret: ZEROS };
    return sealCommit(state, { proposals: listed, path: undefined }, outcome, aad);
  }

  const { groupContext, signaturePrivateKey } = state;
  const makePath = (impl: mls.CiphersuiteImpl) =>
    createUpdatePath(tree, toLeafIndex(self), groupContext, signaturePrivateKey, impl);
  // The second attempt is for a tree with an invalid key. It is slower, because it tries each key out first.
  const [newTree, path, pathSecrets, leafKey] = await makePath(cs).catch(() => makePath(toleratingUnusableKeys(cs)));
  const privateKeys = { ...state.privatePath.privateKeys, [2 * self]: await cs.hpke.exportPrivateKey(leafKey) };

  // A committer that is left alone has no parent nodes. Its commit secret follows from its new leaf's random secret,
  // which ts-mls does not return. Nobody else derives that epoch, so other random bytes serve as well.
  const [lowest] = pathSecrets;
  const nodes = pathSecrets.map(({ nodeIndex }) => nodeIndex);
  const outcome = lowest
    ? await derivePathKeys(newTree, privateKeys, nodes, lowest.secret)
    : { tree: newTree, privateKeys, commitSecret: random(32) };
  return sealCommit(state, { proposals: listed, path }, outcome, aad);
}

/**
 * Returns a cipher suite that encrypts to a throwaway key in place of an invalid one. A member could otherwise block
 * every commit by putting such a key into its leaf. This way only that member lacks the new secret.
 */
function toleratingUnusableKeys(cs: mls.CiphersuiteImpl): mls.CiphersuiteImpl {
  const throwawayKey = async () => (await cs.hpke.generateKeyPair()).publicKey;
  const importPublicKey = (bytes: Bytes) => importUsable(bytes).catch(throwawayKey);
  return { ...cs, hpke: { ...cs.hpke, importPublicKey } };
}

/** Imports an HPKE public key, and throws unless a trial encryption to it succeeds. */
async function importUsable(bytes: Bytes) {
  const { hpke } = await suite();
  const key = await hpke.importPublicKey(bytes);
  await hpke.seal(key, ZEROS, ZEROS);
  return key;
}

/** Throws unless this key package alone could be added to the group. */
export async function checkAddition(state: mls.ClientState, keyPackage: mls.KeyPackage): Promise<void> {
  const proposals = [byValue({ proposalType: "add", add: { keyPackage } })];
  await applyChecked(state, { proposals, path: undefined }, state.privatePath.leafIndex);
  await Promise.all([keyPackage.initKey, keyPackage.leafNode.hpkePublicKey].map(importUsable));
}

/**
 * Returns the Welcome for key packages that `checkAddition` has passed, into a group that will have no further commit.
 * Unlike a commit, this accepts two packages with the same keys. A member could otherwise keep another out by copying
 * its keys, since nobody could tell which package is the copy.
 */
export async function welcomeTogether(state: mls.ClientState, keyPackages: mls.KeyPackage[]): Promise<Bytes> {
  let tree = state.ratchetTree;
  for (const { leafNode } of keyPackages) [tree] = addLeafNode(tree, leafNode);

  const proposals = keyPackages.map((keyPackage) => byValue({ proposalType: "add", add: { keyPackage } }));
  const outcome = { tree, privateKeys: state.privatePath.privateKeys, commitSecret: ZEROS };
  const { welcome = EMPTY } = await sealCommit(state, { proposals, path: undefined }, outcome, EMPTY);
  return welcome;
}

/** Signs and encrypts a commit, and makes the Welcome for the members that it adds. */
export async function sealCommit(
  state: mls.ClientState,
  commit: mls.Commit,
  outcome: Outcome,
  aad: Bytes,
): Promise<OwnCommit> {
  const cs = await suite();
  const { groupContext, keySchedule, secretTree, signaturePrivateKey, clientConfig } = state;
  const { leafIndex } = state.privatePath;
  const sender = { senderType: "member", leafIndex } as const;
  const { framedContent, signature } = await createContentCommitSignature(
    groupContext,
    FORMAT,
    commit,
    sender,
    aad,
    signaturePrivateKey,
    cs.signature,
  );
  const next = await nextEpoch(state, framedContent, signature, outcome);

  const auth = { contentType: "commit", signature, confirmationTag: next.state.confirmationTag } as const;
  const { privateMessage } = await protect(
    keySchedule.senderDataSecret,
    aad,
    groupContext,
    secretTree,
    { ...framedContent, auth },
    leafIndex,
    clientConfig.paddingConfig,
    cs,
  );
  const made = {
    state: next.state,
    message: mls.encodeMlsMessage({ version: "mls10", wireformat: FORMAT, privateMessage }),
  };

  const added = addedBy(commit);
  return added.length === 0 ? made : { ...made, welcome: await welcomeFor(added, next.state, next.secrets) };
}

/**
 * Applies a commit whose signature has been checked. If it removes this device, the result has the tree without it and
 * is otherwise the old epoch, because the new one's secrets are out of reach.
 */
export async function applyCommit(
  state: mls.ClientState,
  { content, auth }: AuthenticatedContent,
  sender: number,
): Promise<mls.ClientState> {
  if (content.contentType !== "commit" || auth.contentType !== "commit") throw malformed("a commit without content");
  const cs = await suite();
  const { commit } = content;
  const { path } = commit;
  const applied = await applyChecked(state, commit, sender);
  if (applied.needsUpdatePath && !path) throw malformed("a commit without its path");

  const tree = path ? await applyUpdatePath(applied.tree, toLeafIndex(sender), path, cs.hash) : applied.tree;
  const isRemoved = proposalsOf(commit).some(
    (proposal) => proposal.proposalType === "remove" && proposal.remove.removed === state.privatePath.leafIndex,
  );
  if (isRemoved) return { ...state, ratchetTree: tree, groupActiveState: { kind: "removedFromGroup" } };

  const outcome = path
    ? await openPath(state, tree, sender, path, addedLeaves(applied))
    : { tree, privateKeys: state.privatePath.privateKeys, commitSecret: ZEROS };
  const next = await nextEpoch(state, content, auth.signature, outcome);
  // The tags are equal only if this device has derived the same new epoch as the committer.
  if (!equal(next.state.confirmationTag, auth.confirmationTag)) throw malformed("a commit that is not confirmed");
  return next.state;
}

/**
 * The proposals that a commit lists. Rooms have no standalone proposals, so a reference to one is an error.
 *
 * One that is listed twice counts once. The RFC forbids such a commit, but OpenMLS accepts it without telling its
 * caller, and members that judged it differently would split.
 */
export function proposalsOf(commit: mls.Commit): mls.Proposal[] {
  const distinct = new Map<string, mls.Proposal>();
  for (const entry of commit.proposals) {
    if (entry.proposalOrRefType !== "proposal") throw malformed("a commit that refers to a proposal");
    distinct.set(hex(encodeProposal(entry.proposal)), entry.proposal);
  }
  return [...distinct.values()];
}

/** Wraps a proposal for a commit that includes it whole, and not by reference. */
function byValue(proposal: mls.Proposal): mls.ProposalOrRef {
  return { proposalOrRefType: "proposal", proposal };
}

function addedBy(commit: mls.Commit): mls.KeyPackage[] {
  return proposalsOf(commit).flatMap((proposal) => (proposal.proposalType === "add" ? proposal.add.keyPackage : []));
}

/** The positions in the tree of the leaves that a commit's proposals have added. */
function addedLeaves({ additionalResult }: ApplyProposalsResult): NodeIndex[] {
  // The other kinds, external commits and reinitialisations, do not occur in a room.
  if (additionalResult.kind !== "memberCommit") return [];
  return additionalResult.addedLeafNodes.map(([leaf]) => leafToNodeIndex(leaf));
}

/** Checks the leaves and keys that a commit brings, and applies its proposals. */
async function applyChecked(state: mls.ClientState, commit: mls.Commit, sender: number): Promise<ApplyProposalsResult> {
  const cs = await suite();
  const { groupContext, clientConfig } = state;
  const { path } = commit;
  const added = addedBy(commit);
  for (const keyPackage of added) checkKeyPackage(keyPackage, groupContext);
  if (path) {
    checkLeaf(path.leafNode, groupContext);
    const { authService } = clientConfig;
    throwIfDefined(
      await validateLeafNodeUpdateOrCommit(path.leafNode, sender, groupContext, authService, cs.signature),
    );
  }

  // Lifetimes are not checked, because members whose clocks differ must agree on whether a commit is valid.
  const checksLifetimes = false;
  const proposals = proposalsOf(commit).map(byValue);
  const applied = await applyProposals(state, proposals, toLeafIndex(sender), mls.emptyPskIndex, checksLifetimes, cs);

  // ts-mls would let a repeated key in, and then refuse every later commit because of it.
  const pathKeys = path ? [path.leafNode, ...path.nodes].map(({ hpkePublicKey }) => hpkePublicKey) : [];
  const treeKeys = applied.tree.flatMap((node) => (node ? [getHpkePublicKey(node)] : []));
  const keys = [...treeKeys, ...pathKeys, ...added.map(({ initKey }) => initKey)];
  if (new Set(keys.map(hex)).size !== keys.length) throw malformed("a commit that repeats a key");
  return applied;
}

/** Decrypts the path secret that is meant for this device, and derives what follows from it. */
async function openPath(
  state: mls.ClientState,
  tree: mls.RatchetTree,
  sender: number,
  path: UpdatePath,
  added: NodeIndex[],
): Promise<Outcome> {
  const cs = await suite();
  const { groupContext, privatePath } = state;
  const treeHash = await treeHashRoot(tree, cs.hash);
  const context = { ...groupContext, epoch: groupContext.epoch + 1n, treeHash };
  const found = await applyUpdatePathSecret(tree, privatePath, toLeafIndex(sender), context, path, added, cs);

  // The secret is that of the lowest node above both the sender and this device. Only the keys from there up follow.
  const levels = filteredDirectPathAndCopathResolution(toLeafIndex(sender), tree);
  const nodes = levels.map(({ nodeIndex }) => nodeIndex);
  return derivePathKeys(tree, privatePath.privateKeys, nodes.slice(nodes.indexOf(found.nodeIndex)), found.pathSecret);
}

/** Derives the keys of a path's nodes, lowest first, and then the commit secret (RFC 9420, section 7.4). */
async function derivePathKeys(
  tree: mls.RatchetTree,
  keysBefore: Record<number, Bytes>,
  nodes: number[],
  lowestSecret: Bytes,
): Promise<Outcome> {
  const { hpke, kdf } = await suite();
  const privateKeys = { ...keysBefore };
  let secret = lowestSecret;
  for (const index of nodes) {
    const { privateKey, publicKey } = await hpke.deriveKeyPair(await deriveSecret(secret, "node", kdf));
    const node = tree[index];
    if (!node || !equal(getHpkePublicKey(node), await hpke.exportPublicKey(publicKey))) {
      throw malformed("a path whose keys do not follow from its secrets");
    }
    privateKeys[index] = await hpke.exportPrivateKey(privateKey);
    secret = await deriveSecret(secret, "path", kdf);
  }

  // A path ends below the root if the other half of the tree is empty. Release 0.3.0 then derives one step more than
  // the RFC. That weakens nothing, so while such a device is in the room, everybody does as it does.
  const endsBelowRoot = nodes.at(-1) !== root(leafWidth(tree.length));
  if (endsBelowRoot && hasEarlierRelease(tree)) secret = await deriveSecret(secret, "path", kdf);
  return { tree, privateKeys, commitSecret: secret };
}

/** Runs the key schedule for a commit, and returns the next epoch's state. That has no keys of past epochs. */
async function nextEpoch(
  state: mls.ClientState,
  content: mls.FramedContent,
  signature: Bytes,
  { tree, privateKeys, commitSecret }: Outcome,
): Promise<{ state: mls.ClientState; secrets: EpochSecrets }> {
  if (content.contentType !== "commit") throw malformed("a commit without content");
  const cs = await suite();
  const treeHash = await treeHashRoot(tree, cs.hash);
  const { groupContext: before, confirmationTag: tagBefore } = state;
  const groupContext = await nextEpochContext(before, FORMAT, content, signature, treeHash, tagBefore, cs.hash);
  const secrets = await initializeEpoch(state.keySchedule.initSecret, commitSecret, groupContext, ZEROS, cs.kdf);
  const { keySchedule } = secrets;

  // The private keys of the nodes that the commit has blanked are dropped.
  const keysInUse = Object.entries(privateKeys).filter(([index]) => tree[Number(index)]);
  const next = {
    ...state,
    groupContext,
    keySchedule,
    ratchetTree: tree,
    secretTree: await createSecretTree(leafWidth(tree.length), secrets.encryptionSecret, cs.kdf),
    privatePath: { leafIndex: state.privatePath.leafIndex, privateKeys: Object.fromEntries(keysInUse) },
    confirmationTag: await createConfirmationTag(
      keySchedule.confirmationKey,
      groupContext.confirmedTranscriptHash,
      cs.hash,
    ),
    historicalReceiverData: new Map(),
  };
  return { state: next, secrets };
}

/**
 * Makes the Welcome for the added members: the group's state with its tree, and the joiner secret encrypted for each.
 */
async function welcomeFor(added: mls.KeyPackage[], next: mls.ClientState, secrets: EpochSecrets): Promise<Bytes> {
  const cs = await suite();
  const { groupContext, confirmationTag, ratchetTree } = next;
  const info = await createGroupInfoWithRatchetTree(groupContext, confirmationTag, next, ratchetTree, [], cs);
  const encryptedGroupInfo = await encryptGroupInfo(info, secrets.welcomeSecret, cs);

  const sealFor = async (keyPackage: mls.KeyPackage) => {
    // Later commits must encrypt to the new leaf's key, so a guest whose key is unusable is not added.
    await importUsable(keyPackage.leafNode.hpkePublicKey);

    const key = await cs.hpke.importPublicKey(keyPackage.initKey);
    const groupSecrets = { joinerSecret: secrets.joinerSecret, pathSecret: undefined, psks: [] };
    const { enc, ct } = await encryptGroupSecrets(key, encryptedGroupInfo, groupSecrets, cs.hpke);
    const newMember = await makeKeyPackageRef(keyPackage, cs.hash);
    return { newMember, encryptedGroupSecrets: { kemOutput: enc, ciphertext: ct } };
  };
  const welcome = { cipherSuite: cs.name, secrets: await Promise.all(added.map(sealFor)), encryptedGroupInfo };
  return mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_welcome", welcome });
}
