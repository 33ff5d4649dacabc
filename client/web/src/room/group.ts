// The MLS group, on ts-mls. A `Group` never changes: each operation returns its successor, which the caller must save.

import * as mls from "ts-mls";
import { addHistoricalReceiverData } from "ts-mls/clientState.js";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { decodeVarLenData, varLenDataEncoder } from "ts-mls/codec/variableLength.js";
import { decryptSenderData } from "ts-mls/privateMessage.js";
import { EMPTY, equal, fromUtf8, hex, unhex, utf8, type Bytes } from "../bytes.js";
import { Cipher, random, suite, type Identity } from "../crypto.js";
import { malformed } from "../error.js";
import { asArray, asBytes, decode, encode } from "../relay/cbor.js";
import { openWelcome } from "./welcome.js";

/** Keys are kept this long for messages that crossed a commit or were delayed. */
export const PAST_EPOCHS = 8;
const PAST_MESSAGES = 100;
const SKIPPED_MESSAGES_MAX = 10_000;

export const NAME_LENGTH_MAX = 64;

const CONFIG: mls.ClientConfig = {
  keyRetentionConfig: {
    retainKeysForEpochs: PAST_EPOCHS,
    retainKeysForGenerations: PAST_MESSAGES,
    maximumForwardRatchetSteps: SKIPPED_MESSAGES_MAX,
  },
  lifetimeConfig: mls.defaultLifetimeConfig,
  keyPackageEqualityConfig: mls.defaultKeyPackageEqualityConfig,
  paddingConfig: mls.defaultPaddingConfig,
  // A member's identity is its device key, so no authority has to vouch for it.
  authService: {
    validateCredential: (credential, signatureKey) =>
      Promise.resolve(credential.credentialType === "basic" && equal(credential.identity, signatureKey)),
  },
};

export interface Leaf {
  index: number;
  device: string;
  name: string;
}

/** A key package as an MLS message, with its private keys. */
export interface KeyPackageSecrets {
  message: Bytes;
  privateKeys: mls.PrivateKeyPackage;
}

/** A commit adds a member, removes one, or only replaces the committer's keys. */
export type Change = { add: Bytes } | { remove: Leaf } | "refresh";

export async function newKeyPackage(device: Identity, name: string): Promise<KeyPackageSecrets> {
  const cs = await suite();
  const { publicPackage, privatePackage } = await mls.generateKeyPackageWithKey(
    { credentialType: "basic", identity: device.publicKey },
    { versions: ["mls10"], ciphersuites: [cs.name], extensions: [], proposals: [], credentials: ["basic"] },
    // The package does not expire, because members whose clocks differ must agree on whether a commit is valid.
    mls.defaultLifetime,
    [],
    { signKey: device.seed, publicKey: device.publicKey },
    cs,
    [{ extensionType: "application_id", extensionData: encodeTls(varLenDataEncoder)(utf8(name)) }],
  );
  const message = mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_key_package", keyPackage: publicPackage });
  return { message, privateKeys: privatePackage };
}

