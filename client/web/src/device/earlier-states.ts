// The states that earlier releases have saved. Only migration.ts reads these types.

import type { Bytes } from "../bytes.js";
import type { Search } from "../log/chain.js";
import type { ChannelState } from "../log/state.js";
import type { ClosedInvite, OpenInvite } from "../membership/invites.js";
import type { Knock } from "../membership/knocks.js";
import type { OwnCommit } from "../membership/room-channel.js";
import type { KeyPackageSecrets } from "../mls/leaf.js";
import type { GroupParts } from "../mls/parts.js";
import type { Seat } from "./state.js";

export interface Channel2 extends Omit<ChannelState, "awaited" | "owesAttestation"> {
  awaited: Record<string, Search & { last: number }>;
}

export interface Subgroup2 extends Channel2 {
  name: string;
  listed: string[];
  announced: string[];
  generations: { id: string; mls: GroupParts; unpublished?: Bytes }[];
  vouched: Record<string, number>;
}

export interface Report2 {
  signer: string;
  predecessors: string[];
  epoch: number;
  epochIds: string[];
  fork: number;
  hosts: string[];
  expelled: string[];
  replaced: string[];
  request?: { keyPackage: Bytes; successor: string; name: string; predecessors: string[] };
}

export type Invite2 = Omit<OpenInvite, "knownTo"> & { sharedWith?: string[] };

/**
 * Format 2, of release 0.4.0. The room's channel and all the rest are one object. A field that is optional here is
 * missing from format 1.
 */
export interface State2 extends Channel2 {
  format: 2;
  relay: string;
  token: Bytes;
  name: string;
  seed: Bytes;
  retentionSeed: Bytes;
  formerSeeds?: Bytes[];
  seat?: Seat;
  takenSeat?: Seat;
  joining?: { secret: Bytes; keyPackage: KeyPackageSecrets };
  rejoining?: {
    reason: "copy" | "split";
    canFollow: boolean;
    seed: Bytes;
    keyPackage: KeyPackageSecrets;
    cursor: number;
  };

  mls?: GroupParts | undefined;
  hosts: string[];
  isRemoved: boolean;
  /** The keys that are out, each with the first epoch without it, and the members that must still be removed. */
  removed: Record<string, number>;
  removals: string[];
  replaced?: string[];
  successors?: Record<string, string>;
  formerNames?: Record<string, string>;
  joinedIn?: Record<string, number>;
  hostEpochs?: Record<string, number>;
  epochIds?: string[];
  reports?: Report2[];
  owesReport?: boolean;

  leftAt?: Record<number, number>;
  renewAt?: number | undefined;
  wantsNewKeys: boolean;
  promotions?: string[];
  consents?: { successor: string; predecessors: string[]; keyPackage: Bytes; makesHost: boolean }[];
  ownCommit?: OwnCommit;
  welcomes: Bytes[];
  accessStaleSince?: number;
  access?: { version: number; digest: Bytes; lists: Bytes };

  invites: Invite2[];
  closedInvites?: ClosedInvite[];
  knocks?: Knock[];
  subgroups?: Subgroup2[];
  conversationPackages?: KeyPackageSecrets[];
}

/** Format 1, of release 0.3.0. Of a channel, it has only the chains, the cursor and the outbox. */
export interface State1 extends Omit<State2, "format" | "mls" | "drafts" | "invites"> {
  format: 1;
  mls?: Bytes;
  drafts: { id: number }[];
  invites: Omit<Invite2, "token">[];
}
