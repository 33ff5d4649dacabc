// The cryptographic primitives, which all come from the platform, ts-mls and noble.

import { blake3 } from "@noble/hashes/blake3.js";
import { extract } from "@noble/hashes/hkdf.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { getCiphersuiteFromName, getCiphersuiteImpl, type CiphersuiteImpl } from "ts-mls";
import { concat, EMPTY, fromBase64url, unhex, unshared, utf8, type Bytes } from "./bytes.js";
import { expandSecret, verify } from "./primitives.js";

export { TAG_BYTES, verify } from "./primitives.js";

/** What precedes an Ed25519 seed in PKCS #8, the only form in which WebCrypto imports one. */
const PKCS8_PREFIX = "302e020100300506032b657004220420";
const HPKE_KEY_BYTES = 32;

export const NONCE_BYTES = 12;

let loadedSuite: Promise<CiphersuiteImpl> | undefined;
const signers = new WeakMap<Bytes, Promise<Identity>>();

/** Returns cipher suite 1 of MLS, which is loaded on first use. */
export function suite(): Promise<CiphersuiteImpl> {
  loadedSuite ??= loadSuite();
  return loadedSuite;
}

/**
 * Builds the cipher suite of ts-mls with faster hashes and signatures. ts-mls asks WebCrypto for every small hash, and
 * imports a key for every signature, which costs several times as much as the work itself.
 */
async function loadSuite(): Promise<CiphersuiteImpl> {
  const given = await getCiphersuiteImpl(getCiphersuiteFromName("MLS_128_DHKEMX25519_AES128GCM_SHA256_Ed25519"));
  const sign = async (seed: Bytes, message: Bytes) => {
    const signer = signers.get(seed) ?? Identity.fromSeed(seed);
    signers.set(seed, signer);
    return (await signer).sign(message);
  };

  return {
    ...given,
    hash: { ...given.hash, digest: (data) => Promise.resolve(sha256(data)) },
    kdf: {
      size: given.kdf.size,
      extract: (salt, secret) => Promise.resolve(extract(sha256, secret, salt)),
      expand: (secret, info, length) => Promise.resolve(expandSecret(secret, info, length)),
    },
    signature: { ...given.signature, sign, verify },
  };
}

export function random(length: number): Bytes {
  return crypto.getRandomValues(new Uint8Array(length));
}

/** BLAKE3 over the concatenation of the parts. */
export function hash(...parts: Bytes[]): Bytes {
  return blake3(parts.length === 1 ? (parts[0] as Bytes) : concat(...parts));
}

/** Derives a key from a secret, with BLAKE3. Keys for different purposes reveal nothing about each other. */
export function deriveKey(purpose: string, secret: Bytes): Bytes {
  return blake3(secret, { context: utf8(`drover room v1 ${purpose}`) });
}

/** An Ed25519 key pair. */
export class Identity {
  private constructor(
    readonly seed: Bytes,
    readonly publicKey: Bytes,
    private readonly privateKey: CryptoKey,
  ) {}

  static async fromSeed(seed: Bytes): Promise<Identity> {
    const encoded = concat(unhex(PKCS8_PREFIX), seed);
    const privateKey = await crypto.subtle.importKey("pkcs8", unshared(encoded), "Ed25519", true, ["sign"]);
    // WebCrypto reveals the public key only through an export, as the field `x` of the JWK.
    const { x = "" } = await crypto.subtle.exportKey("jwk", privateKey);
    return new Identity(seed, fromBase64url(x), privateKey);
  }

  /** The seed of the HPKE key pair with which others encrypt for this device alone. */
  get sealSeed(): Bytes {
    return deriveKey("device seal", this.seed);
  }

  async sign(message: Bytes): Promise<Bytes> {
    return new Uint8Array(await crypto.subtle.sign("Ed25519", this.privateKey, unshared(message)));
  }
}

/** A key for AES-256-GCM. */
export class Cipher {
  private constructor(private readonly key: CryptoKey) {}

  static async fromKey(key: Bytes): Promise<Cipher> {
    return new Cipher(await crypto.subtle.importKey("raw", unshared(key), "AES-GCM", false, ["encrypt", "decrypt"]));
  }

  async encrypt(nonce: Bytes, plaintext: Bytes): Promise<Bytes> {
    const algorithm = { name: "AES-GCM", iv: unshared(nonce) };
    return new Uint8Array(await crypto.subtle.encrypt(algorithm, this.key, unshared(plaintext)));
  }

  /** Encrypts under a random nonce, which the result begins with. */
  async seal(plaintext: Bytes): Promise<Bytes> {
    const nonce = random(NONCE_BYTES);
    return concat(nonce, await this.encrypt(nonce, plaintext));
  }

  /** Decrypts the result of `seal`. Throws if it has been changed, or is for another key. */
  open(sealed: Bytes): Promise<Bytes> {
    return this.decrypt(sealed.slice(0, NONCE_BYTES), sealed.slice(NONCE_BYTES));
  }

  async decrypt(nonce: Bytes, ciphertext: Bytes): Promise<Bytes> {
    const algorithm = { name: "AES-GCM", iv: unshared(nonce) };
    return new Uint8Array(await crypto.subtle.decrypt(algorithm, this.key, unshared(ciphertext)));
  }
}

/** The public key of the HPKE key pair that is derived from `seed`. */
export async function hpkePublicKey(seed: Bytes): Promise<Bytes> {
  const { hpke } = await suite();
  return hpke.exportPublicKey((await hpke.deriveKeyPair(seed)).publicKey);
}

/** The X25519 secret that only the owners of two HPKE keys can compute. */
export async function sharedSecret(seed: Bytes, publicKey: Bytes): Promise<Bytes> {
  const { hpke } = await suite();
  const { privateKey } = await hpke.deriveKeyPair(seed);
  const algorithm = { name: "X25519", public: await hpke.importPublicKey(publicKey) };
  return new Uint8Array(await crypto.subtle.deriveBits(algorithm, privateKey, 8 * HPKE_KEY_BYTES));
}

/** Encrypts with HPKE. The result begins with the encapsulated key. */
export async function hpkeSeal(publicKey: Bytes, info: string, plaintext: Bytes): Promise<Bytes> {
  const { hpke } = await suite();
  const { enc, ct } = await hpke.seal(await hpke.importPublicKey(publicKey), plaintext, utf8(info), EMPTY);
  return concat(enc, ct);
}

/** Decrypts the result of `hpkeSeal`, with the key pair that is derived from `seed`. */
export async function hpkeOpen(seed: Bytes, info: string, sealed: Bytes): Promise<Bytes> {
  const { hpke } = await suite();
  const { privateKey } = await hpke.deriveKeyPair(seed);
  return hpke.open(privateKey, sealed.slice(0, HPKE_KEY_BYTES), sealed.slice(HPKE_KEY_BYTES), utf8(info), EMPTY);
}
