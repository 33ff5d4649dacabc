// Everything that a device must remember besides its history, and how it is written down. Device keys are in hex.

import { hex, unhex, type Bytes } from "../bytes.js";
import { RoomError } from "../error.js";
import type { Chain, Position } from "./chain.js";
import type { KeyPackageSecrets } from "./group.js";

const FORMAT = 1;

export interface State {
  format: typeof FORMAT;
  /** The relay's origin, such as `https://relay.example`. */
  relay: string;
  /** The token of the invite with which this device came. */
  token: Bytes;
  name: string;
  seed: Bytes;
  group: Bytes;
  /** The seed of the key that signs the room's lists of files, which all members share. */
  retentionSeed: Bytes;

  /** Set until the relay is known to have admitted this device. */
  seat?: { code: string; nonce: Bytes } | undefined;
  /** Set until the Welcome has come. */
  joining?: { secret: Bytes; keyPackage: KeyPackageSecrets } | undefined;
  /** The MLS group as of the last save. */
  mls?: Bytes | undefined;
  /** The first epoch in which this device was a member. */
  firstEpoch: number;
  /** The members that may add and remove others. */
  hosts: string[];
  isRemoved: boolean;

  nextHandshake: number;
  /** The relay's number of the last envelope that was read. */
  cursor: number;
  chains: Record<string, Chain>;
  /** The epoch in which this device last warned of an unreadable envelope. */
  warnedInEpoch?: number;

  ownChain: Position;
  /** Own messages that have no place in the chain yet. `id` is that of their entry in the history. */
  drafts: { id: number; kind: number; body: Bytes }[];
  /** Own messages that are part of the chain. Until they are acknowledged, exactly these bytes are sent again. */
  sealed: { id: number; envelope: Bytes }[];

  invites: OpenInvite[];
  /** The members that this device has been asked to remove. */
  removals: string[];
  wantsNewKeys: boolean;
  /** Missing in a state of release 0.3.0, whose keys a removed device may know, until this device has replaced them. */
  hasSafeKeys?: true;
  /** This device's commit for the current epoch, until the relay's order shows whether it has won. */
  ownCommit?: OwnCommit | undefined;
  /** The epoch of an own change of the members that the relay's access set does not reflect yet. */
  accessStaleSince?: number | undefined;
  /** The Welcomes of own commits that have won, until the relay has stored them. */
  welcomes: Bytes[];
}

/** An invite that this device has issued, and whose holder has not become a member yet. */
export interface OpenInvite {
  secret: Bytes;
  expiresAt: number;
  makesHost: boolean;
  /** The first device that has proved to hold the link. No other can use the invite afterwards. */
  guest?: string;
  /** The guest's key package. It is kept, because the relay serves it only once. */
  keyPackage?: Bytes | undefined;
}

export interface OwnCommit {
  message: Bytes;
  /** The group and the hosts as they will be if the commit wins. */
  mls: Bytes;
  hosts: string[];
  welcome?: Bytes | undefined;
}

export function newState(
  basics: Pick<State, "relay" | "token" | "name" | "seed" | "group" | "retentionSeed" | "seat">,
): State {
  return {
    format: FORMAT,
    ...basics,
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
    hasSafeKeys: true,
    welcomes: [],
  };
}

export function serialize(state: State): string {
  return JSON.stringify(state, (_, value: unknown) => (value instanceof Uint8Array ? { hex: hex(value) } : value));
}

export function deserialize(text: string): State {
  const revive = (_: string, value: { hex?: string } | null) => (value?.hex === undefined ? value : unhex(value.hex));
  const state = JSON.parse(text, revive) as { format: unknown };
  if (state.format !== FORMAT) {
    throw new RoomError("store-failed", "This device was saved by a newer version of the library. Update it.");
  }
  const saved = state as State;
  return { ...saved, wantsNewKeys: saved.wantsNewKeys || !saved.hasSafeKeys };
}