/** The device that a key package claims to be from. Its signature is checked when it is committed. */
export function ownerOf(keyPackage: Bytes): string {
  return hex(decodeKeyPackage(keyPackage).leafNode.signaturePublicKey);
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

  static async join(id: Bytes, welcome: Bytes, own: KeyPackageSecrets): Promise<Group> {
    const message = decodeMessage(welcome);
    if (message.wireformat !== "mls_welcome") throw malformed("a message that should be a Welcome");

    const state = await openWelcome(message.welcome, decodeKeyPackage(own.message), own.privateKeys, CONFIG);
    if (!equal(state.groupContext.groupId, id)) throw malformed("a Welcome to another group");
    return new Group(state);
  }

  static decode(bytes: Bytes): Group {
    const [state] = mls.decodeGroupState(bytes, 0) ?? [];
    if (!state) throw new Error("the saved MLS group is damaged");
    return new Group({ ...state, clientConfig: CONFIG });
  }

  encode(): Bytes {
    return mls.encodeGroupState(this.state);
  }

  get epoch(): number {
    return Number(this.state.groupContext.epoch);
  }

  /** A value that is equal on two devices exactly if they are in the same epoch of the same group. */
  get authenticator(): Bytes {
    return this.state.keySchedule.epochAuthenticator;
  }

  member(device: string): Leaf | undefined {
    return this.members.find((member) => member.device === device);
  }

  /** A key that only the members of this epoch can derive. */
  async exportCipher(purpose: string, context: Bytes = EMPTY): Promise<Cipher> {
    const label = `drover room v1 ${purpose}`;
    return Cipher.fromKey(
      await mls.mlsExporter(this.state.keySchedule.exporterSecret, label, context, 32, await suite()),
    );
  }

  async encrypt(plaintext: Bytes): Promise<{ group: Group; ciphertext: Bytes }> {
    const { newState, privateMessage } = await mls.createApplicationMessage(this.state, plaintext, await suite());
    const ciphertext = mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_private_message", privateMessage });
    return { group: new Group(newState), ciphertext };
  }

  /** Returns `undefined` for a message that is this device's own, or that it has decrypted before. */
  async decrypt(
    ciphertext: Bytes,
    epoch: number,
  ): Promise<{ group: Group; sender: string; plaintext: Bytes } | undefined> {
    const message = decodePrivateMessage(ciphertext, "application", epoch);
    const sender = await this.senderOf(message);
    if (sender.index === this.state.privatePath.leafIndex) return undefined;

    try {
      const result = await mls.processPrivateMessage(this.state, message, mls.emptyPskIndex, await suite());
      if (result.kind !== "applicationMessage") throw malformed("an envelope without an application message");
      return { group: new Group(result.newState), sender: sender.device, plaintext: result.message };
    } catch (error) {
      // Only this text tells a key that has been used up from other failures.
      if (error instanceof Error && error.message === "Desired gen in the past") return undefined;
      throw error;
    }
  }

  /** Makes a commit, which also states who the hosts are afterwards. It counts only once the relay has ordered it. */
  async commit(change: Change, hosts: string[]): Promise<{ group: Group; message: Bytes; welcome?: Bytes }> {
    // When the committer is left alone, ts-mls uses a commit secret of zeros, so a removed device could derive the next
    // epoch. Nobody else has to derive that epoch, and a random init secret makes it just as unpredictable.
    const isLeftAlone =
      change === "refresh" ? this.members.length === 1 : "remove" in change && this.members.length === 2;
    const keySchedule = { ...this.state.keySchedule, ...(isLeftAlone ? { initSecret: random(32) } : {}) };

    const { newState, commit, welcome } = await mls.createCommit(
      { state: { ...this.state, keySchedule }, cipherSuite: await suite() },
      { extraProposals: proposalsFor(change), ratchetTreeExtension: true, authenticatedData: encode(hosts.map(unhex)) },
    );

    const made = { group: new Group(newState), message: mls.encodeMlsMessage(commit) };
    if (!welcome) return made;
    return { ...made, welcome: mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_welcome", welcome }) };
  }

  /** Enters the epoch of an own commit. The keys that were used up while the commit was on its way stay used up. */
  advanceTo(committed: Group): Group {
    const [historicalReceiverData] = addHistoricalReceiverData(this.state);
    return new Group({ ...committed.state, historicalReceiverData });
  }

  /** Applies another member's commit. Throws unless it is for this epoch and keeps the room's rule. */
  async applyCommit(bytes: Bytes, hosts: string[]): Promise<{ group: Group; hosts: string[] }> {
    const message = decodePrivateMessage(bytes, "commit", this.epoch);
    const sender = await this.senderOf(message);
    const newHosts = asArray(decode(message.authenticatedData)).map((key) => hex(asBytes(key, 32)));

    // The rule is that only a host changes members or hosts, and that nobody swaps their device key for another.
    const isHost = hosts.includes(sender.device);
    const judge: mls.IncomingMessageCallback = (incoming) => {
      const isAllowed = ({ proposal }: mls.ProposalWithSender) =>
        isHost && (proposal.proposalType === "add" || proposal.proposalType === "remove");
      return incoming.kind === "commit" && incoming.proposals.every(isAllowed) ? "accept" : "reject";
    };
    const result = await mls.processPrivateMessage(this.state, message, mls.emptyPskIndex, await suite(), judge);

    const group = new Group(result.newState);
    const isAccepted = result.kind === "newState" && result.actionTaken === "accept";
    const keepsIdentity = group.member(sender.device)?.index === sender.index;
    const keepsHosts = newHosts.join() === hosts.join();
    if (!isAccepted || !keepsIdentity || !(isHost || keepsHosts))
      throw malformed("a commit that its sender may not make");
    return { group, hosts: newHosts };
  }

  /** The member that a message names as its sender. ts-mls checks that member's signature, but does not return it. */
  private async senderOf(message: mls.PrivateMessage): Promise<Leaf> {
    const current = { senderDataSecret: this.state.keySchedule.senderDataSecret, ratchetTree: this.state.ratchetTree };
    const epoch = Number(message.epoch) === this.epoch ? current : this.state.historicalReceiverData.get(message.epoch);
    if (!epoch) throw malformed("a message from an epoch whose keys this device lacks");

    const senderData = await decryptSenderData(message, epoch.senderDataSecret, await suite());
    const sender = leavesOf(epoch.ratchetTree).find(({ index }) => index === senderData?.leafIndex);
    if (!sender) throw malformed("a message from an unknown sender");
    return sender;
  }
}

function proposalsFor(change: Change): mls.Proposal[] {
  if (change === "refresh") return [];
  if ("add" in change) return [{ proposalType: "add", add: { keyPackage: decodeKeyPackage(change.add) } }];
  return [{ proposalType: "remove", remove: { removed: change.remove.index } }];
}

function leavesOf(tree: mls.RatchetTree): Leaf[] {
  return tree.flatMap((node, position) => {
    if (node?.nodeType !== "leaf") return [];
    const extension = node.leaf.extensions.find(({ extensionType }) => extensionType === "application_id");
    return { index: position / 2, device: hex(node.leaf.signaturePublicKey), name: nameIn(extension?.extensionData) };
  });
}

/** Another client chose these bytes, so they may be anything. */
function nameIn(extension = EMPTY): string {
  try {
    return fromUtf8(decodeVarLenData(extension, 0)?.[0] ?? EMPTY).slice(0, NAME_LENGTH_MAX);
  } catch {
    return "";
  }
}

function decodeMessage(bytes: Bytes): mls.MLSMessage {
  const [message, length] = mls.decodeMlsMessage(bytes, 0) ?? [];
  if (!message || length !== bytes.length) throw malformed("bytes that are not an MLS message");
  return message;
}

function decodeKeyPackage(bytes: Bytes): mls.KeyPackage {
  const message = decodeMessage(bytes);
  if (message.wireformat !== "mls_key_package") throw malformed("a message that should be a key package");
  return message.keyPackage;
}

/** Rooms use only encrypted messages from members, which rules out joining by an external commit. */
function decodePrivateMessage(bytes: Bytes, contentType: mls.ContentTypeName, epoch: number): mls.PrivateMessage {
  const message = decodeMessage(bytes);
  if (message.wireformat !== "mls_private_message") throw malformed("an MLS message that is not encrypted");

  const { privateMessage } = message;
  if (privateMessage.contentType !== contentType || privateMessage.epoch !== BigInt(epoch)) {
    throw malformed("an MLS message of the wrong type or epoch");
  }
  return privateMessage;
}
