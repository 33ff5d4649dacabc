// A host's side of readmission: the requests that it may grant, and those that its user has granted.

import type { Bytes } from "../bytes.js";
import { RoomError } from "../error.js";
import type { Report, Request } from "../format/report.js";
import { healers, mayTakeOver } from "../roster/may.js";
import type { Rejoin } from "./rejoin.js";
import type { RoomChannel } from "./room-channel.js";

export interface ReadmissionsState {
  /** The requests that this host has granted, until their devices are members. */
  consents: Consent[];
}

/** A granted request for readmission, with all that the commit for it needs. */
export interface Consent {
  /** The new key, and the keys that it takes over from. The first of those has signed the request. */
  successor: string;
  earlierKeys: readonly string[];
  keyPackage: Bytes;
  makesHost: boolean;
}

/**
 * A request, with the members that its device takes for removed. Granting it removes those, because the device would
 * not write while they stay.
 */
export type OpenRequest = Request & { removes: string[] };

/** Lists and grants requests for readmission. The methods that change the state run inside a change. */
export class Readmissions {
  constructor(
    private readonly state: ReadmissionsState,
    private readonly room: RoomChannel,
    private readonly rejoin: Rejoin,
  ) {}

  /** The requests that this device may grant, and has not granted yet. */
  get open(): OpenRequest[] {
    const { roster, self } = this.room.context;
    if (!roster.isHost || this.room.state.isRemoved) return [];

    const requests = roster.reports.flatMap((report) => {
      const { request } = report;
      // The device accepts a Welcome only from a host that it knows.
      if (!request || !report.hosts.some((host) => self.isOwn(host)) || this.isGranted(request.successor)) return [];
      // A device must come back under the name that it had, or it could pose as another member. `mayTakeOver` checks
      // that it is a member, and that none of its keys has been removed.
      const keepsName = request.earlierKeys.every((key) => !roster.has(key) || roster.nameOf(key) === request.name);
      return keepsName && mayTakeOver(roster.record, request) ? { ...request, removes: this.removedBy(report) } : [];
    });

    // A host that awaits its own readmission may grant no request but that one.
    const { rejoining } = this.rejoin;
    if (!rejoining) return requests;
    return this.mayReadmitItself ? requests.filter(({ successor }) => successor === rejoining.successor) : [];
  }

  get hasConsents(): boolean {
    return this.state.consents.length > 0;
  }

  isGranted(successor: string): boolean {
    return this.state.consents.some((consent) => consent.successor === successor);
  }

  /** Records the user's consent to the request for this new key, and the removals that come with it. Commits follow. */
  grant(successor: string): void {
    const { roster } = this.room.context;
    if (this.isGranted(successor)) return;
    const request = this.open.find((open) => open.successor === successor);
    if (!request) throw new RoomError("invalid", "This device is not asking to be let back in.");

    const { earlierKeys, keyPackage, removes } = request;
    // A device that was a host stays one under its new key.
    const makesHost = earlierKeys.some((key) => roster.may(key, "host"));
    this.state.consents.push({ successor, earlierKeys, keyPackage, makesHost });
    for (const member of removes) roster.remove(member);
  }

  /** Returns the next consent to carry out. Drops those whose request has been fulfilled, withdrawn or made invalid. */
  next(): Consent | undefined {
    const { record, reports } = this.room.context.roster;
    const isAskedFor = ({ successor }: Consent) => reports.some(({ request }) => request?.successor === successor);
    this.state.consents = this.state.consents.filter((consent) => isAskedFor(consent) && mayTakeOver(record, consent));
    return this.state.consents[0];
  }

  drop(consent: Consent): void {
    this.state.consents = this.state.consents.filter((other) => other !== consent);
  }

  clear(): void {
    this.state.consents = [];
  }

  /** The members that a request's report lists as removed or replaced, apart from this device and the one that asks. */
  private removedBy({ removed, replaced, request }: Report): string[] {
    const { roster, self } = this.room.context;
    // A replacement concerns one key. A removal concerns the device, whichever of its keys the report names.
    const isOut = (key: string) =>
      replaced.includes(key) ||
      [key, ...(roster.record.members[key]?.earlierKeys ?? [])].some((one) => removed.includes(one));
    return this.room.members.filter((key) => key !== self.key && !request?.earlierKeys.includes(key) && isOut(key));
  }

  /**
   * Whether this host may grant its own request. It may if it is out of step only because another copy of it has been
   * in use, since the room may have no other host. On the losing side of a split it waits for another host, unless all
   * hosts are asking too. In either case it must still be able to apply commits, or it could not make one.
   */
  private get mayReadmitItself(): boolean {
    const { rejoin } = this;
    const { record, reports } = this.room.context.roster;
    const isAsking = (host: string) => reports.some(({ signer, request }) => request && signer === host);
    return rejoin.followsCommits && (!rejoin.isOutranked || healers(record).every(isAsking));
  }
}
