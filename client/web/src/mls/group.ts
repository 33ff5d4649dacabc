// An MLS group. A `Group` never changes: each operation returns its successor, which the caller must save.

import * as mls from "ts-mls";
import { EMPTY, equal, hex, unhex, type Bytes } from "../bytes.js";
import { Cipher, Identity, suite } from "../crypto.js";
import { malformed } from "../error.js";
import { openApplicationMessage } from "./application.js";
import { applyCommit, checkAddition, createCommit, proposalsOf, welcomeTogether } from "./commit.js";
import { decodeKeyPackage, hasEarlierRelease, leavesOf, withProfile } from "./leaf.js";
import type { Claims, KeyPackageSecrets, Leaf } from "./leaf.js";
import { decodeCommit, decodeMessage, KEY_RETENTION, keysOfEpoch, openCommit } from "./message.js";
import { fromParts, toParts, type GroupParts } from "./parts.js";
import { useKey } from "./ratchet.js";
import { openWelcome, verifyTree } from "./welcome.js";
import { asArray, asBytes, decode, encode } from "../relay/cbor.js";

/** A message is padded to a multiple of this size, and to at least two of them, so all short texts look alike. */
const PADDING_BYTES = 256;

/** At most what MLS adds to a plaintext before it pads it: a length and a signature. */
const FRAMING_BYTES = 70;

const CONFIG: mls.ClientConfig = {
  keyRetentionConfig: KEY_RETENTION,
  lifetimeConfig: mls.defaultLifetimeConfig,
  keyPackageEqualityConfig: mls.defaultKeyPackageEqualityConfig,
  paddingConfig: mls.defaultPaddingConfig,
  // A member's identity is its device key, so no authority has to vouch for it.
  authService: {
    validateCredential: (credential, signatureKey) =>
      Promise.resolve(credential.credentialType === "basic" && equal(credential.identity, signatureKey)),
  },
};

/** A commit adds a member, removes one, or only replaces the committer's keys. */
export type Change = { add: Bytes } | { remove: Leaf } | "refresh";

export interface Decrypted {
  sender: Leaf;
  epoch: number;
  /** The position of the message's key in the sender's ratchet. */
  generation: number;
  /** Missing if the key for this message has been used before. */
  plaintext: Bytes | undefined;
}

/** The result of applying a received commit. */
export interface Applied {
  /**
   * The group after the commit. It is missing if the commit has replaced this device's own leaf, because only the copy
   * of the device that made it has the new keys.
   */
  group: Group | undefined;
  hosts: string[];
  sender: string;
  /** The sender's signature, which stays the same if somebody encrypts the commit again. */
  signature: Bytes;
}

export class Group {
  readonly members: Leaf[];

  private constructor(private readonly state: mls.ClientState) {
    this.members = leavesOf(state.ratchetTree);
  }

  static async create(id: Bytes, own: KeyPackageSecrets): Promise<Group> {
    const keyPackage = decodeKeyPackage(own.message);
    return new Group(await mls.createGroup(id, keyPackage, own.privateKeys, [], await suite(), CONFIG));
  }

  /** Joins the group with this id from a Welcome. Throws unless the tree in it is valid. */
  static async join(id: Bytes, welcome: Bytes, own: KeyPackageSecrets): Promise<Group> {
    const { state, info } = await openWelcomeTo(id, welcome, own);
    await verifyTree(state.ratchetTree, info, CONFIG);
    return new Group(state);
  }

  /**
   * Joins a group that has come from `welcomeAll`. Nothing will be encrypted to its tree, and each message proves its
   * own sender, so the other members' leaves need no check.
   */
  static async joinUnchanging(id: Bytes, welcome: Bytes, own: KeyPackageSecrets): Promise<Group> {
    return new Group((await openWelcomeTo(id, welcome, own)).state);
  }

  static decode(bytes: Bytes): Group {
    const [state] = mls.decodeGroupState(bytes, 0) ?? [];
    if (!state) throw new Error("the saved MLS group is damaged");
    return new Group({ ...state, clientConfig: CONFIG });
  }

  static fromParts(parts: GroupParts): Group {
    return new Group({ ...fromParts(parts), clientConfig: CONFIG });
  }

  toParts(): GroupParts {
    return toParts(this.state);
  }

  encode(): Bytes {
    return mls.encodeGroupState(this.state);
  }

  get epoch(): number {
    return Number(this.state.groupContext.epoch);
  }

