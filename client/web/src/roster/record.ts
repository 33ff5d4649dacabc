// The one record from which `may` decides what a key may do. It is frozen, and only `Roster` replaces it. Keys are in
// hex.

import type { Report } from "../format/report.js";

export interface RosterRecord {
  /** This device's key. */
  readonly self: string;
  readonly epoch: number;
  /** Short hashes of the latest epochs' authenticators. The last is that of the current epoch. */
  readonly epochIds: readonly string[];
  /** The members by their keys, one for each leaf of the MLS group. */
  readonly members: Readonly<Record<string, Membership>>;
  /** The hosts as the last commit has listed them. The list may also name keys that are not members. */
  readonly hosts: readonly string[];
  /** The keys that have been removed or replaced, or are about to be. */
  readonly exits: Readonly<Record<string, Exit>>;
  /** For each key whose device has been seen to be readmitted, the latest key of that device. */
  readonly successors: Readonly<Record<string, string>>;
  /** The latest epoch that began with the addition of a member, and the latest that began with a removal. */
  readonly lastAddition: number;
  readonly lastRemoval: number;
  /** Each signer's latest report, and the requests for readmission, in the order of their first arrival. */
  readonly reports: readonly HeldReport[];
}

/**
 * What the roster knows of a member. The name and the earlier keys are taken from its leaf only when this device first
 * sees that, because the member can rewrite its leaf later.
 */
export interface Membership {
  readonly name: string;
  /** The device's keys from before its readmissions, newest first. Each has signed the present key. */
  readonly earlierKeys: readonly string[];
  /** The hosts that have invited the member, or let it in. */
  readonly admittedBy: readonly string[];
}

/** An *exit* records that a key has been removed or replaced. If the key is still a member, any host removes it. */
export interface Exit {
  /** Whether the device goes on with a later key. Otherwise all its keys are out. */
  readonly isReplaced: boolean;
  /** The host that claims this exit. If there is none, a commit or this device has decided it, and it is certain. */
  readonly by?: string;
  /** The first epoch without the key, and the name that it had, if it has been a member. */
  readonly epoch?: number;
  readonly name?: string;
}

/** A report as the roster stores it. */
export interface HeldReport extends Report {
  /** Set if the signer has withdrawn this request. The request is kept, so that nobody can replay it. */
  readonly isWithdrawn?: true;
}

export function emptyRoster(self: string): RosterRecord {
  const lists = { epochIds: [], members: {}, hosts: [], exits: {}, successors: {}, reports: [] };
  return { self, epoch: 0, lastAddition: 0, lastRemoval: 0, ...lists };
}

/** Looks up an epoch's id in a record or a report. Returns `undefined` if its list does not cover that epoch. */
export function idOfEpoch(side: Pick<Report, "epoch" | "epochIds">, epoch: number): string | undefined {
  return side.epochIds[side.epochIds.length - 1 - (side.epoch - epoch)];
}

/**
 * Finds where the report's signer and this device have split: the first epoch for which they have different ids.
 * Returns `undefined` if they agree on all epochs that both list.
 */
export function forkEpoch(record: RosterRecord, report: Report): number | undefined {
  const first = report.epoch - report.epochIds.length + 1;
  const at = report.epochIds.findIndex((id, index) => (idOfEpoch(record, first + index) ?? id) !== id);
  return at < 0 ? undefined : first + at;
}
