// Takes what a channel has found to the part of the device that acts on it. All of this runs inside a change, except
// for `noteLoss` and `noteSent`, which the next change saves.

import type { Bytes } from "../bytes.js";
import type { Conversations } from "../conversation/conversations.js";
import { receiveVouchers, writeVouchers } from "../conversation/vouchers.js";
import { vouchersIn } from "../format/notes.js";
import { Kind, type Body } from "../format/payload.js";
import type { Channel, Listener } from "../log/channel.js";
import type { Membership } from "../membership/membership.js";
import type { Enrolment } from "./state.js";

interface Parts {
  readonly membership: Membership;
  readonly conversations: Conversations;
  readonly state: { enrolment: Enrolment };
}

export class Routing implements Listener {
  constructor(private readonly device: Parts) {}

  /** Hands a control payload of the room to the part that deals with its kind. */
  async receiveNote(channel: Channel, author: string, { kind, body }: Body): Promise<void> {
    // Invites, announcements and vouchers count only in the room.
    if (!channel.isRoom) return;
    const { conversations, membership } = this.device;
    if (kind === Kind.CONVERSATION) return conversations.receiveAnnouncement(author, body);

    // Of what another copy of this device has written, only its conversations matter to this one.
    if (channel.context.self.isOwn(author)) return;
    if (kind === Kind.HEAD_ATTEST) receiveVouchers(conversations.active, author, vouchersIn(body));
    if (kind === Kind.INVITE_SHARED) await membership.invites.receiveShared(author, body);
    if (kind === Kind.INVITE_CANCELLED) membership.invites.receiveCancellation(author, body);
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

  /** After a readmission, announces the conversations again, and forgets the invite's seat, which was the old key's. */
  noteNewKey(): void {
    this.device.conversations.announceAgain();
    this.device.state.enrolment.takenSeat = undefined;
  }

  /** Takes an envelope of the room that cannot be decrypted as a sign of a split. */
  noteUnreadable(channel: Channel): void {
    if (channel.isRoom) this.device.membership.splits.noteSign();
  }

  /** Has the invites and the access set checked again after the relay has lost data, since they may be outdated too. */
  noteLoss(channel: Channel): void {
    if (!channel.isRoom) return;
    const { membership, state } = this.device;
    membership.invites.revokeAgain();
    membership.access.chore.request();

    // A device that is shut out asks whether the relay remembers its use of the invite, the seat, to tell a removal
    // from a restore. This relay may have lost the seat, so that test would mislead from now on.
    state.enrolment.takenSeat = undefined;
  }

  /**
   * Schedules an attestation in the room after a message in a conversation, so that readers notice if that is withheld.
   */
  noteSent(channel: Channel): void {
    if (!channel.isRoom) this.device.membership.room.state.owesAttestation = true;
  }

  /**
   * Returns the vouchers for an attestation. Only the room's has any: they say how far each conversation is written.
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
}