  /** The earlier epochs whose messages can still be decrypted. */
  get pastEpochs(): number[] {
    return [...this.state.historicalReceiverData.keys()].map(Number);
  }

  /** A value that is equal on two devices exactly if they are in the same epoch of the same group. */
  get authenticator(): Bytes {
    return this.state.keySchedule.epochAuthenticator;
  }

  /** Whether a member may still run release 0.3.0. */
  get hasEarlierRelease(): boolean {
    return hasEarlierRelease(this.state.ratchetTree);
  }

  member(device: string): Leaf | undefined {
    return this.members.find((member) => member.device === device);
  }

  /** Derives a cipher for one purpose from the MLS exporter. Only the members of this epoch can derive it. */
  async exportCipher(purpose: string, context = EMPTY): Promise<Cipher> {
    const label = `drover room v1 ${purpose}`;
    return Cipher.fromKey(
      await mls.mlsExporter(this.state.keySchedule.exporterSecret, label, context, 32, await suite()),
    );
  }

  /**
   * Pads and encrypts a message. The returned group has used the key up, and must be saved before the message is sent.
   */
  async encrypt(plaintext: Bytes): Promise<{ group: Group; ciphertext: Bytes }> {
    const blocks = Math.max(2, Math.ceil((plaintext.length + FRAMING_BYTES) / PADDING_BYTES));
    const paddingConfig = { kind: "padUntilLength", padUntilLength: blocks * PADDING_BYTES } as const;
    const state = { ...this.state, clientConfig: { ...CONFIG, paddingConfig } };

    const { newState, privateMessage } = await mls.createApplicationMessage(state, plaintext, await suite());
    const ciphertext = mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_private_message", privateMessage });
    return { group: new Group({ ...newState, clientConfig: CONFIG }), ciphertext };
  }

  /**
   * Decrypts a message, but keeps its key until the caller accepts the message and calls `afterReading`. Every member
   * can derive every sender's keys, and so can encrypt an old message again under its sender's next key. If that replay
   * used the key up, the sender's real next message could not be decrypted.
   */
  async decrypt(ciphertext: Bytes, epoch: number): Promise<Decrypted> {
    const keys = this.keysOf(epoch);
    if (!keys) throw malformed("a message from an epoch whose keys this device lacks");

    const { sender: index, generation, plaintext } = await openApplicationMessage(ciphertext, keys);
    const sender = leavesOf(keys.ratchetTree).find((leaf) => leaf.index === index) as Leaf;
    return { sender, epoch, generation, plaintext };
  }

  /**
   * Returns the group without a message's key, so that a later theft of the state does not reveal that key. Returns
   * `undefined` if it is gone already.
   */
  afterReading({ sender, epoch, generation }: Decrypted): Group | undefined {
    const { state } = this;
    const keys = this.keysOf(epoch);
    const secretTree = keys && useKey(keys.secretTree, sender.index, generation);
    if (!keys || !secretTree) return undefined;
    if (epoch === this.epoch) return new Group({ ...state, secretTree });

    const historicalReceiverData = new Map(state.historicalReceiverData).set(BigInt(epoch), { ...keys, secretTree });
    return new Group({ ...state, historicalReceiverData });
  }

  /**
   * Makes a commit, which also states who the hosts are afterwards. It counts only once the relay has ordered it, and
   * `advanceTo` then enters its epoch. A commit that replaces this device's leaf puts `claims` into its *profile*, the
   * leaf's extension with what a device publishes about itself.
   */
  async commit(
    change: Change,
    hosts: readonly string[],
    claims: Claims = {},
  ): Promise<{ group: Group; message: Bytes; welcome?: Bytes }> {
    // Only these two kinds of commit have an update path, which gives the committer a new leaf.
    const replacesLeaf = change === "refresh" || "remove" in change;
    const before = replacesLeaf ? await this.stateWithProfile(claims) : this.state;
    const { state, ...made } = await createCommit(before, proposalsFor(change), encode(hosts.map(unhex)));
    return { ...made, group: new Group(state) };
  }

  /** Throws unless this key package alone could be added. */
  async checkAddition(keyPackage: Bytes): Promise<void> {
    await checkAddition(this.state, decodeKeyPackage(keyPackage));
  }

  /**
   * Returns one Welcome that adds the owners of all these key packages, each of which must have passed `checkAddition`.
   * No commit is published and no successor returned, so all members join by the Welcome, and stay in its epoch.
   */
  welcomeAll(keyPackages: Bytes[]): Promise<Bytes> {
    return welcomeTogether(this.state, keyPackages.map(decodeKeyPackage));
  }

