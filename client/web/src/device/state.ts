// Everything that a device must remember besides its journal. Each part is defined, and changed, in the folder that
// owns it.

import type { Bytes } from "../bytes.js";
import type { SubgroupState } from "../conversation/subgroup.js";
import type { Venue } from "../format/statement.js";
import { newMembershipState, type MembershipState } from "../membership/membership.js";
import { newRoomState, type RoomState } from "../membership/room-channel.js";
import { emptyRoster, type RosterRecord } from "../roster/record.js";
import type { SelfState } from "../roster/self.js";
import type { Order } from "./orders.js";

/** The version of the saved state. migration.ts converts the earlier ones. */
export const FORMAT = 3;

export interface State extends SelfState {
  format: typeof FORMAT;
  enrolment: Enrolment;
  roster: RosterRecord;
  room: RoomState;
  membership: MembershipState;
  conversations: SubgroupState[];
  files: FilesState;
}

/** The invite by which the relay has admitted this device. */
export interface Enrolment {
  /** The token of the invite with which this device came. */
  token: Bytes;
  /** The seat that this device is taking, until the relay is known to have admitted it. */
  seat?: Seat | undefined;
  /**
   * The seat once it is taken. Until the invite expires, asking for it again tells a removal from a restored relay,
   * which has forgotten the seat.
   */
  takenSeat?: Seat | undefined;
}

/** One use of an invite. The relay recognises a repeated attempt to take it by the nonce. */
export interface Seat {
  code: string;
  nonce: Bytes;
  /** When the invite expires, by the relay's clock. */
  expiresAt?: number;
}

/** The state of a device that is not a member yet. `key` is its public key. */
export function newState(self: Omit<SelfState, "formerSeeds">, key: string, enrolment: Enrolment): State {
  return {
    format: FORMAT,
    ...self,
    formerSeeds: [],
    enrolment,
    roster: emptyRoster(key),
    room: newRoomState(self.group),
    membership: newMembershipState(),
    conversations: [],
    files: {},
  };
}

export interface FilesState {
  /**
   * The group in which this device stores its files if a member has taken over the room's retention chain. Only this
   * device has its retention key.
   */
  own?: Venue;
  /** The hosts' orders on files, once there are any. */
  orders?: readonly Order[];
  /** The group and the number of the manifest by which this host notices a restore (order-keeper.ts). */
  bookmark?: (Venue & { sequence: number }) | undefined;
}
