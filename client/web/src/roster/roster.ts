// Keeps the record of who is in the room, and is the only writer of it. The methods that change it run inside a change.
//
// A key is *out* if it must not be a member: its device has been *removed*, or has *replaced* it in a readmission. An
// exit with `by` is only that host's claim, and one without is *certain*. A *report* is a device's signed view of the
// room, and a *request* is a report that asks for readmission. may.ts derives each key's rights from all this.

import { EPOCH_IDS_MAX, type Exits, type Report, type Standpoint } from "../format/report.js";
import { limits } from "../limits.js";
import { may, speaksForHost, unwanted, whyOut, type Action } from "./may.js";
import { forkEpoch, type Exit, type HeldReport, type Membership, type RosterRecord } from "./record.js";

/** Describes the MLS group in an epoch that this device enters. */
export interface Epoch {
  epoch: number;
  id: string;
  hosts: readonly string[];
  /** The keys of all members. */
  keys: string[];
  /** The details of those members that the roster does not have yet. */
  newcomers: Record<string, Membership>;
}

export class Roster {
  constructor(private readonly saved: { roster: RosterRecord }) {
    Object.freeze(saved.roster);
  }

  get record(): RosterRecord {
    return this.saved.roster;
  }

  get epoch(): number {
    return this.record.epoch;
  }

  /** A name for the current epoch that is the same on two devices exactly if they have the same keys in it. */
  get epochId(): string | undefined {
    return this.record.epochIds.at(-1);
  }

  /** Whether this device is a host. */
  get isHost(): boolean {
    return this.may(this.record.self, "host");
  }

  /** The members that a host must remove. */
  get unwanted(): readonly string[] {
    return unwanted(this.record);
  }

  /** The members that must be removed by this device's own decision or by a commit, and not just on a host's claim. */
  get certainlyUnwanted(): string[] {
    const { exits, members } = this.record;
    const isRemoved = (key: string) => exits[key]?.isReplaced === false && !exits[key].by;
    return this.unwanted.filter((key) => [key, ...(members[key]?.earlierKeys ?? [])].some(isRemoved));
  }

  /**
   * Lists the keys that a commit or this device has put out, for a report or a readmission. Other hosts' claims are
   * left out, because repeating one would keep it in force after that host's removal.
   */
  get certainExits(): Exits {
    const { exits, self, successors } = this.record;
    // This device's earlier keys are left out. The other side of a split may know the device only by one of those.
    const keys = Object.keys(exits).filter((key) => !exits[key]?.by && key !== self && successors[key] !== self);
    return {
      removed: keys.filter((key) => !exits[key]?.isReplaced),
      replaced: keys.filter((key) => exits[key]?.isReplaced),
    };
  }

  /** This device's view of the room, as it goes into a report. */
  get standpoint(): Standpoint {
    const { record } = this;
    const { epoch, epochIds } = record;
    // `fork` is the first epoch on which a stored report disagrees with this device, or else the next epoch.
    const forks = record.reports.flatMap((report) => forkEpoch(record, report) ?? []);
    const hosts = record.hosts.filter((host) => host in record.members);
    return { epoch, epochIds, fork: Math.min(epoch + 1, ...forks), hosts, ...this.certainExits };
  }

  /** The reports that are in force: those of trusted hosts, and the requests that have not been withdrawn. */
  get reports(): Report[] {
    const { record } = this;
    return record.reports.filter((report) => (report.request ? !report.isWithdrawn : speaksForHost(record, report)));
  }

  /** Whether a key has the right to an action. For `write`, `asOf` is the epoch up to which the log has been read. */
  may(key: string, action: Action, asOf?: number): boolean {
    return may(this.record, key, action, asOf);
  }

  /** Whether the key is in the MLS group. That includes a member that a host still has to remove. */
  has(key: string): boolean {
    return Object.hasOwn(this.record.members, key);
  }

