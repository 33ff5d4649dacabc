// Invite links, and the messages by which a guest and its inviter recognise each other (docs/protocol/rooms.md).
//
// The relay checks an invite's code, but the relay is not trusted. Membership rests on the secret after the link's `#`,
// which the relay never sees.

import { blake3 } from "@noble/hashes/blake3.js";
import { base64url, equal, fromBase64url, hex, unhex, utf8, type Bytes } from "../bytes.js";
import { deriveKey, hpkeOpen, hpkePublicKey, hpkeSeal } from "../crypto.js";
import { malformed, RoomError } from "../error.js";
import { asArray, asBytes, decode, encode, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { decodeInvite } from "../relay/records.js";
import { Handshake } from "./handshake.js";

const JOIN_RECORD = 3;
const SECRET_SYMBOLS = 43;

export interface InviteLink {
  relay: string;
  token: Bytes;
  /** The secret after the link's `#`. A relay's first invite has none. */
  secret: Bytes | undefined;
}

export function formatLink(relay: string, token: Bytes, secret: Bytes): string {
  return `${relay}/join/${hex(token)}#${base64url(secret)}`;
}

/** Finds the link in a text, which may be an app's address with the link after its `#`. */
export function parseLink(text: string): InviteLink {
  // A link inside another address may have its `#` escaped as `%23`. A secret of the wrong length has been miscopied.
  const [, relay, token, secret] =
    /(https?:\/\/[^/#\s]+)\/join\/([0-9a-f]{32})(?:(?:#|%23)([\w-]*))?/i.exec(text) ?? [];
  if (!relay || !token || (secret && secret.length !== SECRET_SYMBOLS)) {
    throw new RoomError("bad-link", "This is not a complete invite link. Copy the whole link, and try again.");
  }
  return { relay: originOf(relay), token: unhex(token), secret: secret ? fromBase64url(secret) : undefined };
}

/** The origin of a relay's address, with `http` or `https` in place of `ws` or `wss`. */
export function originOf(address: string): string {
  const url = address.replace(/^ws/i, "http");
  if (!/^https?:\/\//i.test(url) || !URL.canParse(url)) {
    throw new RoomError("invalid", "The relay's address is not valid. It should look like https://relay.example.");
  }
  return new URL(url).origin;
}

/** Asks the relay for an invite's record. Returns `undefined` unless the invite is open. */
export async function fetchRecord(connection: Connection, token: Bytes) {
  const [, record] = await connection.ask(Tag.JOIN, [JOIN_RECORD, token]);
  const bytes = asBytes(record);
  return bytes.length === 0 ? undefined : decodeInvite(bytes);
}

/**
 * Returns the key that a knock (a request to join) claims to be from, without checking its proof. `headerOf` must have
 * classified the message as a knock.
 */
export function knockerOf(message: Bytes): string | undefined {
  const [, device] = asArray(decode(message));
  return device instanceof Uint8Array ? hex(device) : undefined;
}

/**
 * The two keys that are derived from an invite's secret. One encrypts what guest and hosts leave at the relay for each
 * other, and the other authenticates their messages.
 */
export class InviteKeys {
  private readonly sealSeed: Bytes;
  private readonly proofKey: Bytes;

  constructor(
    secret: Bytes,
    private readonly group: Bytes,
  ) {
    this.sealSeed = deriveKey("invite seal", secret);
    this.proofKey = deriveKey("invite proof", secret);
  }

  publicKey(): Promise<Bytes> {
    return hpkePublicKey(this.sealSeed);
  }

  /** Encrypts the room's retention seed for the guest. This *bundle* is stored at the relay with the invite. */
  async sealBundle(retentionSeed: Bytes): Promise<Bytes> {
    return hpkeSeal(await this.publicKey(), "bundle", encode([retentionSeed, this.proof("bundle", retentionSeed)]));
  }

  /**
   * Decrypts the bundle, and returns the retention seed. Anybody can encrypt to the public key, so only the proof
   * inside shows that the inviter has made it for this group.
   */
  async openBundle(bundle: Bytes): Promise<Bytes> {
    const [seed, proof] = asArray(decode(await hpkeOpen(this.sealSeed, "bundle", bundle)), 2);
    const retentionSeed = asBytes(seed, 32);
    if (!equal(asBytes(proof), this.proof("bundle", retentionSeed))) throw malformed("a forged invite");
    return retentionSeed;
  }

  /** Encrypts a guest's key package for the hosts, because the relay must not see the name in it. */
  async sealKeyPackage(keyPackage: Bytes): Promise<Bytes> {
    return hpkeSeal(await this.publicKey(), "key package", keyPackage);
  }

  openKeyPackage(sealed: Bytes): Promise<Bytes> {
    return hpkeOpen(this.sealSeed, "key package", sealed);
  }

  /** Makes a *knock*: a guest's request to join, which proves that it has the link's secret. */
  knock(device: Bytes): Bytes {
    return encode([Handshake.KNOCK, device, this.proof("knock", device)]);
  }

  /** The device that is knocking, if this message is a knock for this invite. */
  readKnock(message: Bytes): string | undefined {
    const device = this.verifiedBody(message, Handshake.KNOCK, "knock");
    return device?.length === 32 ? hex(device) : undefined;
  }

  /**
   * Wraps an MLS Welcome with the list of hosts and a proof of the invite's secret. Without the proof, the relay could
   * lure the guest into its own group. `startingPoint` tells the guest where in the log to begin reading.
   */
  wrapWelcome(welcome: Bytes, hosts: readonly string[], startingPoint?: Value): Bytes {
    const body = encode([welcome, hosts.map(unhex), ...(startingPoint ? [startingPoint] : [])]);
    return encode([Handshake.WELCOME, body, this.proof("welcome", body)]);
  }

  /** Unpacks a message from `wrapWelcome`. Returns `undefined` unless its proof is that of this invite. */
  readWelcome(message: Bytes): { welcome: Bytes; hosts: string[]; startingPoint: Value | undefined } | undefined {
    const body = this.verifiedBody(message, Handshake.WELCOME, "welcome");
    if (!body) return undefined;
    const [welcome, hosts, startingPoint] = asArray(decode(body));
    return { welcome: asBytes(welcome), hosts: asArray(hosts).map((key) => hex(asBytes(key, 32))), startingPoint };
  }

  /** Returns the body of a message `[kind, body, proof]`, or `undefined` if its kind or its proof is wrong. */
  private verifiedBody(message: Bytes, expectedKind: number, purpose: string): Bytes | undefined {
    try {
      const [kind, body, proof] = asArray(decode(message), 3);
      const isProven = kind === expectedKind && equal(asBytes(proof), this.proof(purpose, asBytes(body)));
      return isProven ? asBytes(body) : undefined;
    } catch {
      // Most handshake messages are commits, and any admitted device can publish junk.
      return undefined;
    }
  }

  /** Computes a MAC over a purpose, the group and a subject. Only those who have the invite's secret can. */
  private proof(purpose: string, subject: Bytes): Bytes {
    return blake3(encode([utf8(purpose), this.group, subject]), { key: this.proofKey });
  }
}
