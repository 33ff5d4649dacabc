// What the messages in the room's handshake log do to a device: commits, Welcomes, *knocks* (guests' requests to join)
// and *reports* (devices' signed views of the room).

import { headerOf, type Header } from "../format/handshake.js";
import { readReport } from "../format/report.js";
import { HandshakeReader, type Item } from "../log/handshake-reader.js";
import { FRAME_OVERHEAD_BYTES } from "../log/subscription.js";
import type { Group } from "../mls/group.js";
import { speaksForHost } from "../roster/may.js";
import type { Offer } from "./epochs.js";
import type { Membership } from "./membership.js";
import { OrderReader } from "./order-reader.js";

/**
 * How many offers of readmission are held, whoever has signed them. Any member can make one, so beyond this number only
 * those from hosts are held.
 */
const OFFERS_MAX = 256;

/** How many bytes of commits for future epochs are held. The furthest are dropped, and fetched again when needed. */
const LATER_COMMITS_BYTES_MAX = 16 * 1024 * 1024;

export class RoomHandshakes extends HandshakeReader {
  /** Set when this reading of the log has taken a Welcome, after which the log must be read again. */
  private hasJoined = false;
  /** The commits that have arrived before their epoch, each with that epoch. */
  private readonly later = new Map<Item, number>();
  private laterBytes = 0;
  /**
   * The commits of `later` that have left the queue and still wait for their epoch. That happens when several members
   * publish lost commits again, in another order.
   */
  private early: { item: Item; epoch: number; isNew: boolean }[] = [];
  /** The first epoch for which the log may have a commit that is not in memory. */
  private missingFrom: number;
  /** The hashes of the commits for the current epoch that have been refused, so that a new reading gets past them. */
  private readonly refused = new Set<string>();
  /** The Welcomes for this device's new key, by their signers. */
  private readonly offers = new Map<string, Offer>();
  private readonly orders: OrderReader;
  private readonly epochAtStart: number;

  constructor(private readonly membership: Membership) {
    super(membership.room);
    this.orders = new OrderReader(membership.room);
    this.epochAtStart = membership.room.epoch;
    this.missingFrom = membership.room.state.revisitEpoch ?? Infinity;
  }

  /**
   * Whether this reading must end: after a Welcome or this device's removal, or because a dropped commit is now needed.
   */
  get mustStartOver(): boolean {
    const { room } = this.membership;
    // The queue is worked off first, because it may still have a commit for this epoch.
    const needsDroppedCommit = this.missingFrom <= room.epoch;
    return this.hasJoined || room.state.isRemoved || (needsDroppedCommit && this.queue.length === 0);
  }

  /**
   * Whether this reading skips messages that will be needed later. A device that waits for a Welcome cannot apply the
   * commits that follow its addition, so it reads the log again once it has joined.
   */
  protected get isHoldingBack(): boolean {
    const { room, rejoin } = this.membership;
    const waitsForWelcome = !room.isJoined || rejoin.isOutOfStep;
    return waitsForWelcome || this.hasJoined;
  }

  /**
   * Takes a waiting offer of readmission, or else lets the membership act on the log, which has been read to its end.
   */
  async settle(): Promise<void> {
    if (!this.membership.room.isJoined) return;
    this.orders.settle();
    await this.takeOffer();
    if (!this.hasJoined) await this.membership.settle();
  }

  /** Also applies the orders that precede the next commit, so that the files of this epoch arrive with their dates. */
  override apply(shouldContinue: () => boolean): Promise<void> {
    const isOrderNext = () => {
      const next = this.queue.find(({ message }) => ["order", "commit"].includes(headerOf(message).is));
      return next !== undefined && headerOf(next.message).is === "order";
    };
    return super.apply(() => shouldContinue() || (this.orders.hasQueued && isOrderNext()));
  }