  /**
   * Whether a member has this key, has had it earlier, or has asked to be readmitted with it. No guest may claim such a
   * key.
   */
  knows(key: string): boolean {
    const { members, reports } = this.record;
    const isEarlier = Object.values(members).some(({ earlierKeys }) => earlierKeys.includes(key));
    return this.has(key) || isEarlier || reports.some(({ request }) => request?.successor === key);
  }

  /** The name that a member had when this device first saw it. */
  nameOf(key: string): string | undefined {
    const { members, exits } = this.record;
    return members[key]?.name ?? exits[key]?.name;
  }

  /** Returns the latest known key of the device that has or had `key`. A readmission gives a device a new key. */
  currentKey(key: string): string {
    return this.record.successors[key] ?? key;
  }

  /** The members that a host has admitted, directly or through its guests. A user may want to remove them with it. */
  admittedBy(host: string): string[] {
    const found = new Set([host]);
    // The loop also visits the keys that it adds. The host itself is the first, and is cut from the result.
    for (const admitter of found) {
      for (const [key, { admittedBy }] of Object.entries(this.record.members)) {
        if (admittedBy.some((other) => this.currentKey(other) === admitter)) found.add(key);
      }
    }
    return [...found].slice(1);
  }

  /**
   * Notes that a device must never be a member again. `by` is the host that says so, unless this device has decided it.
   */
  remove(key: string, by?: string): void {
    this.update({ exits: withExit(this.record.exits, key, { isReplaced: false, ...(by && { by }) }) });
  }

  /**
   * Adopts the list of hosts from a commit that another copy of this device has made, and that this one cannot apply.
   * This device needs the list to know whom it can ask for readmission.
   */
  takeHosts(hosts: readonly string[]): void {
    this.update({ hosts });
  }

  /** Enters the first epoch of this device, as the founder or as a guest. */
  begin({ epoch, id, hosts, newcomers }: Epoch): void {
    this.update({ epoch, epochIds: [id], hosts, members: newcomers, lastAddition: epoch });
  }

  /** Enters the epoch after a commit, and records an exit for each member that the commit has removed. */
  advance(next: Epoch): void {
    const before = this.record;
    const departed = Object.keys(before.members).filter((key) => !next.keys.includes(key));
    this.replaceMembers(next, Object.keys(next.newcomers));

    for (const key of departed) {
      const { name, earlierKeys } = before.members[key] as Membership;
      const isReplaced = (whyOut(before, key) ?? this.presumedReason(key)) === "replaced";
      // `next.epoch` cannot be used here, because a commit that removes this device leaves its group in the old epoch.
      const epoch = before.exits[key]?.epoch ?? before.epoch + 1;
      let exits = { ...this.record.exits, [key]: { isReplaced, epoch, name } } as RosterRecord["exits"];

      // A removed device's earlier keys are out too, so that an old backup of its store cannot bring it back.
      for (const earlier of isReplaced ? [] : earlierKeys) exits = withExit(exits, earlier, { isReplaced });
      this.update({ exits, lastRemoval: before.epoch + 1 });
    }

    this.update({
      epochIds: [...before.epochIds, next.id].slice(-EPOCH_IDS_MAX),
      lastAddition: Object.keys(next.newcomers).length > 0 ? next.epoch : before.lastAddition,
    });
    this.prune();
  }

