// Everything that a device must remember besides its journal, and how it is written down. Device keys are in hex.

import { hex, unhex, type Bytes } from "../bytes.js";
import { random } from "../crypto.js";
import { RoomError } from "../error.js";
import type { KeyPackageSecrets } from "../mls/leaf.js";
import type { Tail, Chain, Head, Position } from "./chain.js";

/** A field that release 0.3.0 did not save is optional, or gets its value from `laterFields`. */
const FORMAT = 1;

export interface State {
  format: typeof FORMAT;
  /** The relay's origin, such as `https://relay.example`. */
  relay: string;
  /** The token of the invite with which this device came. */
  token: Bytes;
  name: string;
  seed: Bytes;
  /** The seeds that this device had before it was readmitted, newest first. A restored relay may know only those. */
  formerSeeds: Bytes[];
  group: Bytes;
  /** The seed of the key that signs the room's lists of files, which all members share. */
  retentionSeed: Bytes;

  /** Set until the relay is known to have admitted this device. */
  seat?: Seat | undefined;
  /** The seat once it is taken. Until the invite expires, asking for it again shows whether the relay remembers it. */
  takenSeat?: Seat | undefined;
  /** Set until the Welcome has come. */
  joining?: { secret: Bytes; keyPackage: KeyPackageSecrets } | undefined;
  /** Set while this device cannot go on, and asks to be let back in. */
  rejoining?: Rejoining | undefined;

  /** The MLS group as of the last save. */
  mls?: Bytes | undefined;
  /** The first epoch in which this device was a member. */
  firstEpoch: number;
  /** The members that may add and remove others. */
  hosts: string[];
  isRemoved: boolean;
  /** The keys that must never be members again, each with the first epoch whose readers reject what it writes. */
  removed: Record<string, number>;
  /** Those keys in `removed` and `removals` that have only been replaced, and whose devices go on with new ones. */
  replaced: string[];
  /** The epoch in which each member was added, as far as this device has seen that. */
  joinedIn: Record<string, number>;
  /** The latest epoch in which each host has been seen to have this device's keys. */
  hostEpochs: Record<string, number>;
  /** Short hashes of the latest epochs' authenticators. The last is that of the current epoch. */
  epochIds: string[];
  /** When this device finished reading each of the past epochs whose keys it has. */
  leftAt: Record<number, number>;
  /** When this device next replaces its keys. While it is missing, the keys may be unsafe and nothing is written. */
  renewAt?: number | undefined;

  /** How many handshake messages the relay had. Only release 0.3.0 reads this. */
  nextHandshake: number;
  /** The relay's number of the last envelope that was read. */
  cursor: number;
  /** The epoch that the reading of envelopes has reached. During a catch-up, the group can be ahead of it. */
  readEpoch: number;
  chains: Record<string, Chain>;
  /** By author, the payloads after the end of its chain that are known to exist. */
  awaited: Record<string, Tail>;
  /** The epoch in which this device last warned of an unreadable envelope. */
  warnedInEpoch?: number;
  /** Release 0.3.0 kept no ledger. This is the last epoch that it read, and the next own counter that it would use. */
  unrecorded?: { epoch: number; ctr: number } | undefined;

  ownChain: Position;
  /** Own messages that have no place in the chain yet. `id` is that of their entry in the history. */
  drafts: (Body & { id: number })[];
  /** Own payloads that are no messages, and have no place in the chain yet. */
  notes: Body[];
  /** Set if the next payload must be a reset of the chain, which names this link as the last. */
  reset?: Head | undefined;
  /** Own payloads that are part of the chain. Until they are acknowledged or withdrawn, these bytes are sent again. */
  sealed: Sealed[];

  invites: OpenInvite[];
  /** The invites that have been used or cancelled, until they expire. A restored relay takes them for open. */
  closedInvites: ClosedInvite[];
  /** The members that must be removed. Nothing is encrypted for the room while it has one of them. */
  removals: string[];
  /** The requests for readmission that this host has granted, until their devices are members. */
  consents: Consent[];
  /** The devices that have joined on the other side of a split, and that may ask to be let in here. */
  strays: Record<string, { isHost: boolean; expiresAt: number }>;
  /** Set if this host has seen a sign of a split, and has not published a report since. */
  owesReport: boolean;
  wantsNewKeys: boolean;
  /** This device's commit for the current epoch, until the relay's order shows whether it has won. */
  ownCommit?: OwnCommit | undefined;
  /** The epoch of an own change of the members that the relay's access set does not reflect yet. */
  accessStaleSince?: number | undefined;
  /** The last access set that this device has published, and a hash of whom it lists. */
  access?: { version: number; digest: Bytes; lists: Bytes } | undefined;
  /** The Welcomes of own commits that have won, until the relay has stored them. */
  welcomes: Bytes[];
}

