// Takes what a channel has found to the part of the device that acts on it. All of this runs inside a change, except
// for `noteLoss` and `noteSent`, which the next change saves.
//
// A *seat* is the relay's record that this device has used its invite. A device that the relay refuses asks for its
// `takenSeat` again. If the relay remembers the seat, the device has been removed. If not, the relay has been restored
// from an older backup, and the device waits for a host to admit it again.

import type { Bytes } from "../bytes.js";
import type { Conversations } from "../conversation/conversations.js";
import { receiveVouchers, writeVouchers } from "../conversation/vouchers.js";
import { vouchersIn } from "../format/notes.js";
import type { SignedOrder } from "../format/order.js";
import { Kind, type Body } from "../format/payload.js";
import type { Channel, Listener } from "../log/channel.js";
import type { Membership } from "../membership/membership.js";
import type { Orders } from "./orders.js";
import type { Enrolment } from "./state.js";

interface Parts {
  readonly membership: Membership;
  readonly conversations: Conversations;
  readonly orders: Orders;
  readonly state: { enrolment: Enrolment };
}

export class Routing implements Listener {
  constructor(private readonly device: Parts) {}

  /** Hands a note of the room to the part that deals with its kind. */
  async receiveNote(channel: Channel, author: string, { kind, body }: Body): Promise<void> {
    // Invites, announcements and vouchers count only in the room.
    if (!channel.isRoom) return;
    const { conversations, membership } = this.device;
    if (kind === Kind.CONVERSATION) {
      await conversations.receiveAnnouncement(author, body);
      return this.refuseFilesGroups();
    }

    // A note with this device's key is from another copy of it, as after a restore of its store. Only the announcements
    // above are taken from those, so that this copy learns of the conversations that the other has started.
    if (channel.context.self.isOwn(author)) return;
    if (kind === Kind.HEAD_ATTEST) receiveVouchers(conversations.active, author, vouchersIn(body));
    if (kind === Kind.INVITE_SHARED) await membership.invites.receiveShared(author, body);
    if (kind === Kind.INVITE_CANCELLED) membership.invites.receiveCancellation(author, body);
  }

  /** Adds a host's order on files to those that this device knows. */
  receiveOrder(order: SignedOrder): void {
    this.device.orders.take(order);
    if (order.subject.type === "period") this.refuseFilesGroups();
  }

  /**
   * Records the epoch in which a member has written in the room. The hosts' epochs decide which side of a split wins.
   */
  noteActivity(channel: Channel, author: string, epoch: number): void {
    if (channel.isRoom) this.device.membership.splits.noteActivity(author, epoch);
  }

  /** Stops this device from writing until it is readmitted, because another copy of it is in use. */
  noteCopy(): Promise<void> {
    return this.device.membership.rejoin.noteCopy();
  }

  /**
   * Announces the conversations again after a readmission, which has dropped any unsent announcements. Also forgets the
   * seat, which belongs to the old key and so says nothing about the new one.
   */
  noteNewKey(): void {
    this.device.conversations.announceAgain();
    this.device.state.enrolment.takenSeat = undefined;
  }

  /**
   * Takes an unreadable envelope of the room as a sign of a split, since its author may have followed another commit.
   */
  noteUnreadable(channel: Channel): void {
    if (channel.isRoom) this.device.membership.splits.noteSign();
  }

  /** Has the invites and the access set checked again after the relay has lost data, since they may be outdated too. */
  noteLoss(channel: Channel): void {
    if (!channel.isRoom) return;
    const { membership, state } = this.device;
    membership.invites.revokeAgain();
    membership.access.chore.request();

    // The relay may have lost the seat too. If this device were removed later, it would then take the missing seat for
    // another restore, and wait in vain. Without `takenSeat`, it takes any refusal for its removal.
    state.enrolment.takenSeat = undefined;
  }

  /**
   * Schedules an attestation in the room after a message in a conversation. It says how far this device has written
   * there, so readers notice if the relay withholds the message.
   */
  noteSent(channel: Channel): void {
    if (!channel.isRoom) this.device.membership.room.state.owesAttestation = true;
  }

  /**
   * Returns the *vouchers* for an attestation in the room, which say how far this device has written in each of its
   * conversations. An attestation in a conversation has none.
   */
  vouchersFor(channel: Channel): Bytes | undefined {
    return channel.isRoom ? writeVouchers(this.device.conversations.active) : undefined;
  }

  /**
   * Whether this device must wait before it says that it leaves the room, because a conversation has unsent payloads.
   */
  holdsFarewell(channel: Channel): boolean {
    return channel.isRoom && this.device.conversations.followed.some((subgroup) => subgroup.hasUnsent);
  }

  /**
   * Gives up any conversation that has the id of a files group, whose policy would let its starter DROP the others'
   * messages. The announcement and the order may come in either sequence.
   */
  private refuseFilesGroups(): void {
    const { conversations, orders } = this.device;
    if (orders.all.length === 0) return;
    for (const subgroup of conversations.all) {
      if (orders.isFilesGroup(subgroup.id) && !subgroup.hasLeft) subgroup.giveUp();
    }
  }
}
