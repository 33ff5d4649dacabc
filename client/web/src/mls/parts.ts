// An MLS state in the parts in which it is saved. A message changes only its sender's ratchet, and every other part
// then stays the same object, so it is neither encoded nor saved again.

import * as mls from "ts-mls";
import { encode as encodeTls } from "ts-mls/codec/tlsEncoder.js";
import { decodeEpochReceiverData, epochReceiverDataEncoder } from "ts-mls/epochReceiverData.js";
import { EMPTY, type Bytes } from "../bytes.js";
import type { EpochKeys } from "./message.js";

export type Ratchets = mls.SecretTree[number];

export interface EpochParts {
  /** All that stays the same throughout the epoch, in the encoding of ts-mls. */
  fixed: Bytes;
  /** The ratchets of the members, by their positions in the tree. */
  ratchets: Record<number, Ratchets>;
}

export interface GroupParts {
  current: EpochParts;
  past: Record<number, EpochParts>;
}

/** A placeholder for the ratchets of parent nodes and blank leaves, which ts-mls has but never uses. */
const NO_RATCHET = { secret: EMPTY, generation: 0, unusedGenerations: {} };
const NO_RATCHETS: Ratchets = { handshake: NO_RATCHET, application: NO_RATCHET };

/**
 * These cache each epoch's encoded parts, with its tree object as the key. The current epoch has a cache of its own,
 * because its fixed part has more secrets than a past one's.
 */
const currentFixed = new WeakMap<mls.RatchetTree, Bytes>();
const pastFixed = new WeakMap<mls.RatchetTree, Bytes>();
const ratchetsByTree = new WeakMap<mls.SecretTree, EpochParts["ratchets"]>();
const pastParts = new WeakMap<EpochKeys, EpochParts>();

/** Splits a state into parts for saving. A part that has not changed is the same object as the last time. */
export function toParts(state: mls.GroupState): GroupParts {
  const past: GroupParts["past"] = {};
  for (const [epoch, keys] of state.historicalReceiverData) {
    const encode = () => encodeTls(epochReceiverDataEncoder)({ ...keys, secretTree: [] });
    const split = () => ({ fixed: cached(pastFixed, keys.ratchetTree, encode), ratchets: ratchetsOf(keys) });
    past[Number(epoch)] = cached(pastParts, keys, split);
  }

  const encode = () => mls.encodeGroupState({ ...state, secretTree: [], historicalReceiverData: new Map() });
  const current = { fixed: cached(currentFixed, state.ratchetTree, encode), ratchets: ratchetsOf(state) };
  return Object.freeze({ current, past });
}

/** Rebuilds a state from its saved parts. */
export function fromParts({ current, past }: GroupParts): mls.GroupState {
  const historicalReceiverData = new Map<bigint, EpochKeys>();
  for (const [epoch, parts] of Object.entries(past)) historicalReceiverData.set(BigInt(epoch), pastEpochOf(parts));
  return { ...assemble(current, mls.decodeGroupState, currentFixed), historicalReceiverData };
}

/**
 * Returns a past epoch's keys, which are decoded on first use. Most are never used, and would slow the opening down.
 */
function pastEpochOf(parts: EpochParts): EpochKeys {
  let decoded: EpochKeys | undefined;
  const decode = () => (decoded ??= assemble(parts, decodeEpochReceiverData, pastFixed));
  const keys: EpochKeys = {
    get groupContext() {
      return decode().groupContext;
    },
    get ratchetTree() {
      return decode().ratchetTree;
    },
    get secretTree() {
      return decode().secretTree;
    },
    get senderDataSecret() {
      return decode().senderDataSecret;
    },
    get resumptionPsk() {
      return decode().resumptionPsk;
    },
  };
  // This lets `toParts` save the epoch again without decoding it.
  pastParts.set(keys, parts);
  return keys;
}

/** Decodes an epoch's fixed part and adds its ratchets. The bytes are cached in `encodings` for the next save. */
function assemble<T extends Pick<EpochKeys, "ratchetTree" | "secretTree">>(
  { fixed, ratchets }: EpochParts,
  decode: (bytes: Bytes, offset: number) => [T, number] | undefined,
  encodings: WeakMap<mls.RatchetTree, Bytes>,
): T {
  const [decoded] = decode(fixed, 0) ?? [];
  if (!decoded) throw new Error("the saved MLS group is damaged");
  encodings.set(decoded.ratchetTree, fixed);
  return { ...decoded, secretTree: Array.from(decoded.ratchetTree, (_, at) => ratchets[at] ?? NO_RATCHETS) };
}

/** Picks the members' ratchets out of the secret tree. Leaves are at the even positions. */
function ratchetsOf({ ratchetTree, secretTree }: Pick<EpochKeys, "ratchetTree" | "secretTree">) {
  return cached(ratchetsByTree, secretTree, () => {
    const ratchets: EpochParts["ratchets"] = {};
    for (let at = 0; at < secretTree.length; at += 2) {
      if (ratchetTree[at]) ratchets[at] = Object.freeze(secretTree[at] ?? NO_RATCHETS);
    }
    return Object.freeze(ratchets);
  });
}

function cached<Key extends object, Value>(known: WeakMap<Key, Value>, key: Key, make: () => Value): Value {
  const value = known.get(key) ?? make();
  known.set(key, value);
  return value;
}