  /** Forgets all that was held from the last reading, because the whole log is about to arrive again. */
  protected override restart(): void {
    super.restart();
    this.orders.restart(this.hasJoined);
    this.hasJoined = false;
    this.offers.clear();
    this.early = [];
    this.later.clear();
    this.laterBytes = 0;
    this.missingFrom = Infinity;
    this.saveRevisitEpoch();
  }

  /**
   * Whether to queue a message. A guest wants only its Welcome. A member wants new messages, and known ones that it
   * could not use before: commits whose epoch had not come, and readmissions while it is out of step.
   */
  protected isWanted(item: Item, isKnown: boolean): boolean {
    const { hash, message } = item;
    const { room, epochs, invites, rejoin } = this.membership;
    const { group } = room;
    const header = headerOf(message);
    if (!group) {
      const keys = epochs.joining && invites.keysOf(epochs.joining.secret);
      return header.is === "welcome" && keys?.readWelcome(message) !== undefined;
    }

    if (header.is === "commit" && header.epoch > group.epoch) return this.holdFutureCommit(item, header.epoch);
    if (header.is === "commit") return !isKnown || (header.epoch === group.epoch && !this.refused.has(hash));
    if (header.is === "order") return this.orders.wants(item);
    return !isKnown || (header.is === "readmission" && rejoin.isOutOfStep);
  }

  /** Records a message in the ledger, and hands it to the part that deals with its kind. */
  protected async applyOne(item: Item): Promise<void> {
    const { room, epochs, invites } = this.membership;
    const { group, ledger } = room;
    const { hash, message } = item;
    // A device without a group is a guest, for which only its Welcome has been queued.
    if (!group) {
      this.hasJoined = await epochs.receiveWelcome(message);
      return;
    }

    const header = headerOf(message);
    const isNew = !ledger.kindOf(hash);
    // The second argument says whether to keep a copy, for a relay that loses the message.
    this.note(item, this.isSinceJoining(header));

    if (header.is === "commit") await this.applyCommit(group, item, header.epoch, isNew);
    if (header.is === "readmission") await this.applyReadmission(item);
    if (header.is === "report" && isNew) await this.applyReport(item);
    if (header.is === "order") await this.orders.apply(item);
    if (header.is === "knock") invites.receiveKnock(hash, message);
    if (header.is === "junk") room.diagnose(`handshake message ${item.seq} is of no known kind`);
  }

  /** Verifies a report, which is a device's signed view of the room, and passes it on. An invalid one is skipped. */
  private async applyReport({ seq, message }: Item): Promise<void> {
    const { room, splits } = this.membership;
    const report = await readReport(room.venue, message).catch((error: unknown) =>
      room.diagnose(`handshake message ${seq} is no valid report`, error),
    );
    if (report) await splits.receive(report);
  }

  /**
   * Holds a readmission that is meant for this device. A device that still follows commits decides on it at the end of
   * the log, because one of them may remove the signer. Any other decides at once.
   */
  private async applyReadmission({ message }: Item): Promise<void> {
    const { room, epochs, rejoin } = this.membership;
    const offer = await epochs.readOffer(message);
    if (!offer) return;

    const isWorthHolding = this.offers.size < OFFERS_MAX || speaksForHost(room.context.roster.record, offer);
    if (isWorthHolding) this.offers.set(offer.signer, offer);
    if (!rejoin.followsCommits) this.hasJoined = await epochs.takeOffer(offer);
  }

  /** Joins by the first of the held offers that comes from a trusted host. */
  private async takeOffer(): Promise<void> {
    for (const offer of this.offers.values()) this.hasJoined ||= await this.membership.epochs.takeOffer(offer);
  }

