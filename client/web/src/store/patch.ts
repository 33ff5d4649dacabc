// Finds out what has changed in a tree of plain objects, arrays and bytes, so that only that has to be saved.
//
// Bytes never change in place, and nor does anything inside a frozen object. Both are therefore compared by identity,
// which keeps the comparison short.

import { base64url, fromBase64url, hex, unhex } from "../bytes.js";

/** Sets the value at a path, or deletes it if there is none. */
export type Patch = [path: string[], value?: unknown];

type Branch = Record<string, unknown>;

/**
 * Keys, hashes and signatures are saved in hex, as they appear everywhere else. Longer bytes take a third less in
 * base64.
 */
const HEX_BYTES_MAX = 64;

/** Like `JSON.stringify`, but bytes become `{ hex }` or `{ base64url }`. */
export function toJson(value: unknown): string {
  return JSON.stringify(value, (_, inner: unknown) => {
    if (!(inner instanceof Uint8Array)) return inner;
    return inner.length <= HEX_BYTES_MAX ? { hex: hex(inner) } : { base64url: base64url(inner) };
  });
}

/** Parses the result of `toJson`, and restores the bytes in it. */
export function fromJson(text: string): unknown {
  // A reviver makes parsing several times slower, and most records have no bytes.
  if (!text.includes('{"hex":') && !text.includes('{"base64url":')) return JSON.parse(text);

  return JSON.parse(text, (_, value: { hex?: string; base64url?: string } | null) => {
    if (value?.hex !== undefined) return unhex(value.hex);
    return value?.base64url === undefined ? value : fromBase64url(value.base64url);
  });
}

/** Makes a deep copy of a tree. Bytes and frozen branches are shared, because they never change. */
export function copyOf(tree: unknown): unknown {
  if (!isBranch(tree) || Object.isFrozen(tree)) return tree;
  if (Array.isArray(tree)) return tree.map(copyOf);
  return Object.fromEntries(Object.entries(tree).map(([key, value]) => [key, copyOf(value)]));
}

/** Returns the patches that turn an earlier `copy` into `tree`, and the copy for the next comparison. */
export function compare(copy: unknown, tree: unknown): { patches: Patch[]; copy: unknown } {
  const patches: Patch[] = [];
  return { patches, copy: compareAt([], copy, tree, patches) };
}

/** Changes a tree in place: sets the value at the patch's path, or deletes it if the patch has none. */
export function applyPatch(tree: unknown, [path, value]: Patch): void {
  const parent = path.slice(0, -1).reduce((branch, key) => branch[key] as Branch, tree as Branch);
  const key = path.at(-1) ?? "";
  if (value === undefined) Reflect.deleteProperty(parent, key);
  else parent[key] = value;
}

/**
 * Adds the differences between `copy` and `tree`, which are both at `path`, to `patches`. Returns the updated copy. An
 * array that has shrunk is replaced whole.
 */
function compareAt(path: string[], copy: unknown, tree: unknown, patches: Patch[]): unknown {
  const hasShrunk = Array.isArray(copy) && Array.isArray(tree) && tree.length < copy.length;
  if (!isBranch(copy) || !isBranch(tree) || Array.isArray(copy) !== Array.isArray(tree) || hasShrunk) {
    patches.push(tree === undefined ? [[...path]] : [[...path], tree]);
    return copyOf(tree);
  }

  // The copy may share frozen branches with an earlier tree, so it is not changed in place.
  const firstPatch = patches.length;
  let changed: Branch | undefined;
  const change = () => (changed ??= (Array.isArray(copy) ? [...copy] : { ...copy }) as Branch);
  for (const key in tree) {
    if (copy[key] === tree[key]) continue;
    path.push(key);
    const child = compareAt(path, copy[key], tree[key], patches);
    path.pop();
    if (child !== copy[key]) change()[key] = child;
  }

  for (const key in copy) {
    if (key in tree) continue;
    patches.push([[...path, key]]);
    Reflect.deleteProperty(change(), key);
  }

  if (patches.length - firstPatch > 1 && isShorterAsOne(tree, patches.slice(firstPatch), path.length)) {
    patches.splice(firstPatch, Infinity, [[...path], tree]);
  }
  // A frozen branch cannot change, so it serves as its own copy.
  return Object.isFrozen(tree) ? tree : (changed ?? copy);
}

/**
 * Whether a branch at this depth is better saved whole than as these patches, each of which repeats its path. That is
 * so if they replace at least half of its fields, and the other fields hold next to nothing. The root is never saved
 * whole, because a patch cannot replace it.
 */
function isShorterAsOne(branch: Branch, patches: Patch[], depth: number): boolean {
  const keys = Object.keys(branch);
  if (depth === 0 || 2 * patches.length < keys.length) return false;

  const replaced = new Set(patches.filter(([path]) => path.length === depth + 1).map(([path]) => path[depth]));
  return keys.every((key) => replaced.has(key) || isSmall(branch[key]));
}

/** Whether a value is taken to be cheap to save again: a primitive, or an empty object or array. */
function isSmall(value: unknown): boolean {
  return isBranch(value) ? Object.keys(value).length === 0 : !(value instanceof Uint8Array);
}

function isBranch(value: unknown): value is Branch {
  return typeof value === "object" && value !== null && !(value instanceof Uint8Array);
}
