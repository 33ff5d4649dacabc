// Commits and messages that a cheating member could make. Each is correctly signed, encrypted and confirmed, and differs
// from a valid one in one detail. Some of those details are allowed: the test that uses this file asks OpenMLS.

import * as mls from "ts-mls";
import { deriveSecret } from "ts-mls/crypto/kdf.js";
import { signKeyPackage } from "ts-mls/keyPackage.js";
import { signLeafNodeKeyPackage } from "ts-mls/leafNode.js";
import { addLeafNode, filteredDirectPath, removeLeafNode } from "ts-mls/ratchetTree.js";
import { toLeafIndex } from "ts-mls/treemath.js";
import { createUpdatePath } from "ts-mls/updatePath.js";
import { concat, EMPTY, type Bytes } from "../src/bytes.js";
import { Identity, random, suite } from "../src/crypto.js";
import { sealCommit } from "../src/mls/commit.js";
import { decodeKeyPackage, leavesOf, newKeyPackage } from "../src/mls/leaf.js";
import type { Random } from "./random.js";

const ZEROS = new Uint8Array(32);
const UNKNOWN_EXTENSION = 0xf123;

type Leaf = mls.LeafNode;

export interface Forger {
  state: mls.ClientState;
  /** The authenticated data of a valid commit. */
  aad: Bytes;
  random: Random;
}

interface Plan {
  proposals?: mls.Proposal[];
  hasPath?: boolean;
  /** Changes the committer's leaf before it is signed. */
  leaf?: (leaf: Leaf) => Leaf;
  /** Changes the public keys of the path as they are made. They come in this order: the parents upwards, then the leaf. */
  publicKey?: (key: Bytes, position: number, isLeaf: boolean) => Bytes;
  /** Changes the finished path, in ways that its hashes do not cover. */
  path?: (path: NonNullable<mls.Commit["path"]>) => void;
  commitSecret?: Bytes;
}

/** Changes of a leaf, for one that is added as well as for the committer's own. */
const LEAF_CHANGES: Record<string, (leaf: Leaf) => Leaf> = {
  "no credential types": (leaf) => withCapabilities(leaf, { credentials: [] }),
  "only another credential type": (leaf) => withCapabilities(leaf, { credentials: ["x509"] }),
  "a further credential type": (leaf) => withCapabilities(leaf, { credentials: ["basic", "x509"] }),
  "no versions": (leaf) => withCapabilities(leaf, { versions: [] }),
  "only another cipher suite": (leaf) =>
    withCapabilities(leaf, { ciphersuites: ["MLS_128_DHKEMP256_AES128GCM_SHA256_P256"] }),
  "an extension that is not listed": (leaf) => withExtension(leaf, UNKNOWN_EXTENSION),
  "an unknown extension that is listed": (leaf) =>
    withCapabilities(withExtension(leaf, UNKNOWN_EXTENSION), {
      extensions: [...leaf.capabilities.extensions, UNKNOWN_EXTENSION],
    }),
  "a repeated extension": (leaf) => ({ ...leaf, extensions: [...leaf.extensions, ...leaf.extensions] }),
  "an extension for groups": (leaf) => withExtension(leaf, "external_senders"),
};

