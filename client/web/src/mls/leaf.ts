// What a member's leaf says about it, the key package that carries a new leaf, and the rules for a valid one.

import * as mls from "ts-mls";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { decodeVarLenData, varLenDataEncoder } from "ts-mls/codec/variableLength.js";
import { EMPTY, equal, fromUtf8, hex, unhex, utf8, type Bytes } from "../bytes.js";
import { hpkePublicKey, suite, type Identity } from "../crypto.js";
import { malformed } from "../error.js";
import { asArray, asBytes, decode, encode, type Value } from "../relay/cbor.js";
import { decodeMessage } from "./message.js";

export const NAME_LENGTH_MAX = 64;

/** The type of the leaf extension that holds a `Profile`, from MLS's range for private use. */
const PROFILE = 0xf0d1;

/** The type of the extension that holds a member's name. No other type that the RFC defines belongs in a leaf. */
const NAME = "application_id";

/** A key that a device had before it was readmitted, and that key's signature over the present one. */
export interface Predecessor {
  key: Bytes;
  signature: Bytes;
}

/**
 * What a device publishes in its leaf besides its name. Having a profile also shows that its client sends attestations,
 * and can be told the secret of another host's invite.
 */
export interface Profile {
  /** The HPKE public key with which others encrypt for this device alone. */
  sealKey: Bytes;
  /** The earlier keys that the device claims, newest first. `provenEarlierKeys` checks them. */
  predecessors: Predecessor[];
  /** The key package with which any member can put the device into a conversation, also while it is offline. */
  conversationPackage?: Bytes | undefined;
  /** The host whose invite the device came with. The host that adds the device checks this. */
  inviter?: string | undefined;
  /**
   * Whether the device can publish access sets whose recovery key is not the room's id. Releases up to 0.5.0 cannot.
   */
  knowsOwnerlessKey: boolean;
}

/** What a device says in its profile, besides its seal key. */
export type Claims = Partial<Omit<Profile, "sealKey" | "knowsOwnerlessKey">>;

/** A member as its leaf in the MLS tree describes it. `device` is its key in hex. */
export interface Leaf {
  index: number;
  device: string;
  name: string;
  profile: Profile | undefined;
}

/** A key package as an MLS message, with its private keys. */
export interface KeyPackageSecrets {
  message: Bytes;
  privateKeys: mls.PrivateKeyPackage;
}

/** Makes a key package for the room. If `claims` is `null`, it is for conversations, whose leaves have no profile. */
export async function newKeyPackage(
  device: Identity,
  name: string,
  claims: Claims | null = {},
): Promise<KeyPackageSecrets> {
  const cs = await suite();
  const { publicPackage, privatePackage } = await mls.generateKeyPackageWithKey(
    { credentialType: "basic", identity: device.publicKey },
    { versions: ["mls10"], ciphersuites: [cs.name], extensions: [PROFILE], proposals: [], credentials: ["basic"] },
    // The package does not expire, because members whose clocks differ must agree on whether a commit is valid.
    mls.defaultLifetime,
    [],
    { signKey: device.seed, publicKey: device.publicKey },
    cs,
    [
      { extensionType: NAME, extensionData: encodeTls(varLenDataEncoder)(utf8(name)) },
      ...(claims ? [await profileExtension(device, claims)] : []),
    ],
  );
  const message = mls.encodeMlsMessage({ version: "mls10", wireformat: "mls_key_package", keyPackage: publicPackage });
  return { message, privateKeys: privatePackage };
}

export function decodeKeyPackage(bytes: Bytes): mls.KeyPackage {
  const message = decodeMessage(bytes);
  if (message.wireformat !== "mls_key_package") throw malformed("a message that should be a key package");
  return message.keyPackage;
}

/** The device that a key package claims to be from. Its signature is checked when it is committed. */
export function ownerOf(keyPackage: Bytes): Omit<Leaf, "index"> {
  return describe(decodeKeyPackage(keyPackage).leafNode);
}

const leavesByTree = new WeakMap<mls.RatchetTree, Leaf[]>();

/** The members in a tree. Every message asks for them, so they are decoded only once for each tree. */
export function leavesOf(tree: mls.RatchetTree): Leaf[] {
  let leaves = leavesByTree.get(tree);
  leaves ??= tree.flatMap((node, position) =>
    node?.nodeType === "leaf" ? { index: position / 2, ...describe(node.leaf) } : [],
  );
  leavesByTree.set(tree, leaves);
  return leaves;
}

/**
 * Whether a device that runs release 0.3.0 may be in the tree, which matters because that release derives some commits'
 * secrets differently. Its leaf lists one cipher suite and no extension.
 */
export function hasEarlierRelease(tree: mls.RatchetTree): boolean {
  return tree.some((node) => {
    if (node?.nodeType !== "leaf") return false;
    const { ciphersuites, extensions } = node.leaf.capabilities;
    return ciphersuites.length === 1 && extensions.length === 0;
  });
}

