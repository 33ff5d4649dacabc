// Key derivation, decryption and signature checks, which every received message needs several times. For a short
// message, a call of WebCrypto costs far more than its work, so in Node these use `node:crypto`.

import { expand } from "@noble/hashes/hkdf.js";
import { sha256 } from "@noble/hashes/sha2.js";
import type * as NodeCrypto from "node:crypto";
import { base64url, hex, unshared, type Bytes } from "./bytes.js";

export const TAG_BYTES = 16;

const HASH_BYTES = 32;

/** How many imported public keys are cached. */
const PUBLIC_KEYS_MAX = 4096;

// `node:crypto` is looked up at run time, because an import would make a browser's bundler fail.
const { process } = globalThis as { process?: { getBuiltinModule?: (name: string) => unknown } };
const node = process?.getBuiltinModule?.("node:crypto") as typeof NodeCrypto | undefined;

type Verifier = (message: Bytes, signature: Bytes) => Promise<boolean>;

const verifiers = new Map<string, Verifier>();

/** HKDF-Expand with SHA-256. */
export function expandSecret(secret: Bytes, info: Bytes, length: number): Bytes {
  if (!node || length > HASH_BYTES) return expand(sha256, secret, info, length);

  // Node has no HKDF-Expand of its own. Up to the hash's length, that is one HMAC of `info` and the counter 1 (RFC
  // 5869).
  const block = node.createHmac("sha256", secret).update(info).update(Uint8Array.of(1)).digest();
  return new Uint8Array(block.subarray(0, length));
}

/** Decrypts with AES-128-GCM, under a key that is used only once. */
export async function decryptOnce(key: Bytes, nonce: Bytes, aad: Bytes, ciphertext: Bytes): Promise<Bytes> {
  if (!node) {
    const imported = await crypto.subtle.importKey("raw", unshared(key), "AES-GCM", false, ["decrypt"]);
    const algorithm = { name: "AES-GCM", iv: unshared(nonce), additionalData: unshared(aad) };
    return new Uint8Array(await crypto.subtle.decrypt(algorithm, imported, unshared(ciphertext)));
  }

  const decipher = node.createDecipheriv("aes-128-gcm", key, nonce, { authTagLength: TAG_BYTES });
  decipher.setAAD(aad).setAuthTag(ciphertext.subarray(-TAG_BYTES));
  const plaintext = decipher.update(ciphertext.subarray(0, -TAG_BYTES));
  // `final` throws if the authentication tag is wrong.
  decipher.final();
  return new Uint8Array(plaintext.buffer, plaintext.byteOffset, plaintext.length);
}

/** Checks an Ed25519 signature, on another thread. */
export async function verify(publicKey: Bytes, message: Bytes, signature: Bytes): Promise<boolean> {
  const name = hex(publicKey);
  const verifier = verifiers.get(name) ?? verifierFor(publicKey);
  // A full cache is simply emptied. The keys that are still in use are imported again.
  if (verifiers.size >= PUBLIC_KEYS_MAX) verifiers.clear();
  verifiers.set(name, verifier);
  return verifier(message, signature);
}

/** Imports a public key, and returns the function that checks signatures with it. */
function verifierFor(publicKey: Bytes): Verifier {
  if (!node) {
    const key = crypto.subtle.importKey("raw", unshared(publicKey), "Ed25519", false, ["verify"]);
    return async (message, signature) =>
      crypto.subtle.verify("Ed25519", await key, unshared(signature), unshared(message));
  }

  const key = node.createPublicKey({ format: "jwk", key: { kty: "OKP", crv: "Ed25519", x: base64url(publicKey) } });
  return (message, signature) =>
    new Promise((resolve, reject) => {
      node.verify(null, message, key, signature, (error, isValid) => (error ? reject(error) : resolve(isValid)));
    });
}