export const FORGERIES: Record<string, (forger: Forger) => Promise<Bytes>> = {
  "a valid refresh": (forger) => commit(forger, { hasPath: true }),
  "an empty commit without a path": (forger) => commit(forger, {}),
  "a wrong commit secret": (forger) => commit(forger, { hasPath: true, commitSecret: ZEROS }),
  "a removal without a path": (forger) => commit(forger, { proposals: [removal(otherLeaf(forger).index)] }),
  "a removal of the committer": (forger) =>
    commit(forger, { proposals: [removal(forger.state.privatePath.leafIndex)] }),
  "a removal of nobody": (forger) =>
    commit(forger, { proposals: [removal(forger.state.ratchetTree.length)], hasPath: true }),
  "one removal twice": (forger) =>
    commit(forger, { proposals: Array<mls.Proposal>(2).fill(removal(otherLeaf(forger).index)), hasPath: true }),
  "a removal and an addition": async (forger) =>
    commit(forger, { proposals: [removal(otherLeaf(forger).index), await addition()], hasPath: true }),
  "two additions": async (forger) => commit(forger, { proposals: [await addition(), await addition()] }),
  "one addition twice": async (forger) => commit(forger, { proposals: Array<mls.Proposal>(2).fill(await addition()) }),
  "an addition with a path": async (forger) => commit(forger, { proposals: [await addition()], hasPath: true }),

  "an addition with a member's encryption key": async (forger) => {
    const { hpkePublicKey } = leafAt(forger, otherLeaf(forger).index);
    return commit(forger, { proposals: [await addition((leaf) => ({ ...leaf, hpkePublicKey }))] });
  },
  "an addition whose init key is its encryption key": async (forger) =>
    commit(forger, {
      proposals: [await addition(undefined, (made) => ({ ...made, initKey: made.leafNode.hpkePublicKey }))],
    }),
  "an addition whose init key is a member's encryption key": async (forger) => {
    const initKey = leafAt(forger, otherLeaf(forger).index).hpkePublicKey;
    return commit(forger, { proposals: [await addition(undefined, (made) => ({ ...made, initKey }))] });
  },
  "an addition with a wrongly signed leaf": async (forger) =>
    commit(forger, {
      proposals: [
        await addition(undefined, (made) => ({ ...made, leafNode: { ...made.leafNode, signature: random(64) } })),
      ],
    }),
  "an addition whose package has a repeated extension": async (forger) =>
    commit(forger, {
      proposals: [
        await addition(undefined, (made) => ({
          ...made,
          extensions: [...made.leafNode.extensions.slice(1), ...made.leafNode.extensions.slice(1)],
        })),
      ],
    }),
  "an addition whose package has an extension that is not listed": async (forger) =>
    commit(forger, {
      proposals: [
        await addition(undefined, (made) => ({
          ...made,
          extensions: [{ extensionType: UNKNOWN_EXTENSION, extensionData: EMPTY }],
        })),
      ],
    }),
  "an addition whose package has a leaf's extension": async (forger) =>
    commit(forger, {
      proposals: [await addition(undefined, (made) => ({ ...made, extensions: made.leafNode.extensions.slice(0, 1) }))],
    }),
  "an addition with a malformed name": async (forger) =>
    commit(forger, {
      proposals: [
        await addition((leaf) => ({
          ...leaf,
          extensions: [{ extensionType: "application_id", extensionData: Uint8Array.of(9, 1) }],
        })),
      ],
    }),
  "an addition for another cipher suite": async (forger) =>
    commit(forger, {
      proposals: [
        await addition(undefined, (made) => ({
          ...made,
          cipherSuite: "MLS_128_DHKEMX25519_CHACHA20POLY1305_SHA256_Ed25519",
        })),
      ],
    }),

  "a path that keeps the leaf's key": (forger) => {
    const { hpkePublicKey } = leafAt(forger, forger.state.privatePath.leafIndex);
    return commit(forger, { hasPath: true, publicKey: (key, _, isLeaf) => (isLeaf ? hpkePublicKey : key) });
  },
  "a path with another member's key in the leaf": (forger) => {
    const { hpkePublicKey } = leafAt(forger, otherLeaf(forger).index);
    return commit(forger, { hasPath: true, publicKey: (key, _, isLeaf) => (isLeaf ? hpkePublicKey : key) });
  },
  // A member can check only the nodes above it and its own ciphertext, so these two are wrong for everybody.
  "a path whose top key does not follow from its secret": (forger) => {
    const { privatePath, ratchetTree } = forger.state;
    const top = filteredDirectPath(toLeafIndex(privatePath.leafIndex), ratchetTree).length - 1;
    return commit(forger, { hasPath: true, publicKey: (key, position) => (position === top ? random(32) : key) });
  },
  "a path without ciphertexts": (forger) =>
    commit(forger, { hasPath: true, path: ({ nodes }) => nodes.forEach((node) => (node.encryptedPathSecret = [])) }),
  "a path without its last node": (forger) => commit(forger, { hasPath: true, path: ({ nodes }) => nodes.pop() }),
  "a path with a ciphertext too many": (forger) =>
    commit(forger, {
      hasPath: true,
      path: ({ nodes }) =>
        forger.random.pick(nodes)?.encryptedPathSecret.push({ kemOutput: random(32), ciphertext: random(48) }),
    }),
  "a path with a wrongly signed leaf": (forger) =>
    commit(forger, { hasPath: true, path: ({ leafNode }) => (leafNode.signature = random(64)) }),

  "a valid message": (forger) => message(forger, (plaintext) => plaintext),
  "a message with more padding": (forger) => message(forger, (plaintext) => concat(plaintext, ZEROS)),
  "a message whose padding is not zero": (forger) =>
    message(forger, (plaintext) => concat(plaintext, Uint8Array.of(0, 1))),
  "a message with a long length inside": (forger) =>
    message(forger, (plaintext) => concat(Uint8Array.of(0x40), plaintext)),
  "a message with a wrong signature": (forger) =>
    message(forger, (plaintext) => plaintext.with(1, (plaintext[1] ?? 0) ^ 1)),

  ...Object.fromEntries(
    Object.entries(LEAF_CHANGES).flatMap(([name, leaf]) => [
      [`an addition with ${name}`, async (forger: Forger) => commit(forger, { proposals: [await addition(leaf)] })],
      [`a path whose leaf has ${name}`, (forger: Forger) => commit(forger, { hasPath: true, leaf })],
    ]),
  ),
};

