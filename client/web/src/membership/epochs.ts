// Moves a device from epoch to epoch, by commits and Welcomes, and tells the other parts of the membership about each.
// The methods that change the device run inside a change.

import { equal, hex, utf8, type Bytes } from "../bytes.js";
import { hash } from "../crypto.js";
import type { Diagnose } from "../diagnostics.js";
import { readReadmission, type Readmission } from "../format/report.js";
import { provenEarlierKeys } from "../format/succession.js";
import { Monitor } from "../log/attestation.js";
import { emptyChain } from "../log/chain.js";
import type { Channel } from "../log/channel.js";
import { forgetDeparted } from "../log/heads.js";
import { restartChain } from "../log/sealed.js";
import { takeStartingPoint } from "../log/starting-point.js";
import { Group } from "../mls/group.js";
import type { KeyPackageSecrets, Leaf } from "../mls/leaf.js";
import { speaksForHost } from "../roster/may.js";
import type { Membership, RosterRecord } from "../roster/record.js";
import type { Epoch } from "../roster/roster.js";
import { ACCESS_DELAY_MS } from "./access.js";
import type { Commits, Parts } from "./commits.js";
import { noteChanges } from "./notices.js";
import type { OwnCommit } from "./room-channel.js";
import type { Splits } from "./split.js";

export interface EpochsState {
  /** The invite's secret and this device's key package, while it is a guest that waits for its Welcome. */
  joining?: { secret: Bytes; keyPackage: KeyPackageSecrets } | undefined;
}

/** An offer of readmission: a Welcome for this device's new key. `takeOffer` checks that it comes from a host. */
export interface Offer extends Readmission {
  signer: string;
  earlierKeys: string[];
  group: Group;
}

export class Epochs {
  private readonly diagnose: Diagnose;

  constructor(
    private readonly state: EpochsState,
    private readonly parts: Parts & { commits: Commits; splits: Splits; channels: () => Channel[] },
  ) {
    this.diagnose = parts.room.context.diagnostics.of("epochs");
  }

  get joining(): EpochsState["joining"] {
    return this.state.joining;
  }

  /** Saves what this device needs, as a guest, to recognise and open its Welcome. */
  awaitWelcome(joining: EpochsState["joining"]): void {
    this.state.joining = joining;
  }

  /** Starts the group of a new room. */
  async found(group: Group): Promise<void> {
    const { room, commits } = this.parts;
    const { roster, self } = room.context;
    room.group = group;
    roster.begin(await epochOf(room.state.group, group, [self.key], roster.record));
    commits.noteRenewed();
  }

  /**
   * Applies a commit for the current epoch, if it is valid. The first valid one wins, and all members see one order.
   */
  async receiveCommit(group: Group, message: Bytes): Promise<void> {
    const { room, rejoin, splits } = this.parts;
    const { roster, self } = room.context;
    const own = room.state.ownCommit;
    if (own && equal(message, own.message)) return this.enterOwn(group, own);

    const apply = (commit: Bytes) => group.applyCommit(commit, roster.record.hosts);
    const applied = await apply(message).catch((error: unknown) =>
      this.diagnose(`a commit for epoch ${group.epoch} is refused`, error),
    );
    // Other members may have accepted the commit, in which case the room splits here.
    if (!applied) return splits.noteRefusal();

    if (applied.sender === self.key) {
      // The same signature means that this is the pending commit, which another member has encrypted again. Any other
      // commit with this device's signature proves that a copy of the device exists.
      if (own && equal(applied.signature, (await apply(own.message)).signature)) return this.enterOwn(group, own);
      await rejoin.noteCopy();
      // If the copy has replaced this device's leaf, only the copy has the new keys, and there is no group. The
      // commit's list of hosts is still taken, so that this device knows whom to ask for readmission.
      if (!applied.group) roster.takeHosts(applied.hosts);
    }

    // On the losing side of a split, a commit may drop this key only because the winning side has replaced it. The
    // device then waits for its Welcome, and does not take itself for removed. So does one that lacks the new epoch's
    // keys.
    const isDropped = rejoin.isOutranked && !applied.group?.member(self.key);
    if (!applied.group || isDropped) return rejoin.stopFollowing();
    await this.enter(group, applied.group, applied.hosts, applied.sender);
  }

  /**
   * Joins the group if the message is the Welcome for this device's invite. Returns whether it has joined. A *starting
   * point* in the Welcome lets it skip the older envelopes, which it could not decrypt.
   */
  async receiveWelcome(message: Bytes): Promise<boolean> {
    const { room, invites } = this.parts;
    const { roster, self } = room.context;
    const { joining } = this.state;
    const found = joining && invites.keysOf(joining.secret).readWelcome(message);
    if (!joining || !found) return false;

    // If two devices used one link, this Welcome may be the other one's.
    const group = await Group.join(room.state.group, found.welcome, joining.keyPackage).catch((error: unknown) =>
      this.diagnose("a Welcome for this invite does not let this device in", error),
    );
    if (!group?.member(self.key)) return false;

    this.state.joining = undefined;
    room.state.firstEpoch = group.epoch;
    roster.begin(await epochOf(room.state.group, group, found.hosts, roster.record));
    this.beginWith(group);
    if (found.startingPoint) takeStartingPoint(room, found.startingPoint);
    room.appendNotice("joined", self.key, roster.record.members[self.key]?.admittedBy[0]);
    return true;
  }