  /**
   * Enters the epoch in which `host` has readmitted this device under the new key `self`. `exits` are the keys that the
   * host says are out, and are recorded as its claims.
   */
  rejoin(next: Epoch, self: string, host: string, exits: Exits): void {
    const before = this.record;
    const { epoch } = next;
    this.update({ self, epochIds: [next.id], lastAddition: epoch, lastRemoval: epoch });

    // Another newcomer's earlier keys count as replaced only if none of them is still a member. A leaf can list earlier
    // keys at any time, and that must not push a member out.
    const isCredible = (key: string) =>
      key === self || !next.newcomers[key]?.earlierKeys.some((earlier) => next.keys.includes(earlier));
    this.replaceMembers(next, Object.keys(next.newcomers).filter(isCredible));

    // A member that the new group lacks may only have joined on the losing side of a split. So its key counts as
    // replaced, and its device as removed only if the host says so.
    let known = this.record.exits;
    for (const [key, { name }] of Object.entries(before.members)) {
      if (!this.has(key)) known = withExit(known, key, { isReplaced: true, by: host, epoch, name });
    }
    for (const key of exits.replaced) known = withExit(known, key, { isReplaced: true, by: host });
    for (const key of exits.removed) known = withExit(known, key, { isReplaced: false, by: host });

    // The new group may be in a lower epoch than a removal that this device has seen, and still contain that member.
    // Such exits are dated back, so that they apply at once.
    const capEpoch = ([key, exit]: [string, Exit]) =>
      [key, exit.epoch === undefined ? exit : { ...exit, epoch: Math.min(exit.epoch, epoch) }] as const;
    this.update({ exits: Object.fromEntries(Object.entries(known).map(capEpoch)) });
    this.prune();
  }

  /**
   * Stores a report in place of its signer's older one, and marks the request that it withdraws. Returns `false` if the
   * report is refused, because its signer is out or unknown, or because it repeats a withdrawn request.
   *
   * A report from an earlier epoch than the stored one may be a replay, and does not replace that. It is still genuine,
   * so its withdrawal counts and the result is `true`.
   */
  hold(report: Report): boolean {
    const { record } = this;
    const held = record.reports.find((other) => isSameSlot(other, report));
    if (!this.isWorthKeeping(report) || held?.isWithdrawn) return false;
    // If two hosts report each other as removed, may.ts believes the one that is earlier in the list, and an updated
    // report keeps its place. So a signer that is reported as out must not update its report, or it could remove its
    // accuser in return. Its requests are still stored, in places of their own.
    if (!report.request && whyOut(record, report.signer)) return false;

    const isWithdrawn = ({ signer, request }: Report) =>
      request !== undefined && signer === report.signer && request.successor === report.withdraws;
    let reports = record.reports.map((other): HeldReport => {
      if (other === held && report.epoch >= held.epoch) return report;
      return isWithdrawn(other) ? { ...other, isWithdrawn: true } : other;
    });
    if (!held) reports = [...this.withRoomFor(report, reports), report];
    this.update({ reports });
    return true;
  }

  /** Sets the members and hosts of a new epoch, and records the earlier keys of the `readmitted` ones as replaced. */
  private replaceMembers({ epoch, hosts, keys, newcomers }: Epoch, readmitted: string[]): void {
    const before = this.record;
    let { exits } = before;
    const successors = { ...before.successors };
    for (const key of readmitted) {
      const { earlierKeys } = newcomers[key] as Membership;
      // The keys from the device's previous readmissions are pointed to the new key too, so that one lookup is enough.
      const older = Object.keys(successors).filter((earlier) => earlierKeys.includes(successors[earlier] ?? ""));
      for (const earlier of [...older, ...earlierKeys]) successors[earlier] = key;
      for (const earlier of earlierKeys) exits = withExit(exits, earlier, { isReplaced: true });
    }

    // If A has admitted B, and B's key leaves the group, A counts as having admitted B's guests and B's new key. So
    // `admittedBy` still finds all members that have come in through A.
    const admittersOfDeparted = (key: string) => (keys.includes(key) ? [] : (before.members[key]?.admittedBy ?? []));
    const members: Record<string, Membership> = {};
    for (const key of keys) {
      const member = (before.members[key] ?? newcomers[key]) as Membership;
      const inherited = [...member.admittedBy, ...member.earlierKeys].flatMap(admittersOfDeparted);
      const isStillMember = (admitter: string) => keys.includes(successors[admitter] ?? admitter);
      const admittedBy = [...new Set([...member.admittedBy, ...inherited])].filter(isStillMember);
      // An unchanged member keeps its object, so that the next save need not compare it.
      members[key] = admittedBy.join() === member.admittedBy.join() ? member : { ...member, admittedBy };
    }
    this.update({ epoch, hosts, members, exits, successors });
  }

