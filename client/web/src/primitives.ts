// The three operations that every received message needs several times. A call of WebCrypto costs far more than the
// work that it does for a short message, so Node's own functions are used where there are any.

import { expand } from "@noble/hashes/hkdf.js";
import { sha256 } from "@noble/hashes/sha2.js";
import type * as NodeCrypto from "node:crypto";
import { base64url, hex, scratch, unshared, type Bytes } from "./bytes.js";

export const TAG_BYTES = 16;

const HASH_BYTES = 32;
const BLOCK_BYTES = 64;
const INNER_PAD = 0x36;
const OUTER_PAD = 0x5c;
const FIRST_COUNTER = 1;

/** The public keys of at most this many devices are held in the form in which they are used. */
const PUBLIC_KEYS_MAX = 4096;

// An import would make bundlers look for the module.
const { process } = globalThis as { process?: { getBuiltinModule?: (name: string) => unknown } };
const node = process?.getBuiltinModule?.("node:crypto") as typeof NodeCrypto | undefined;

type Verifier = (message: Bytes, signature: Bytes) => Promise<boolean>;

const verifiers = new Map<string, Verifier>();

/** HKDF-Expand with SHA-256. */
export function expandSecret(secret: Bytes, info: Bytes, length: number): Bytes {
  if (!node || length > HASH_BYTES || secret.length !== HASH_BYTES) return expand(sha256, secret, info, length);

  // This is one HMAC (RFC 2104). `createHmac` takes several times as long, most of it to make and collect an object.
  const inner = padded(secret, INNER_PAD, info.length + 1);
  inner.set(info, BLOCK_BYTES);
  inner[BLOCK_BYTES + info.length] = FIRST_COUNTER;
  const innerHash = node.hash("sha256", inner, "binary");

  const outer = padded(secret, OUTER_PAD, HASH_BYTES);
  copyCodes(innerHash, outer, BLOCK_BYTES);
  const expanded = new Uint8Array(length);
  copyCodes(node.hash("sha256", outer, "binary"), expanded, 0);

  outer.fill(0);
  return expanded;
}

/** One block with a key of HMAC, and space for a message after it. */
function padded(key: Bytes, pad: number, messageBytes: number): Bytes {
  const bytes = scratch(BLOCK_BYTES + messageBytes);
  for (let at = 0; at < BLOCK_BYTES; at++) bytes[at] = at < key.length ? (key[at] ?? 0) ^ pad : pad;
  return bytes;
}

/** Fills `bytes` from the index `start` on with the character codes of `text`. */
function copyCodes(text: string, bytes: Bytes, start: number): void {
  for (let at = start; at < bytes.length; at++) bytes[at] = text.charCodeAt(at - start);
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
  decipher.final();
  return new Uint8Array(plaintext.buffer, plaintext.byteOffset, plaintext.length);
}

/** Checks an Ed25519 signature, on another thread. */
export async function verify(publicKey: Bytes, message: Bytes, signature: Bytes): Promise<boolean> {
  const name = hex(publicKey);
  const verifier = verifiers.get(name) ?? verifierFor(publicKey);
  if (verifiers.size >= PUBLIC_KEYS_MAX) verifiers.clear();
  verifiers.set(name, verifier);
  return verifier(message, signature);
}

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