  /** Returns `next` with the keys of this group's epochs before it, so that late messages can still be decrypted. */
  advanceTo(next: Group): Group {
    const all = new Map(this.state.historicalReceiverData).set(BigInt(this.epoch), keysOfEpoch(this.state));
    // After a readmission, `next` may be in a lower epoch than this group. Keys for that epoch and later ones are
    // dropped.
    const historicalReceiverData = new Map([...all].filter(([epoch]) => epoch < next.epoch));
    return new Group({ ...next.state, historicalReceiverData });
  }

  /** Deletes the keys of past epochs. */
  forget(epochs: number[]): Group {
    const historicalReceiverData = new Map(this.state.historicalReceiverData);
    for (const epoch of epochs) historicalReceiverData.delete(BigInt(epoch));
    return new Group({ ...this.state, historicalReceiverData });
  }

  /**
   * Applies a commit that this device has not made. Throws unless it is for this epoch, and its sender may make it. All
   * members must judge a commit alike, so `hosts` is the last commit's list, whatever this device knows besides.
   */
  async applyCommit(bytes: Bytes, hosts: readonly string[]): Promise<Applied> {
    const { state } = this;
    const message = decodeCommit(bytes);
    const newHosts = asArray(decode(message.authenticatedData)).map((key) => hex(asBytes(key, 32)));
    const { sender: index, content } = await openCommit(message, keysOfEpoch(state));
    if (content.content.contentType !== "commit") throw malformed("a commit that cannot be read");
    const { commit } = content.content;
    const { device: sender } = this.members.find((member) => member.index === index) as Leaf;

    // The rule is that only a host changes members or hosts, and that nobody swaps their device key for another.
    const proposals = proposalsOf(commit);
    const isAllowed = hosts.includes(sender)
      ? proposals.every(({ proposalType }) => proposalType === "add" || proposalType === "remove")
      : proposals.length === 0 && newHosts.join() === hosts.join();
    const keepsIdentity = !commit.path || hex(commit.path.leafNode.signaturePublicKey) === sender;
    if (!isAllowed || !keepsIdentity) throw malformed("a commit that its sender may not make");

    const facts = { hosts: newHosts, sender, signature: content.auth.signature };
    // A new leaf for this device has private keys that only the commit's maker has, so the group cannot be derived.
    if (commit.path && index === state.privatePath.leafIndex) return { ...facts, group: undefined };
    const next = new Group(await applyCommit(state, content, index));
    return { ...facts, group: this.advanceTo(next) };
  }

  /** The keys for reading the current or a past epoch, if this device has them. */
  private keysOf(epoch: number) {
    return epoch === this.epoch ? keysOfEpoch(this.state) : this.state.historicalReceiverData.get(BigInt(epoch));
  }

  /** Returns the state with `claims` in this device's leaf, from which a commit then makes and signs the new leaf. */
  private async stateWithProfile(claims: Claims): Promise<mls.ClientState> {
    const { state } = this;
    const position = 2 * state.privatePath.leafIndex;
    const node = state.ratchetTree[position];
    // The own leaf is missing only from the group of a device that has been removed.
    if (node?.nodeType !== "leaf") return state;

    const leaf = await withProfile(node.leaf, await Identity.fromSeed(state.signaturePrivateKey), claims);
    return { ...state, ratchetTree: state.ratchetTree.with(position, { nodeType: "leaf", leaf }) };
  }
}

/** Opens a Welcome with this device's key package. Throws unless it leads into the group with this id. */
async function openWelcomeTo(id: Bytes, welcome: Bytes, own: KeyPackageSecrets) {
  const message = decodeMessage(welcome);
  if (message.wireformat !== "mls_welcome") throw malformed("a message that should be a Welcome");

  const opened = await openWelcome(message.welcome, decodeKeyPackage(own.message), own.privateKeys, CONFIG);
  if (!equal(opened.state.groupContext.groupId, id)) throw malformed("a Welcome to another group");
  return opened;
}

function proposalsFor(change: Change): mls.Proposal[] {
  if (change === "refresh") return [];
  if ("add" in change) return [{ proposalType: "add", add: { keyPackage: decodeKeyPackage(change.add) } }];
  return [{ proposalType: "remove", remove: { removed: change.remove.index } }];
}