  /** Returns the offer in a message, if that is a Welcome for the key that this device asks for. */
  async readOffer(message: Bytes): Promise<Offer | undefined> {
    const { room, rejoin } = this.parts;
    const { rejoining } = rejoin;
    if (!rejoining) return undefined;
    try {
      const found = await readReadmission(room.venue, message);
      const group = await Group.join(room.state.group, found.welcome, rejoining.keyPackage);
      const leaf = group.member(found.signer);
      if (!leaf) throw new Error("its signer is not in its group");
      // This device may know the host only by a key from before that host's own readmission.
      const earlierKeys = await provenEarlierKeys(room.state.group, leaf.device, leaf.profile?.predecessors);
      return { ...found, earlierKeys, group };
    } catch (error) {
      return this.diagnose("a readmission is not for this device", error);
    }
  }

  /** Joins the offer's group under this device's new key, if a trusted host has signed it. Returns whether it has. */
  async takeOffer(offer: Offer): Promise<boolean> {
    const { room, rejoin, packages, invites, access, readmissions, splits, channels } = this.parts;
    const { roster, self } = room.context;
    const { rejoining } = rejoin;
    const before = room.group;

    // Any member could make a group with this device in it, so the Welcome must come from a host that it knows.
    if (!rejoining || !before || !offer.group.member(rejoining.successor)) return false;
    if (!speaksForHost(roster.record, offer)) {
      this.diagnose("a readmission is not from a host that this device knows");
      return false;
    }

    const recordBefore = roster.record;
    const epoch = await epochOf(room.state.group, offer.group, offer.hosts, recordBefore);
    for (const channel of channels()) restartChain(channel);
    await self.takeKey(rejoining.seed);
    roster.rejoin(epoch, self.key, offer.signer, offer);

    if (rejoining.conversationPackage) packages.keep(rejoining.conversationPackage);
    // The new group may be in a lower epoch than the old. Reading resumes where this device fell out of step, and the
    // lifetimes of past epochs' keys start again.
    room.state.firstEpoch = Math.min(room.state.firstEpoch, epoch.epoch);
    room.state.cursor = Math.min(room.state.cursor, rejoining.cursor);
    room.state.leftAt = {};
    this.beginWith(before.advanceTo(offer.group));
    noteChanges(channels(), invites.guests, recordBefore, undefined);

    // What the old key had begun is dropped, and its invites end, because a copy of the device may know their secrets.
    // A host then checks the relay's invites and access set, and reports which side it is on.
    rejoin.finish();
    readmissions.clear();
    invites.closeAll();
    invites.chore.request();
    access.noteStale(undefined);
    access.chore.request();
    splits.noteSign();
    room.context.listener.noteNewKey();
    return true;
  }

  /**
   * Switches to the group of a Welcome, and resets the parts that depend on it. The roster must be in its epoch
   * already.
   */
  private beginWith(group: Group): void {
    const { room, packages, commits, splits, channels } = this.parts;
    room.group = group;
    room.monitor = new Monitor();
    room.state.owesAttestation = true;
    // After a split the epoch may be lower than before, and no channel can have been read beyond it.
    for (const { state } of channels()) state.readEpoch = Math.min(state.readEpoch, group.epoch);

    packages.noteEpoch();
    commits.begin(group);
    splits.begin();
  }

  /** Enters the epoch of this device's own commit, which has won, and notes what has to be published because of it. */
  private async enterOwn(before: Group, own: OwnCommit): Promise<void> {
    const { room, access, commits, splits } = this.parts;
    const { roster, self } = room.context;
    const next = before.advanceTo(Group.decode(own.mls));
    // Every commit that adds nobody replaces this device's keys. One that release 0.3.0 has prepared does not count as
    // a renewal, because its leaf still lacks the profile.
    if (next.members.length <= before.members.length && next.member(self.key)?.profile) commits.noteRenewed();

    const changesHosts = own.hosts.join() !== roster.record.hosts.join();
    if (changesHosts || next.members.length !== before.members.length) access.noteStale(next.epoch);
    // `noteSign` makes this host publish a report, which can be read without the epoch's keys. From that, a device that
    // cannot follow this commit learns which hosts it can ask for readmission.
    if (changesHosts) splits.noteSign();

    await this.enter(before, next, own.hosts, self.key, own.welcome);
  }