/** Updates the profile in a device's own leaf, or adds one. The commit that replaces the leaf signs it. */
export async function withProfile(leaf: mls.LeafNode, device: Identity, claims: Claims): Promise<mls.LeafNode> {
  const others = leaf.extensions.filter(({ extensionType }) => extensionType !== PROFILE);
  return {
    ...leaf,
    capabilities: { ...leaf.capabilities, extensions: [PROFILE] },
    extensions: [...others, await profileExtension(device, { ...describe(leaf).profile, ...claims })],
  };
}

/** Makes those checks of a new leaf in RFC 9420, sections 7.2, 7.3 and 13, that ts-mls leaves out. */
export function checkLeaf({ capabilities, credential, extensions }: mls.LeafNode, context: mls.GroupContext): void {
  const supportsGroup =
    capabilities.versions.includes(context.version) &&
    capabilities.ciphersuites.includes(context.cipherSuite) &&
    capabilities.credentials.includes(credential.credentialType);
  if (!supportsGroup) throw malformed("a leaf that does not support its own group");

  // ts-mls gives the RFC's own types as strings, and all others as numbers. The name must be exactly one vector.
  checkExtensions(extensions, (type) => type === NAME || typeof type === "number");
  const name = extensions.find(({ extensionType }) => extensionType === NAME)?.extensionData;
  if (name && !equal(encodeTls(varLenDataEncoder)(decodeVarLenData(name, 0)?.[0] ?? EMPTY), name)) {
    throw malformed("a leaf with a malformed name");
  }
}

/** Like `checkLeaf`, for a key package (RFC 9420, section 10). */
export function checkKeyPackage({ leafNode, extensions }: mls.KeyPackage, context: mls.GroupContext): void {
  checkLeaf(leafNode, context);
  // A package may have only extensions that the RFC does not define, and that its leaf lists as supported.
  checkExtensions(extensions, (type) => typeof type === "number" && leafNode.capabilities.extensions.includes(type));
}

/** Throws if a type of extension occurs twice, or is not allowed here. */
function checkExtensions(extensions: mls.Extension[], isAllowed: (type: mls.ExtensionType) => boolean): void {
  const types = extensions.map(({ extensionType }) => extensionType);
  if (new Set(types).size !== types.length || !types.every(isAllowed))
    throw malformed("a repeated or misplaced extension");
}

export function encodePredecessors(predecessors: Predecessor[]): Bytes[][] {
  return predecessors.map(({ key, signature }) => [key, signature]);
}

export function decodePredecessors(list: Value[]): Predecessor[] {
  return list.map((entry) => {
    const [key, signature] = asArray(entry, 2);
    return { key: asBytes(key, 32), signature: asBytes(signature, 64) };
  });
}

/** Encodes this device's profile as an extension for its leaf. `profileIn` decodes it. */
async function profileExtension(device: Identity, claims: Claims): Promise<mls.Extension> {
  const { predecessors = [], conversationPackage = null, inviter } = claims;
  const sealKey = await hpkePublicKey(device.sealSeed);
  const fields = [sealKey, encodePredecessors(predecessors), conversationPackage, inviter ? unhex(inviter) : null];
  const knowsOwnerlessKey = true;
  return { extensionType: PROFILE, extensionData: encode([...fields, knowsOwnerlessKey]) };
}

function describe({ signaturePublicKey, extensions }: mls.LeafNode): Omit<Leaf, "index"> {
  const data = (type: mls.ExtensionType) =>
    extensions.find(({ extensionType }) => extensionType === type)?.extensionData;
  return { device: hex(signaturePublicKey), name: nameIn(data(NAME)), profile: profileIn(data(PROFILE)) };
}

/** Decodes a member's name. Another client may have put anything there, so malformed bytes give an empty name. */
function nameIn(extension = EMPTY): string {
  try {
    return fromUtf8(decodeVarLenData(extension, 0)?.[0] ?? EMPTY).slice(0, NAME_LENGTH_MAX);
  } catch {
    return "";
  }
}

/** Decodes a member's profile, or returns `undefined` if it is missing or malformed. */
function profileIn(extension = EMPTY): Profile | undefined {
  try {
    const [sealKey, predecessors, conversationPackage, inviter, knowsOwnerlessKey] = asArray(decode(extension));
    return {
      sealKey: asBytes(sealKey, 32),
      predecessors: decodePredecessors(asArray(predecessors)),
      conversationPackage: conversationPackage ? asBytes(conversationPackage) : undefined,
      inviter: inviter ? hex(asBytes(inviter, 32)) : undefined,
      knowsOwnerlessKey: knowsOwnerlessKey === true,
    };
  } catch {
    return undefined;
  }
}