  /**
   * Applies a commit for the current epoch, and then queues those that have waited for the next. A commit for a future
   * epoch is set aside, and one for a past epoch is only looked at as a sign of a split.
   */
  private async applyCommit(group: Group, item: Item, epoch: number, isNew: boolean): Promise<void> {
    const { room, epochs, rejoin, splits } = this.membership;
    if (epoch > group.epoch) {
      // A commit that is not in `later` has been dropped to save memory, and will be fetched again.
      if (this.later.has(item)) this.early.push({ item, epoch, isNew });
      return this.saveRevisitEpoch();
    }
    this.release(item);

    // A new commit for an epoch that this device had left before it connected is a sign of a split: it may have been
    // made on a restored relay, where others have followed it. One that had merely lost a race would have come right
    // after the winner. Sides are compared by their epochs' ids, so an epoch whose id is forgotten does not count.
    const isRemembered = group.epoch - epoch < room.context.roster.record.epochIds.length;
    if (isNew && epoch < this.epochAtStart && isRemembered) splits.noteSign();
    // A device that has stopped following commits waits for the Welcome of its readmission instead.
    if (epoch < group.epoch || !rejoin.followsCommits) return;

    await epochs.receiveCommit(group, item.message);
    // If the epoch has not advanced, the commit was refused or could not be followed, and is not tried again.
    if (room.epoch === epoch) return void this.refused.add(item.hash);

    this.refused.clear();
    this.queue = [...this.early.filter((held) => held.epoch === room.epoch).map((held) => held.item), ...this.queue];
    this.early = this.early.filter((held) => held.epoch !== room.epoch);
    this.saveRevisitEpoch();
  }

  /**
   * Holds a commit for a future epoch, and returns whether it has fitted. Anybody can claim any epoch, so when the
   * limit is reached, the commits for the furthest epochs are dropped.
   */
  private holdFutureCommit(item: Item, epoch: number): boolean {
    // The log will be read again for the epochs from `missingFrom` on, so holding their commits gains nothing.
    if (epoch >= this.missingFrom) return false;
    item.hasOwnBound = true;
    this.later.set(item, epoch);
    this.laterBytes += item.message.length + FRAME_OVERHEAD_BYTES;
    if (this.laterBytes <= LATER_COMMITS_BYTES_MAX) return true;

    // Dropping goes on to half of the limit, and takes all commits of an epoch together, since their order decides.
    const dropped = new Set<Item>();
    for (const [held, heldEpoch] of [...this.later].sort(([, a], [, b]) => b - a)) {
      if (this.laterBytes <= LATER_COMMITS_BYTES_MAX / 2 && heldEpoch < this.missingFrom) break;
      this.missingFrom = heldEpoch;
      this.release(held);
      dropped.add(held);
    }
    this.queue = this.queue.filter((held) => !dropped.has(held));
    this.early = this.early.filter((held) => !dropped.has(held.item));
    this.saveRevisitEpoch();
    return !dropped.has(item);
  }

  /** Takes a commit out of `later`, so that it no longer counts against the limit. */
  private release(item: Item): void {
    if (this.later.delete(item)) this.laterBytes -= item.message.length + FRAME_OVERHEAD_BYTES;
  }

  /**
   * Saves the first epoch whose commit is waiting or dropped, so that a later connection reads the log again for it. A
   * commit that was too early on a previous reading too is taken for junk, and does not count.
   */
  private saveRevisitEpoch(): void {
    const first = this.early.reduce(
      (lowest, { epoch, isNew }) => (isNew ? Math.min(lowest, epoch) : lowest),
      this.missingFrom,
    );
    this.membership.room.state.revisitEpoch = Number.isSafeInteger(first) ? first : undefined;
  }

  /**
   * Whether a message comes at or after the commit that added this device. Only those are copied for repairing a
   * restored relay. The earlier ones are left to those who were members then.
   */
  private isSinceJoining(header: Header): boolean {
    const { ledger, firstEpoch } = this.membership.room.state;
    // Copying never stops once it has begun, and the founder, whose first epoch is 0, copies all. A commit carries the
    // epoch that it ends, so the one that added this device has the epoch before its first.
    return ledger.copiesHandshakes || firstEpoch === 0 || (header.is === "commit" && header.epoch >= firstEpoch - 1);
  }
}