  /** Enters the epoch after a valid commit: updates the roster and the group, and tells the other parts. */
  private async enter(before: Group, next: Group, hosts: readonly string[], committer: string, welcome?: Bytes) {
    const { room, rejoin, packages, invites, commits, splits, channels } = this.parts;
    const { roster, self } = room.context;
    const recordBefore = roster.record;
    const epoch = await epochOf(room.state.group, next, hosts, recordBefore, before.member(committer));
    const newcomers = Object.keys(epoch.newcomers);

    // A host that is about to be removed could quickly add another device of its own. So if this host is removing the
    // committer, it also removes the devices that this commit adds. That applies neither to a committer that leaves of
    // its own accord, nor to a member's new key.
    const isBeingRemoved = roster.certainlyUnwanted.includes(committer) && !room.state.leavers.includes(committer);
    const strangers = newcomers.filter(
      (key) => !epoch.newcomers[key]?.earlierKeys.some((earlier) => roster.has(earlier)),
    );
    splits.noteActivity(committer, next.epoch);
    roster.advance(epoch);
    if (isBeingRemoved && roster.isHost) for (const key of strangers) roster.remove(key);
    room.group = next;
    room.state.isRemoved = !roster.has(self.key);
    // A newcomer's chain is expected from its start, so that a withheld first message shows as a gap.
    for (const key of newcomers) room.state.chains[key] ??= emptyChain(room.state.cursor);

    noteChanges(channels(), invites.guests, recordBefore, committer);
    this.noteNewName(before.member(committer), next.member(committer));
    this.scheduleRelayUpdate(recordBefore, committer);
    this.parts.access.noteNewLeaf(before.member(committer), next.member(committer));
    if (roster.record.lastRemoval !== recordBefore.lastRemoval) channels().forEach(forgetDeparted);

    // An invite may have been cancelled while the commit was on its way. Its guest then gets no keys.
    commits.noteEpoch(newcomers.every((key) => roster.may(key, "read")) ? welcome : undefined);
    packages.noteEpoch();
    splits.noteEpoch();
    rejoin.noteEpoch();
  }

  /** Adds a warning to the history if the committer has changed its name. A commit can change no other member's. */
  private noteNewName(before: Leaf | undefined, after: Leaf | undefined): void {
    if (before && after && before.name !== after.name) {
      this.parts.room.appendNotice("renamed", after.device, undefined, { text: after.name });
    }
  }

  /** Has a host look at the relay's access set and invites, if a commit has changed who may do what. */
  private scheduleRelayUpdate(before: RosterRecord, committer: string): void {
    const { room, invites, access } = this.parts;
    const { roster, self } = room.context;
    const { hosts, lastAddition, lastRemoval } = roster.record;
    const changesHosts = hosts.join() !== before.hosts.join();
    if (!changesHosts && lastAddition === before.lastAddition && lastRemoval === before.lastRemoval) return;

    // All members attest after such a change, which shows if the relay has withheld the commit from one of them.
    room.state.owesAttestation = true;
    if (committer === self.key) room.oweFullAttestation();
    // A former host's invites must be revoked. The committer publishes the access set at once, and the other hosts
    // wait.
    const hasLostHost = before.hosts.some((host) => !roster.may(host, "host"));
    if (hasLostHost || lastRemoval !== before.lastRemoval) invites.chore.request();
    access.chore.request(committer === self.key ? 0 : ACCESS_DELAY_MS);
    // A new host may publish an access set only once the committer's has named it.
    if (roster.isHost && !before.hosts.includes(self.key)) access.chore.postpone(ACCESS_DELAY_MS);
  }
}

/**
 * Describes an MLS group for the roster, with the details of the members that `before` lacks. `committer` is the member
 * that has added them, if this device has seen the commit.
 */
export async function epochOf(
  room: Bytes,
  group: Group,
  hosts: readonly string[],
  before: RosterRecord,
  committer?: Leaf,
): Promise<Epoch> {
  const newcomers: Record<string, Membership> = {};
  for (const { device, name, profile } of group.members.filter((leaf) => !(leaf.device in before.members))) {
    // A guest names its inviter itself, in the profile in its leaf, and the committer checks that. A committer without
    // a profile runs a client that makes no such check, so the claim is then ignored.
    const inviter = !committer || committer.profile ? group.member(profile?.inviter ?? "") : undefined;
    const admittedBy = [...new Set([inviter, committer].flatMap((host) => host?.device ?? []))];
    newcomers[device] = { name, earlierKeys: await provenEarlierKeys(room, device, profile?.predecessors), admittedBy };
  }

  const id = hex(hash(utf8("drover room v1 epoch id"), group.authenticator).slice(0, 8));
  return { epoch: group.epoch, id, hosts, keys: group.members.map(({ device }) => device), newcomers };
}
