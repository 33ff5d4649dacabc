// The requests that both the calls of the API and a host's duties make for an order.

import { unhex } from "../bytes.js";
import { isRefusal } from "../error.js";
import { writeOrder, type Subject } from "../format/order.js";
import type { Venue } from "../format/statement.js";
import { holdsChain } from "../log/retention.js";
import type { Connection } from "../relay/connection.js";
import { GROUP_UNKNOWN, NOT_ADMITTED, Tag } from "../relay/frames.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { Device } from "./device.js";
import { claimGroups } from "./groups.js";

export class OrderSteps {
  constructor(
    private readonly device: Device,
    private readonly connection: Connection,
    private readonly options: ConnectOptions,
  ) {}

  /** A group, given in hex, with the room's shared retention key. */
  venueOf(group: string): Venue {
    return { group: unhex(group), retentionSeed: this.device.state.retentionSeed };
  }

  /** Claims a group for the workspace. */
  claim({ group }: Venue): Promise<void> {
    return claimGroups(this.connection, this.device.state, this.options, [group]);
  }

  /** Makes requests about a group. If a restored relay has forgotten it, this claims it and makes them again. */
  async inGroup<T>(venue: Venue, requests: (connection: Connection, venue: Venue) => Promise<T>): Promise<T> {
    try {
      return await requests(this.connection, venue);
    } catch (error) {
      if (!isRefusal(error, GROUP_UNKNOWN)) throw error;
    }
    await this.claim(venue);
    return requests(this.connection, venue);
  }

  /** Whether a files group takes new files. It does not if a member has taken its chain, or another workspace its id. */
  async takesFiles(venue: Venue): Promise<boolean> {
    try {
      return await this.inGroup(venue, holdsChain);
    } catch (error) {
      if (isRefusal(error, NOT_ADMITTED)) return false;
      throw error;
    }
  }

  /** Publishes an order with this host's half, and with all that this device knows of its record. */
  async publish(subject: Subject): Promise<void> {
    const { orders, room, self, turns } = this.device;
    const { order, message } = await writeOrder(room.venue, self.identity, subject, orders.find(subject)?.stored);
    await this.connection.post({ tag: Tag.HANDSHAKE, fields: [room.state.group, 0, message] });
    // The order comes back with the log too. But a relay that withheld it must not be sent it again and again.
    await turns.changeIfNeeded(() => orders.take(order));
  }
}
