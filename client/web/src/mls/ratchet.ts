// The keys of one sender's application messages in one epoch (RFC 9420, section 9.1). Looking a key up and using it up
// are two steps here, where ts-mls has one, so that many messages can be decrypted at once.

import type { SecretTree } from "ts-mls";
import type { GenerationSecret } from "ts-mls/secretTree.js";
import { concat, utf8, type Bytes } from "../bytes.js";
import { malformed } from "../error.js";
import { expandSecret } from "../primitives.js";

/**
 * A message may skip this many of its author's earlier ones in the same epoch. All their keys are kept, so that each
 * can still be read if it arrives later.
 */
const SKIPPED_MESSAGES_MAX = 10_000;

const SECRET_BYTES = 32;
const KEY_BYTES = 16;
const NONCE_BYTES = 12;

const Label = { SECRET: utf8("MLS 1.0 secret"), KEY: utf8("MLS 1.0 key"), NONCE: utf8("MLS 1.0 nonce") };

/**
 * Caches the secret that follows each one, so that the messages of a page do not each derive all those before theirs.
 */
const successors = new WeakMap<Bytes, Bytes>();

/** Whether the key at this position of the ratchet, which MLS calls a generation, has not been used yet. */
export function hasKey(ratchet: GenerationSecret, generation: number): boolean {
  return generation >= ratchet.generation || generation in ratchet.unusedGenerations;
}

/** Derives the key and the nonce of an unused generation, without advancing the ratchet. */
export function keyOf(ratchet: GenerationSecret, generation: number): { key: Bytes; nonce: Bytes } {
  // For a message that the ratchet has skipped, the finished key and nonce are stored, and not a secret.
  const skipped = ratchet.unusedGenerations[generation];
  if (skipped) return { key: skipped.slice(0, KEY_BYTES), nonce: skipped.slice(KEY_BYTES) };

  if (generation - ratchet.generation > SKIPPED_MESSAGES_MAX) throw malformed("a message that skips too many others");
  let { secret } = ratchet;
  for (let passed = ratchet.generation; passed < generation; passed++) secret = successorOf(secret, passed);
  return keyAndNonce(secret, generation);
}

/**
 * Derives the key and nonce to keep for a skipped message. Its secret is not kept, because that would also give the
 * keys of all later messages (section 9.2).
 */
export function skippedKey(secret: Bytes, generation: number): Bytes {
  const { key, nonce } = keyAndNonce(secret, generation);
  return concat(key, nonce);
}

/** Returns the tree without the key of an application message, or `undefined` if that key has been used before. */
export function useKey(tree: SecretTree, sender: number, generation: number): SecretTree | undefined {
  const ratchets = tree[2 * sender];
  if (!ratchets || !hasKey(ratchets.application, generation)) return undefined;
  return tree.with(2 * sender, { ...ratchets, application: withoutKey(ratchets.application, generation) });
}

/** Returns the ratchet without one generation's key. If it has to advance for that, it keeps the keys that it skips. */
function withoutKey(ratchet: GenerationSecret, generation: number): GenerationSecret {
  if (generation < ratchet.generation) {
    const unusedGenerations = { ...ratchet.unusedGenerations };
    Reflect.deleteProperty(unusedGenerations, generation);
    return { ...ratchet, unusedGenerations };
  }

  let { secret, unusedGenerations } = ratchet;
  if (generation > ratchet.generation) {
    const unused = Object.entries(unusedGenerations);
    for (let passed = ratchet.generation; passed < generation; passed++) {
      unused.push([String(passed), skippedKey(secret, passed)]);
      secret = successorOf(secret, passed);
    }
    unusedGenerations = Object.fromEntries(unused.slice(-SKIPPED_MESSAGES_MAX));
  }

  return { secret: successorOf(secret, generation), generation: generation + 1, unusedGenerations };
}

/** The key and the nonce that follow from a secret. `context` is a generation, or the start of a ciphertext. */
export function keyAndNonce(secret: Bytes, context: Bytes | number): { key: Bytes; nonce: Bytes } {
  return {
    key: expandWithLabel(secret, Label.KEY, context, KEY_BYTES),
    nonce: expandWithLabel(secret, Label.NONCE, context, NONCE_BYTES),
  };
}

/** Derives the ratchet's next secret from that of `generation`. */
function successorOf(secret: Bytes, generation: number): Bytes {
  const known = successors.get(secret);
  if (known) return known;

  const next = expandWithLabel(secret, Label.SECRET, generation, SECRET_BYTES);
  successors.set(secret, next);
  return next;
}

/** `ExpandWithLabel` of section 8, for a label and a context of less than 64 bytes each. */
function expandWithLabel(secret: Bytes, label: Bytes, context: Bytes | number, length: number): Bytes {
  const bytes = typeof context === "number" ? [context >>> 24, context >>> 16, context >>> 8, context] : context;
  // `info` is the output's length in two bytes, and then the label and the context, each after its length in one.
  const info = new Uint8Array(4 + label.length + bytes.length);
  info[1] = length;
  info[2] = label.length;
  info.set(label, 3);
  info[3 + label.length] = bytes.length;
  info.set(bytes, 4 + label.length);
  return expandSecret(secret, info, length);
}