/** Changes that anybody can make to an MLS message, without any key. */
export function tamper(bytes: Bytes, random: Random): Bytes {
  const at = random.below(bytes.length);
  const changes = [
    bytes.with(at, (bytes[at] ?? 0) ^ (1 << random.below(8))),
    bytes.slice(0, at),
    concat(bytes, Uint8Array.of(0)),
    // After the version and the wire format comes the length of the group's id, here in two bytes.
    concat(bytes.slice(0, 4), Uint8Array.of(0x40), bytes.slice(4)),
  ];
  return random.pick(changes) ?? bytes;
}

async function commit({ state, aad }: Forger, plan: Plan): Promise<Bytes> {
  const cs = await suite();
  const self = toLeafIndex(state.privatePath.leafIndex);
  const proposals = (plan.proposals ?? []).map((proposal) => ({ proposalOrRefType: "proposal", proposal }) as const);
  const { tree, added } = treeAfter(state.ratchetTree, plan.proposals ?? []);
  if (!plan.hasPath) {
    return (
      await sealCommit(state, { proposals, path: undefined }, { tree, privateKeys: {}, commitSecret: ZEROS }, aad)
    ).message;
  }

  const node = tree[2 * self];
  if (node?.nodeType === "leaf" && plan.leaf) tree[2 * self] = { ...node, leaf: plan.leaf(node.leaf) };
  let leafKey: mls.PublicKey | undefined;
  let position = 0;
  const hpke: mls.Hpke = {
    ...cs.hpke,
    deriveKeyPair: async (secret) => {
      const pair = await cs.hpke.deriveKeyPair(secret);
      leafKey ??= pair.publicKey;
      return pair;
    },
    exportPublicKey: async (key) => {
      const bytes = await cs.hpke.exportPublicKey(key);
      return plan.publicKey?.(bytes, position++, key === leafKey) ?? bytes;
    },
  };
  const [newTree, path, secrets] = await createUpdatePath(
    tree,
    self,
    state.groupContext,
    state.signaturePrivateKey,
    { ...cs, hpke },
    added,
  );
  plan.path?.(path);

  const commitSecret = plan.commitSecret ?? (await deriveSecret(secrets.at(-1)?.secret ?? ZEROS, "path", cs.kdf));
  return (await sealCommit(state, { proposals, path }, { tree: newTree, privateKeys: {}, commitSecret }, aad)).message;
}

/** An application message whose content is changed just before it is encrypted. */
async function message({ state }: Forger, change: (plaintext: Bytes) => Bytes): Promise<Bytes> {
  const cs = await suite();
  let encryptions = 0;
  const encryptAead: mls.Hpke["encryptAead"] = (key, nonce, aad, plaintext) =>
    cs.hpke.encryptAead(key, nonce, aad, encryptions++ === 0 ? change(plaintext) : plaintext);
  const { privateMessage } = await mls.createApplicationMessage(state, random(20), {
    ...cs,
    hpke: { ...cs.hpke, encryptAead },
  });
  return mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_private_message", privateMessage });
}

/** Applies proposals without checking them, and passes over those that cannot be applied. */
function treeAfter(before: mls.RatchetTree, proposals: mls.Proposal[]) {
  let tree = [...before];
  const added = [];
  for (const proposal of new Set(proposals)) {
    if (proposal.proposalType === "remove" && tree[2 * proposal.remove.removed]) {
      tree = removeLeafNode(tree, toLeafIndex(proposal.remove.removed));
    } else if (proposal.proposalType === "add") {
      const [grown, position] = addLeafNode(tree, proposal.add.keyPackage.leafNode);
      tree = grown;
      added.push(position);
    }
  }
  return { tree, added };
}

async function addition(
  changeLeaf = (leaf: Leaf) => leaf,
  changePackage = (made: mls.KeyPackage) => made,
): Promise<mls.Proposal> {
  const { signature } = await suite();
  const device = await Identity.fromSeed(random(32));
  const valid = decodeKeyPackage((await newKeyPackage(device, "Forged")).message);
  const leafNode = await signLeafNodeKeyPackage(
    changeLeaf(valid.leafNode) as typeof valid.leafNode,
    device.seed,
    signature,
  );
  const keyPackage = await signKeyPackage(changePackage({ ...valid, leafNode }), device.seed, signature);
  return { proposalType: "add", add: { keyPackage } };
}

function removal(removed: number): mls.Proposal {
  return { proposalType: "remove", remove: { removed } };
}

function otherLeaf({ state, random }: Forger): { index: number } {
  const others = leavesOf(state.ratchetTree).filter(({ index }) => index !== state.privatePath.leafIndex);
  return random.pick(others) ?? { index: state.privatePath.leafIndex };
}

function leafAt({ state }: Forger, index: number): Leaf {
  return (state.ratchetTree[2 * index] as { leaf: Leaf }).leaf;
}

function withCapabilities(leaf: Leaf, changes: Partial<mls.Capabilities>): Leaf {
  return { ...leaf, capabilities: { ...leaf.capabilities, ...changes } };
}

function withExtension(leaf: Leaf, extensionType: mls.ExtensionType): Leaf {
  return { ...leaf, extensions: [...leaf.extensions, { extensionType, extensionData: Uint8Array.of(0) }] };
}
