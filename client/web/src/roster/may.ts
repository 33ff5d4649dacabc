// Decides what a key may do in a room. Everything here is a pure function of one `RosterRecord`.
//
// A key is *out* if it must not be a member. That is *certain* if a commit or this device has decided it. Otherwise it
// is another host's claim. Claims are evaluated again for each record, so they lose their effect when that host is
// removed.

import type { Report, Request } from "../format/report.js";
import { forkEpoch, type RosterRecord } from "./record.js";

/**
 * - `read`: connect to the relay, and have messages encrypted for it.
 * - `write`: have its payloads accepted by a reader that has read the log up to the epoch `asOf`.
 * - `host`: change the members, know the secrets of invites, and publish access sets.
 * - `heal`: report on a side of a split, and welcome this device back. That gives no access to the relay.
 * - `join`: become a member.
 */
export type Action = "read" | "write" | "host" | "heal" | "join";

/** Whether a key has the right to an action. `asOf` matters only for `write`. */
export function may(record: RosterRecord, key: string, action: Action, asOf = record.epoch): boolean {
  const isMember = Object.hasOwn(record.members, key);
  const { out, healers } = standingOf(record);
  switch (action) {
    case "read":
      return isMember && !out.has(key);
    case "write": {
      // Only a commit ends the right to write, and a host's claim does not. A reader that has not read up to that
      // commit still accepts the member's payloads, so that its last messages are not lost.
      const removedIn = record.exits[key]?.epoch;
      return removedIn === undefined ? isMember : asOf < removedIn;
    }
    case "host":
      return isMember && !out.has(key) && record.hosts.includes(key);
    case "heal":
      return healers.has(key);
    case "join":
      return !isMember && !out.has(key);
  }
}

/** Why a key is out, if it is. A device never takes its own key to be out before a commit has removed it. */
export function whyOut(record: RosterRecord, key: string): Reason | undefined {
  return standingOf(record).out.get(key);
}

/** The members that a host must remove. Nothing is encrypted for the room while it has one of them. */
export function unwanted(record: RosterRecord): readonly string[] {
  return standingOf(record).unwanted;
}

/** Lists the keys whose reports and readmissions this device trusts: its hosts, and those that they name in a split. */
export function healers(record: RosterRecord): string[] {
  return [...standingOf(record).healers].sort();
}

/** Whether a statement has a host's authority: its signer is not out, and it or one of its earlier keys may `heal`. */
export function speaksForHost(record: RosterRecord, { signer, earlierKeys }: Pick<Report, "signer" | "earlierKeys">) {
  return !whyOut(record, signer) && [signer, ...earlierKeys].some((key) => may(record, key, "heal"));
}

/**
 * Whether a request for readmission may be granted, so that its new key replaces the earlier ones. One of those must be
 * a member's, and none may have been removed, or a removed device could come back under a new key.
 */
export function mayTakeOver(record: RosterRecord, request: Pick<Request, "successor" | "earlierKeys">): boolean {
  const { successor, earlierKeys } = request;
  const [signer = ""] = earlierKeys;
  // The key that signs must still be its device's latest: once a copy has been readmitted, the other copies stay out.
  if (!may(record, successor, "join") || whyOut(record, signer) || signer in record.successors) return false;
  if (earlierKeys.some((key) => whyOut(record, key) === "removed")) return false;
  return earlierKeys.some((key) => may(record, key, "read"));
}

/** Why a key is out: its device has been `removed`, or has `replaced` the key with a new one in a readmission. */
export type Reason = "removed" | "replaced";

/** What follows from a record: the keys that are out, those that may `heal`, and the members that are out. */
interface Standing {
  out: Map<string, Reason>;
  healers: Set<string>;
  unwanted: string[];
}

/** Caches each record's standing, because every message needs it. */
const standings = new WeakMap<RosterRecord, Standing>();

function standingOf(record: RosterRecord): Standing {
  const standing = standings.get(record) ?? computeStanding(record);
  standings.set(record, standing);
  return standing;
}

/**
 * Works out which keys are out, and which hosts are trusted. It starts from what is certain, and then adds the claims
 * of those hosts that are still trusted.
 */
function computeStanding(record: RosterRecord): Standing {
  const out = new Map<string, Reason>();
  const exclude = (key: string, reason: Reason) => {
    // This device never counts itself as out, and a removal is never weakened to a replacement.
    if (key !== record.self && out.get(key) !== "removed") out.set(key, reason);
  };
  // A removal applies to the device, and so also to the keys that have replaced a removed one.
  const excludeLaterKeys = () => {
    for (const [key, { earlierKeys }] of Object.entries(record.members)) {
      if (earlierKeys.some((earlier) => out.get(earlier) === "removed")) exclude(key, "removed");
    }
    for (const [earlier, key] of Object.entries(record.successors)) {
      if (out.get(earlier) === "removed") exclude(key, "removed");
    }
  };

  // The certain exits come first, because they decide which hosts' claims count.
  const exits = Object.entries(record.exits);
  for (const [key, { by, isReplaced }] of exits) {
    if (by === undefined) exclude(key, isReplaced ? "replaced" : "removed");
  }
  excludeLaterKeys();
  const certainlyOut = new Set(out.keys());
  const trustedHosts = new Set(record.hosts.filter((host) => host in record.members && !certainlyOut.has(host)));

  for (const [key, { by, isReplaced }] of exits) {
    if (by !== undefined && trustedHosts.has(by)) exclude(key, isReplaced ? "replaced" : "removed");
  }

  // Reports are taken in the order of their arrival, and one whose signer is out by then is skipped. So of two hosts
  // that report each other's removal, the one that has reported first is believed.
  for (const report of record.reports) {
    const isTrusted = [report.signer, ...report.earlierKeys].some((key) => trustedHosts.has(key) && !out.has(key));
    if (!isTrusted || out.has(report.signer)) continue;

    for (const key of report.replaced) exclude(key, "replaced");
    for (const key of report.removed) exclude(key, "removed");

    // The commits say who the hosts are, so a report adds to them only for epochs that this device has not been in. A
    // request adds none, since it lists whom its signer would trust, and not the hosts of a side.
    const isAheadOrForked = report.epoch > record.epoch || forkEpoch(record, report) !== undefined;
    if (isAheadOrForked && !report.request) for (const host of report.hosts) trustedHosts.add(host);
  }
  excludeLaterKeys();

  return {
    out,
    healers: new Set([...trustedHosts].filter((key) => !out.has(key))),
    unwanted: Object.keys(record.members).filter((key) => out.has(key)),
  };
}
