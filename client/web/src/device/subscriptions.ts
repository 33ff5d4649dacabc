// The subscriptions on one connection: the room's, and one for each conversation. A conversation's members and keys
// follow from the room's, so whatever has arrived for the room is applied first.

import { hex, type Bytes } from "../bytes.js";
import { GenerationReader } from "../conversation/generations.js";
import type { Subgroup } from "../conversation/subgroup.js";
import { isRefusal, RoomError } from "../error.js";
import { limits } from "../limits.js";
import { Subscription } from "../log/subscription.js";
import { RoomHandshakes } from "../membership/room-handshakes.js";
import { asBytes, asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { decodeEnvelope, GROUP_UNKNOWN, Tag, type Frame } from "../relay/frames.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { Device } from "./device.js";
import { claimGroups } from "./groups.js";

/** What a relay answers to a SUB with a third field, if it lacks that extension. */
const NONCANONICAL = "reject/noncanonical_cbor";

export class Subscriptions {
  readonly room: Subscription;
  private readonly conversations = new Map<string, { subgroup: Subgroup; subscription: Subscription }>();
  /** The conversations whose groups this connection has tried to claim. */
  private readonly claimed = new Set<Subgroup>();
  private isDrainDue = false;
  /** Cleared if the relay lacks the extension by which a SUB skips the handshake messages that have been read. */
  private mayResume = true;
  /**
   * The end of the queue of SUBs. They go one at a time, because the relay shortens a page if another fills its outbox.
   */
  private lastRequest: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly device: Device,
    private readonly connection: Connection,
    private readonly options: ConnectOptions,
  ) {
    this.room = new Subscription(device.room, new RoomHandshakes(device.membership), {
      drain: () => this.drain(),
      request: (from, firstHandshake) => this.enqueue(() => this.subscribe(device.state.group, from, firstHandshake)),
      prepare: () => Promise.resolve(true),
    });
  }

  /** The conversations that should have a subscription, and have none yet. */
  get missing(): Subgroup[] {
    const { conversations } = this.device;
    // This shortcut spares the work of choosing the followed conversations when all have a subscription.
    if (conversations.all.length === this.conversations.size) return [];
    return conversations.followed.filter(({ id }) => !this.conversations.has(id));
  }

  /** The conversations that have not caught up yet, apart from those that the connection has no room for. */
  get unread(): Subgroup[] {
    const behind = [...this.conversations.values()].filter(({ subscription }) => !subscription.isLive);
    return [...behind.map(({ subgroup }) => subgroup).filter(({ hasLeft }) => !hasLeft), ...this.missing];
  }

  /** The epoch before which no followed conversation has anything left to read, so that older keys can be deleted. */
  get clearedEpoch(): number {
    const { conversations, room } = this.device;
    const cleared = conversations.followed.map(({ id }) => this.conversations.get(id)?.subscription.clearedEpoch ?? 0);
    return Math.min(room.oldestEpoch, ...cleared);
  }

  /**
   * Adds a subscription for a conversation. If the connection is full, this closes it and returns `undefined`, because
   * the protocol has no other way to end the subscriptions that are no longer needed.
   */
  add(subgroup: Subgroup): Subscription | undefined {
    if (this.conversations.size === limits.conversationsFollowed) {
      this.connection.close();
      return undefined;
    }

    const generations = new GenerationReader(subgroup, this.device.membership.packages, () => this.applyRoom());
    const subscription = new Subscription(subgroup, generations, {
      drain: () => this.drain(),
      request: (from, firstHandshake) => this.enqueue(() => this.subscribeOrClaim(subgroup, from, firstHandshake)),
      prepare: () => this.applyRoom(),
    });
    this.conversations.set(subgroup.id, { subgroup, subscription });
    return subscription;
  }

  /** Hands a PUSH, SUB_ACK or HANDSHAKE frame to the subscription of its group. */
  receive({ tag, fields }: Frame): void {
    if (tag === Tag.PUSH) {
      const push = decodeEnvelope(asBytes(fields[0]));
      return this.find(push.group)?.receivePush(push);
    }

    const subscription = this.find(asBytes(fields[0]));
    if (tag === Tag.SUB_ACK) subscription?.receiveHead(asUint(fields[1]));
    else subscription?.receiveHandshake(asUint(fields[1]), asBytes(fields[2]));
  }

  /**
   * Returns the subscription for a group's frames, which is the room's unless the group is a conversation's. There is
   * none for a conversation that this device has left, whose frames the relay sends until the connection ends.
   */
  private find(group: Bytes): Subscription | undefined {
    const found = this.conversations.get(hex(group));
    if (!found) return this.room;
    return found.subgroup.hasLeft ? undefined : found.subscription;
  }

  /** Schedules a change that applies all frames that have arrived by then, so that a burst costs only one save. */
  private drain(): void {
    if (this.isDrainDue) return;
    this.isDrainDue = true;
    const { turns, room } = this.device;
    const drained = turns.change(async () => {
      this.isDrainDue = false;
      // Conversations wait while the room is behind. One without new frames is applied too if the room has brought
      // vouchers for it, which say how far its members have written and may reveal a gap.
      if (!(await this.applyRoom())) return;
      for (const { subgroup, subscription } of this.conversations.values()) {
        if (subscription.isLive && (subscription.hasNews || subgroup.hasVouchers)) await subscription.applyAll();
      }
    });

    drained.catch((error: unknown) => {
      // A device that has stopped refuses every change, and is disconnected anyway.
      if (turns.failure) return;
      // What was taken from the queues may not have been applied, so it is fetched again.
      room.diagnose("what has arrived could not be applied", error);
      this.connection.close();
    });
  }

  /** Applies the frames that have arrived for the room, and returns whether the room is up to date afterwards. */
  private async applyRoom(): Promise<boolean> {
    const { room } = this;
    // A room that is not live is catching up, which applies its frames itself.
    if (room.isLive && room.hasNews) await room.applyAll();
    return room.isLive;
  }

  /** Runs a request after the earlier ones have ended, whether or not they have failed. */
  private enqueue(request: () => Promise<void>): Promise<void> {
    const result = this.lastRequest.then(request);
    this.lastRequest = Promise.allSettled([result]);
    return result;
  }

  /**
   * Sends a SUB for the envelopes from `from` on, and the handshake messages from `firstHandshake` on. A relay that
   * refuses the latter is asked for all handshake messages instead.
   */
  private async subscribe(group: Bytes, from: number, firstHandshake: number): Promise<void> {
    if (firstHandshake > 0 && this.mayResume) {
      try {
        return await this.connection.post({ tag: Tag.SUB, fields: [group, from, firstHandshake] });
      } catch (error) {
        if (!isRefusal(error, NONCANONICAL)) throw error;
        this.mayResume = false;
      }
    }
    await this.connection.post({ tag: Tag.SUB, fields: [group, from] });
  }

  /**
   * Subscribes to a conversation, and claims its group if the relay does not know it. That is so for a new group, and
   * for one that is newer than the backup from which the relay was restored.
   */
  private async subscribeOrClaim(subgroup: Subgroup, from: number, firstHandshake: number): Promise<void> {
    const { state } = subgroup;
    const isKnown = () =>
      this.subscribe(state.group, from, firstHandshake).then(
        () => true,
        (error: unknown) => (isRefusal(error, GROUP_UNKNOWN) ? false : Promise.reject(error as Error)),
      );

    // A group that this device has just made is claimed first, because the relay's operator sees a refused SUB as a
    // failure. If that does not work, the SUB still may, since the partner of a direct message claims the same group.
    const isNew = this.device.self.isOwn(state.starter) && state.announced.length === 0 && state.readEpoch === 0;
    if (isNew && !this.claimed.has(subgroup)) {
      await this.claimAll().catch((error: unknown) => subgroup.diagnose("a new group has not been claimed", error));
    }
    if (await isKnown()) return;

    await this.claimAll();
    if (await isKnown()) return;

    // A group that the relay does not know has nothing to read, and must not hold up the deletion of keys.
    const { subscription } = this.conversations.get(subgroup.id) ?? {};
    if (subscription) subscription.clearedEpoch = subgroup.oldestEpoch;
    const message = "The relay does not accept a conversation yet. If it has been restored, a host must connect.";
    throw new RoomError("refused", message, { retryable: true, relayCode: GROUP_UNKNOWN });
  }

  /** Claims the groups of all subscribed conversations at once, because claiming costs a second connection. */
  private async claimAll(): Promise<void> {
    const subgroups = [...this.conversations.values()].map(({ subgroup }) => subgroup);
    for (const subgroup of subgroups) this.claimed.add(subgroup);
    const groups = subgroups.map(({ state }) => state.group);
    await claimGroups(this.connection, this.device.state, this.options, groups);
  }
}
