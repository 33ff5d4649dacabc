// The two statements with which a room recovers from a split or a copied device (docs/protocol/rooms.md). A *report* is
// a device's view of the room. A *readmission* is a host's Welcome for a device that it lets back in.

import { hex, unhex, type Bytes } from "../bytes.js";
import type { Identity } from "../crypto.js";
import { decodePredecessors, encodePredecessors, ownerOf, type Predecessor } from "../mls/leaf.js";
import { asArray, asBytes, asUint, type Value } from "../relay/cbor.js";
import { Handshake } from "./handshake.js";
import { keysIn } from "./notes.js";
import { openStatement, sealStatement, type Venue } from "./statement.js";
import { provenEarlierKeys } from "./succession.js";

/** How many epoch ids a report lists. Two sides of a split must have one epoch in both their lists to notice it. */
export const EPOCH_IDS_MAX = 256;

/** The most keys in a list of exits, or of a report's hosts. A longer list is cut to its last ones. */
const KEYS_MAX = 1000;

/** The largest key package that a request may have. An honest device's has about a kilobyte. */
const KEY_PACKAGE_BYTES_MAX = 16 * 1024;

/** The keys that are out of a room. */
export interface Exits {
  /** The keys of removed devices. Such a device's earlier and later keys are out too. */
  removed: readonly string[];
  /** The keys that readmitted devices have replaced with new ones. */
  replaced: readonly string[];
}

/** A device's view of the room: its epochs, its hosts, and the keys that are out. */
export interface Standpoint extends Exits {
  /** The signer's epoch, and the ids of that one and those before it, oldest first. */
  epoch: number;
  epochIds: readonly string[];
  /** The first epoch in which another report has conflicted with the signer's view, or else the one after its own. */
  fork: number;
  /** The hosts on the signer's side. A request lists all keys from which the signer would accept a Welcome. */
  hosts: readonly string[];
}

/** A received report, whose signatures have been checked. */
export interface Report extends Standpoint {
  signer: string;
  /** The signer's earlier keys, each of which has signed its present one. */
  earlierKeys: readonly string[];
  /** Set if the signer is out of step, and asks for readmission. */
  request?: Request;
  /** The new key of a request that the signer takes back. */
  withdraws?: string;
}

/** A device's request to be readmitted under a new key. */
export interface Request {
  keyPackage: Bytes;
  /** The key and the name in the package. */
  successor: string;
  name: string;
  /** The device's keys so far, each of which has signed the new one. The first is the report's signer. */
  earlierKeys: readonly string[];
}

/** A report that this device is about to sign. */
export interface Draft extends Standpoint {
  predecessors: Predecessor[];
  /** With a key package, the report is a request. */
  keyPackage?: Bytes;
  withdraws?: string;
}

/** A host's answer to a request: the MLS Welcome for the new key, with the room's hosts and exits. */
export interface Readmission extends Exits {
  welcome: Bytes;
  hosts: readonly string[];
}

/** Fills a field that is always empty. Release 0.4.0 would admit the devices in it on the signer's claim alone. */
const NO_DEVICES: Value[] = [];

/** Encodes, signs and encrypts a report for the handshake log. */
export function writeReport(venue: Venue, signer: Identity, draft: Draft): Promise<Bytes> {
  return sealStatement(venue, signer, Handshake.REPORT, [
    encodePredecessors(draft.predecessors),
    draft.epoch,
    draft.epochIds.map(unhex),
    draft.fork,
    NO_DEVICES,
    draft.hosts.map(unhex),
    ...writeExits(draft),
    draft.keyPackage ?? null,
    draft.withdraws === undefined ? null : unhex(draft.withdraws),
  ]);
}

/** Decrypts a report, and throws unless its signature is valid. The roster decides whether to trust its signer. */
export async function readReport(venue: Venue, message: Bytes): Promise<Report> {
  const { signer, fields } = await openStatement(venue, Handshake.REPORT, message);
  const [predecessors, epoch, epochIds, fork, , hosts, removed, replaced, keyPackage, withdraws = null] = fields;
  const report = {
    signer,
    earlierKeys: await provenEarlierKeys(venue.group, signer, decodePredecessors(asArray(predecessors))),
    epoch: asUint(epoch),
    epochIds: asArray(epochIds)
      .slice(-EPOCH_IDS_MAX)
      .map((id) => hex(asBytes(id, 8))),
    fork: asUint(fork),
    hosts: keysIn(hosts).slice(-KEYS_MAX),
    ...readExits(removed, replaced),
  };

  // A report with a key package asks for readmission. One without may take an earlier request back.
  if (keyPackage !== null) return { ...report, request: await readRequest(venue, signer, asBytes(keyPackage)) };
  return withdraws === null ? report : { ...report, withdraws: hex(asBytes(withdraws, 32)) };
}

/** Encodes, signs and encrypts a host's readmission for the handshake log. */
export function writeReadmission(venue: Venue, signer: Identity, readmission: Readmission): Promise<Bytes> {
  const fields = [readmission.welcome, readmission.hosts.map(unhex), ...writeExits(readmission), NO_DEVICES];
  return sealStatement(venue, signer, Handshake.READMISSION, fields);
}

/**
 * Decrypts a readmission, and throws unless its signature is valid. The caller must check that a host has signed it.
 */
export async function readReadmission(venue: Venue, message: Bytes): Promise<Readmission & { signer: string }> {
  const { signer, fields } = await openStatement(venue, Handshake.READMISSION, message);
  const [welcome, hosts, removed, replaced] = fields;
  const listed = asArray(hosts).map((key) => hex(asBytes(key, 32)));
  return { signer, welcome: asBytes(welcome), hosts: listed, ...readExits(removed, replaced) };
}

/** Reads a request from its key package. Throws unless the report's signer has also signed the new key. */
async function readRequest({ group }: Venue, signer: string, keyPackage: Bytes): Promise<Request> {
  if (keyPackage.length > KEY_PACKAGE_BYTES_MAX) throw new Error("the request's key package is too large");
  const { device, name, profile } = ownerOf(keyPackage);
  const earlierKeys = await provenEarlierKeys(group, device, profile?.predecessors);
  if (earlierKeys[0] !== signer) throw new Error("the request's signer has not signed over to its new key");
  return { keyPackage, successor: device, name, earlierKeys };
}

function writeExits({ removed, replaced }: Exits): Bytes[][] {
  return [removed, replaced].map((keys) => keys.slice(-KEYS_MAX).map(unhex));
}

function readExits(removed: Value | undefined, replaced: Value | undefined): Exits {
  return { removed: keysIn(removed).slice(-KEYS_MAX), replaced: keysIn(replaced).slice(-KEYS_MAX) };
}