export interface Seat {
  code: string;
  nonce: Bytes;
  /** When the invite expires, by the relay's clock. */
  expiresAt?: number;
}

export interface Body {
  kind: number;
  body: Bytes;
}

/** The `id` of a sealed payload that has no entry in the history. */
export const NO_ENTRY = -1;

export interface Sealed {
  id: number;
  envelope: Bytes;
  /** The envelope's place in the chain, and when it was sealed. */
  position?: Position;
  at?: number;
  /** What the envelope holds if that is no message, and must be sealed again should the envelope be withdrawn. */
  note?: Body;
  reset?: Head;
}

export interface Rejoining {
  /** `copy`: another copy of this device has gone on. `split`: the room has gone on with other keys. */
  reason: "copy" | "split";
  /** Cleared once the group has a commit that only the other copy can apply. */
  canFollow: boolean;
  /** The seed of the key that this device will have, and a key package for it. */
  seed: Bytes;
  keyPackage: KeyPackageSecrets;
  /** The report that asks for readmission, and the hosts that it names. */
  request?: { message: Bytes; hosts: string[] };
  /** The cursor when this device got out of step. It reads on from there when it is back. */
  cursor: number;
}

export interface Consent {
  /** The new key, and the keys that it takes over from. The first of those has signed the request. */
  successor: string;
  predecessors: string[];
  keyPackage: Bytes;
  makesHost: boolean;
}

/** An invite that this or another host has issued, and whose holder has not become a member yet. */
export interface OpenInvite {
  token: Bytes;
  secret: Bytes;
  expiresAt: number;
  makesHost: boolean;
  /** The host that has issued the invite, unless that is this device. */
  issuer?: string;
  /** For an own invite, its record for the relay, and the hosts that have been told its secret. */
  record?: Bytes;
  sharedWith?: string[];
  /** The first device that has proved to hold the link. No other can use the invite afterwards. */
  guest?: string;
  /** The guest's key package. It is kept, because the relay serves it only once. */
  keyPackage?: Bytes | undefined;
}

export interface ClosedInvite {
  token: Bytes;
  expiresAt: number;
  /** The device that has become a member with it. An invite without one has been cancelled. */
  guest?: string;
  /** Set until the relay has ended the admission that the invite has given. */
  mustRevoke: boolean;
}

export interface OwnCommit {
  message: Bytes;
  /** The group and the hosts as they will be if the commit wins. */
  mls: Bytes;
  hosts: string[];
  welcome?: Bytes | undefined;
}

function laterFields() {
  return {
    formerSeeds: [],
    removed: {},
    replaced: [],
    joinedIn: {},
    hostEpochs: {},
    epochIds: [],
    leftAt: {},
    readEpoch: 0,
    awaited: {},
    notes: [],
    closedInvites: [],
    consents: [],
    strays: {},
    owesReport: false,
  } satisfies Partial<State>;
}

export function newState(
  basics: Pick<State, "relay" | "token" | "name" | "seed" | "group" | "retentionSeed" | "seat">,
): State {
  return {
    format: FORMAT,
    ...basics,
    ...laterFields(),
    firstEpoch: 0,
    hosts: [],
    isRemoved: false,
    nextHandshake: 0,
    cursor: 0,
    chains: {},
    ownChain: { ctr: 0, previous: new Uint8Array(32) },
    drafts: [],
    sealed: [],
    invites: [],
    removals: [],
    wantsNewKeys: false,
    welcomes: [],
  };
}

export function serialize(state: State): string {
  return JSON.stringify(state, (_, value: unknown) => (value instanceof Uint8Array ? { hex: hex(value) } : value));
}

export function deserialize(text: string): State {
  const revive = (_: string, value: { hex?: string } | null) => (value?.hex === undefined ? value : unhex(value.hex));
  const saved = JSON.parse(text, revive) as { format: unknown };
  if (saved.format !== FORMAT) {
    throw new RoomError("store-failed", "This device was saved by a newer version of the library. Update it.");
  }

  // Release 0.3.0 did not save an invite's token. A random one still names the invite among the hosts.
  const state: State = { ...laterFields(), ...(saved as State) };
  state.invites = state.invites.map((invite: Omit<OpenInvite, "token">) => ({ token: random(16), ...invite }));
  return state;
}
