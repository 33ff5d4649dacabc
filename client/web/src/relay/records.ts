// The signed records that the relay checks: access sets, invites and their codes (docs/protocol/access.md, invites.md).

import { argon2idAsync } from "@noble/hashes/argon2.js";
import { hex, unhex, utf8, type Bytes } from "../bytes.js";
import { hash, random, type Identity } from "../crypto.js";
import { asArray, asBytes, asUint, decode, encode, type Value } from "./cbor.js";

const CODE_ALPHABET = "0123456789ABCDEFGHJKMNPQRSTVWXYZ";
const CODE_SYMBOLS = 12;

/** Appends a signature over the array of the fields, which is how every record is signed. */
export async function signed(signer: Identity, fields: Value[]): Promise<Value[]> {
  return [...fields, await signer.sign(encode(fields))];
}

/** The list of the keys that a relay admits to a workspace. The `authorizers` may sign the next one. */
export interface AccessSet {
  workspace: Bytes;
  salt: Bytes;
  /** The relay's newest set, unless this is the first. */
  previous: { version: number; digest: Bytes } | undefined;
  issuedAt: number;
  /** Every key that may connect, which includes the authorizers and the recovery key. */
  admitted: Bytes[];
  authorizers: Bytes[];
  recovery: Bytes | Bytes[];
}

/** Encodes and signs the access set that follows `set.previous`. The admitted keys appear only as salted hashes. */
export async function encodeAccessSet(set: AccessSet, signer: Identity): Promise<Bytes> {
  const { previous } = set;
  const fields = [
    set.workspace,
    previous ? previous.version + 1 : 0,
    previous?.digest ?? new Uint8Array(32),
    set.issuedAt,
    sorted(set.admitted.map((key) => hash(key, set.salt))),
    sorted(set.authorizers),
    sorted([set.recovery].flat()),
    null, // no recovery quorum
    [], // no pending removals
    signer.publicKey,
  ];
  return encode(await signed(signer, fields));
}

/** Sorts keys and drops the repeated ones, as the relay demands of an access set's lists. */
function sorted(keys: Bytes[]): Bytes[] {
  return [...new Set(keys.map(hex))].sort().map(unhex);
}

/** An invite to one group. It has one *seat*, which means that one device can use it. */
export interface InviteRecord {
  token: Bytes;
  group: Bytes;
  issuedAt: number;
  expiresAt: number;
  codeHash: Bytes;
  sealKey: Bytes;
  epoch: number;
  /** What the inviter leaves at the relay for the guest, encrypted to `sealKey`. */
  bundle: Bytes;
}

/** Encodes and signs an invite. The group is named as its workspace, as its only scope, and with its bundle. */
export async function encodeInvite(invite: InviteRecord, issuer: Identity): Promise<Bytes> {
  const fields = [
    invite.token,
    invite.group,
    issuer.publicKey,
    invite.issuedAt,
    invite.expiresAt,
    1, // seats
    invite.codeHash,
    [invite.group],
    [utf8("chat.read"), utf8("chat.write")],
    invite.sealKey,
    [[invite.group, invite.epoch, invite.bundle]],
  ];
  return encode(await signed(issuer, fields));
}

/**
 * Decodes the fields of an invite that a guest or a host needs. A relay's first invite has no bundle. The signature is
 * not checked, because a guest does not know whose it should be. It checks the proof inside the bundle instead.
 */
export function decodeInvite(bytes: Bytes) {
  const [, group, issuer, , expiresAt, , codeHash, , , , bundles] = asArray(decode(bytes), 12);
  const [first] = asArray(bundles);
  return {
    group: asBytes(group, 32),
    issuer: hex(asBytes(issuer, 32)),
    expiresAt: asUint(expiresAt),
    codeHash: asBytes(codeHash, 32),
    bundle: first === undefined ? undefined : asBytes(asArray(first, 3)[2]),
  };
}

/** Makes an invite's random code. The alphabet has 32 symbols, which divides 256, so each is equally likely. */
export function newCode(): string {
  return Array.from(random(CODE_SYMBOLS), (byte) => CODE_ALPHABET.charAt(byte % CODE_ALPHABET.length)).join("");
}

/** The twelve symbols of a code as a person typed it, or `undefined` if the text cannot be a code. */
export function parseCode(text: string): string | undefined {
  // The alphabet has no I, L or O, so those are taken for the digits that they resemble.
  const symbols = text
    .toUpperCase()
    .replace(/[\s\p{Dash}]/gu, "")
    .replace(/[IL]/g, "1")
    .replaceAll("O", "0");
  return new RegExp(`^[${CODE_ALPHABET}]{${CODE_SYMBOLS}}$`).test(symbols) ? symbols : undefined;
}

/** Puts a dash after every four symbols, for people to read. */
export function formatCode(symbols: string): string {
  return symbols.replace(/(.{4})(?=.)/g, "$1-");
}

/** Hashes an invite's code as the relay does, with the token as the salt. Argon2id makes guessing it slow. */
export function hashCode(symbols: string, token: Bytes): Promise<Bytes> {
  return argon2idAsync(symbols, token, { m: 19 * 1024, t: 2, p: 1, dkLen: 32 });
}
