// Recognises that a room has split, and decides which side goes on.
//
// A room splits if somebody commits on a restored relay before the lost commits are back. Neither side can read the
// other, so the hosts publish signed reports, and the side that has come further goes on. No side's removals are
// undone.

import type { Report } from "../format/report.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { forkEpoch, idOfEpoch } from "../roster/record.js";
import type { Access } from "./access.js";
import type { Rejoin } from "./rejoin.js";
import type { RoomChannel } from "./room-channel.js";

export interface SplitsState {
  /** For each host, the latest epoch of this device's side in which it has been seen to be active. */
  hostEpochs: Record<string, number>;
  /** Set while this host has to publish a report. */
  owesReport: boolean;
  /** Set if this device has refused a commit for the current epoch, which others may have followed. */
  hasRefused?: boolean;
}

/** How far a side has come. The id only breaks a tie. */
interface Rank {
  epoch: number;
  id: string;
}

/** Compares the sides of a split. The methods that change the state run inside a change, except for `report`. */
export class Splits {
  constructor(
    private readonly state: SplitsState,
    private readonly room: RoomChannel,
    private readonly rejoin: Rejoin,
    private readonly access: Access,
  ) {}

  get owesReport(): boolean {
    return this.state.owesReport;
  }

  /** Notes a sign of a possible split. A host then publishes a report, from which devices on another side find out. */
  noteSign(): void {
    this.state.owesReport ||= this.room.context.roster.isHost;
  }

  /**
   * Notes that this device has refused a commit, which others may have accepted. The report waits for the next epoch,
   * because only then would the two sides differ.
   */
  noteRefusal(): void {
    this.state.hasRefused = true;
  }

  /** Records that a member was active on this side in `epoch`, if it is a host. `ownRank` is based on that. */
  noteActivity(member: string, epoch: number): void {
    const { hostEpochs } = this.state;
    if (this.room.context.roster.may(member, "host")) hostEpochs[member] = Math.max(hostEpochs[member] ?? 0, epoch);
  }

  /** On a new epoch, schedules the report for a refused commit, and forgets the activity of hosts that have gone. */
  noteEpoch(): void {
    const { state } = this;
    const { roster } = this.room.context;
    if (state.hasRefused) this.noteSign();
    state.hasRefused = false;
    state.hostEpochs = Object.fromEntries(Object.entries(state.hostEpochs).filter(([host]) => roster.has(host)));
  }

  /** Resets the state after a Welcome. All hosts count as active in its epoch. */
  begin(): void {
    const { roster } = this.room.context;
    Object.assign(this.state, { hostEpochs: {}, owesReport: false, hasRefused: false });
    for (const host of roster.record.hosts) this.noteActivity(host, roster.epoch);
  }

  /** Stores a report, and notes what it shows: a host's activity, a copy of this device, or another side. */
  async receive(report: Report): Promise<void> {
    const { roster, self } = this.room.context;
    // The roster refuses the report of a signer that is out or unknown, and the replay of a withdrawn request.
    if (!roster.hold(report)) return;
    const { epoch, id } = rankOf(report);
    // A report whose latest epoch this device shares shows that its signer was on this side then.
    if (id === idOfEpoch(roster.record, epoch)) this.noteActivity(report.signer, epoch);

    // A request that is signed with this device's key, but that this device never made, comes from a copy of it.
    const successor = report.signer === self.key ? report.request?.successor : undefined;
    if (successor !== undefined && !this.rejoin.hasAskedFor(successor)) await this.rejoin.noteCopy();

    // A host on another side may have published an access set with its own members.
    if (report.request || forkEpoch(roster.record, report) !== undefined) this.access.chore.request();
  }

  /**
   * Compares this device's side with the conflicting reports. If one is ahead, the device falls out of step. Otherwise
   * a host answers them with a report of its own. Call this only when the room is up to date.
   */
  async weigh(): Promise<void> {
    const { state, rejoin } = this;
    const { roster, self } = this.room.context;
    const { record, reports } = roster;
    // A signer that asks for readmission has given its side up, and so is no rival.
    const asking = new Set(reports.filter(({ request }) => request).map(({ signer }) => signer));
    const conflicting = reports.filter((report) => forkEpoch(record, report) !== undefined);
    const rivals = conflicting.filter(({ signer }) => !asking.has(signer));

    const own = this.ownRank(new Set([...asking, ...conflicting.map(({ signer }) => signer)]));
    const ahead = rivals.filter((rival) => outranks(rankOf(rival), own));
    if (ahead.length > 0) return rejoin.noteOutranked(ahead.map(({ signer }) => signer));
    // If those who had outranked this device are no longer trusted, it is back in step, and checks the access set.
    if (rejoin.recover((signer) => reports.some((report) => report.signer === signer))) this.access.chore.request();

    if (!roster.isHost || rejoin.isOutOfStep) return;
    // No side is ahead, so this host now counts itself as active in the current epoch.
    state.hostEpochs[self.key] = roster.epoch;

    // The other side gives way only to a report, so this host's must outrank each of theirs.
    const published = this.ownReport;
    if (rivals.some((rival) => !published || !outranks(rankOf(published), rankOf(rival)))) state.owesReport = true;
  }

  /** Publishes this host's report, unless it has published one in this epoch. */
  async report(connection: Connection): Promise<void> {
    const { state, room } = this;
    const { roster, turns } = room.context;
    const { epochId } = roster;
    if (roster.isHost && this.ownReport?.epochIds.at(-1) !== epochId) {
      const message = await turns.change(() => this.rejoin.writeReport());
      await connection.post({ tag: Tag.HANDSHAKE, fields: [room.state.group, 0, message] });
    }

    // If the epoch has changed meanwhile, the new one needs a report of its own.
    await turns.change(() => (state.owesReport &&= roster.epochId !== epochId));
  }

  /** This device's latest report in the log, apart from its requests for readmission. */
  private get ownReport(): Report | undefined {
    const { roster, self } = this.room.context;
    return roster.reports.find(({ signer, request }) => signer === self.key && !request);
  }

  /**
   * Ranks this device's side of a split by the latest epoch in which one of its hosts was active. Later epochs do not
   * count, because only a host can readmit the other side. Even a host does not simply count its own current epoch,
   * since it may just have read the commits of a side that has given up. `hostsElsewhere` are on another side, or ask
   * for readmission.
   */
  private ownRank(hostsElsewhere: Set<string>): Rank {
    const { roster } = this.room.context;
    const reached = Object.entries(this.state.hostEpochs)
      .filter(([host]) => roster.may(host, "host") && !hostsElsewhere.has(host))
      .map(([, epoch]) => epoch);
    const epoch = Math.max(-1, ...reached);
    return { epoch, id: idOfEpoch(roster.record, epoch) ?? "" };
  }
}

function rankOf({ epoch, epochIds }: Report): Rank {
  return { epoch, id: epochIds.at(-1) ?? "" };
}

/** Whether one side of a split wins over another: the higher epoch does, and at equal epochs the higher id. */
function outranks(one: Rank, other: Rank): boolean {
  return one.epoch === other.epoch ? one.id > other.id : one.epoch > other.epoch;
}