  /**
   * Infers why a key without an exit has left the group: it was replaced if a member lists it as an earlier key. A
   * readmission takes two commits, and a device that has joined between them sees only the one that removes the old
   * key.
   */
  private presumedReason(key: string): "removed" | "replaced" {
    const hasSuccessor = Object.values(this.record.members).some(({ earlierKeys }) => earlierKeys.includes(key));
    return hasSuccessor ? "replaced" : "removed";
  }

  /**
   * Whether a report may matter now or later: its signer is not out for certain, and one of the signer's keys is that
   * of a member or of a trusted host.
   */
  private isWorthKeeping({ signer, earlierKeys, request }: Report): boolean {
    const exit = this.record.exits[signer];
    if (exit && !exit.by) return false;
    const keys = [signer, ...earlierKeys, ...(request?.earlierKeys ?? [])];
    return keys.some((key) => this.has(key) || this.may(key, "heal"));
  }

  /**
   * Returns `reports` with room for one more, by dropping the oldest in the new report's quota if that is full. Each
   * member has its own quota of requests, and all non-members share one, so that nobody can push out another member's.
   */
  private withRoomFor(report: Report, reports: HeldReport[]): HeldReport[] {
    const memberOf = ({ request }: Report) => request?.earlierKeys.find((key) => this.has(key));
    const member = memberOf(report);
    // A member's plain report needs no quota, because only one is kept for each signer.
    if (member === undefined && this.has(report.signer)) return reports;

    // `peers` share the new report's quota: the same member's requests, or else all reports from non-members.
    const peers = reports.filter((other) => memberOf(other) === member && (member ?? !this.has(other.signer)));
    const isFull = peers.length >= (member === undefined ? limits.outsideReports : limits.requestsPerMember);
    return isFull ? reports.filter((other) => other !== peers[0]) : reports;
  }

  /** Forgets the oldest former members beyond the limit, and the reports that can no longer matter. */
  private prune(): void {
    const { exits, successors, reports } = this.record;
    const former = Object.keys(exits).filter((key) => !this.has(key));
    const forgotten = new Set(former.slice(0, -limits.exits));
    const isKept = ([key]: [string, unknown]) => !forgotten.has(key);

    this.update({
      exits: Object.fromEntries(Object.entries(exits).filter(isKept)),
      successors: Object.fromEntries(Object.entries(successors).filter(isKept)),
      reports: reports.filter((report) => this.isWorthKeeping(report)),
    });
  }

  private update(changes: Partial<RosterRecord>): void {
    this.saved.roster = Object.freeze({ ...this.record, ...changes });
  }
}

/**
 * Returns `exits` with an exit for `key`. If the key has one already, a certain exit wins over a host's claim, and
 * otherwise a removal wins over a replacement. The epoch and the name that were recorded first stay.
 */
function withExit(exits: RosterRecord["exits"], key: string, exit: Exit): RosterRecord["exits"] {
  const known = exits[key] ?? exit;
  const weightOf = ({ by, isReplaced }: Exit) => (by === undefined ? 2 : 0) + (isReplaced ? 0 : 1);
  const { isReplaced, by } = weightOf(exit) >= weightOf(known) ? exit : known;
  const epoch = known.epoch ?? exit.epoch;
  const name = known.name ?? exit.name;

  const membership = epoch !== undefined && { epoch, name: name ?? "" };
  return { ...exits, [key]: { isReplaced, ...(by && { by }), ...membership } };
}

/** Whether one report would replace the other. The roster keeps one for each signer, and a request for each new key. */
function isSameSlot(one: Report, other: Report): boolean {
  return one.signer === other.signer && one.request?.successor === other.request?.successor;
}
