// One device: it loads the state, hands each part of the library its share of it, and saves it after each change.

import { hex } from "../bytes.js";
import { Conversations } from "../conversation/conversations.js";
import { Diagnostics } from "../diagnostics.js";
import type { Entry } from "../format/entries.js";
import type { Channel, Context } from "../log/channel.js";
import { Ledgers } from "../log/ledger.js";
import { Membership } from "../membership/membership.js";
import type { RoomChannel } from "../membership/room-channel.js";
import { RelayClock } from "../relay/clock.js";
import { Roster } from "../roster/roster.js";
import { Self } from "../roster/self.js";
import { Storage, storeFailure } from "../store/storage.js";
import type { Store } from "../store/store.js";
import { Turns } from "../store/turns.js";
import { upgrade } from "./migration.js";
import { Orders } from "./orders.js";
import { Routing } from "./routing.js";
import type { State } from "./state.js";

/** An entry that is new in a channel's history. */
export interface AddedEntry {
  channel: Channel;
  entry: Entry;
}

export class Device implements Context {
  readonly roster: Roster;
  readonly turns: Turns;
  readonly ledgers: Ledgers;
  readonly clock = new RelayClock();
  readonly listener = new Routing(this);
  readonly membership: Membership;
  readonly room: RoomChannel;
  readonly conversations: Conversations;
  readonly orders: Orders;
  /** Called with the histories' new entries, once they are saved. It resolves when the listeners have been called. */
  onEntries: (added: AddedEntry[]) => Promise<void> = () => Promise.resolve();
  /** Whether new entries are being saved, and have not all been reported yet. */
  hasUnreported = false;

  private constructor(
    readonly state: State,
    readonly self: Self,
    readonly storage: Storage,
    readonly diagnostics: Diagnostics,
  ) {
    this.roster = new Roster(state);
    this.turns = new Turns(storage, () => this.save(), diagnostics.of("store"));
    this.ledgers = new Ledgers(storage);
    this.membership = new Membership(this, state.room, state.membership, () => this.channels);
    this.room = this.membership.room;
    this.conversations = new Conversations(state.conversations, this.room);
    this.orders = new Orders(state.files, hex(state.group), this.roster, this.clock);
  }

  /** Opens the store, and returns the device in it if it has one. */
  static async load(store: Store, diagnostics = new Diagnostics()): Promise<Device | undefined> {
    try {
      const storage = new Storage(store);
      const saved = await storage.open();
      if (saved === undefined) return undefined;

      const state = await upgrade(saved, storage);
      const device = new Device(state, await Self.of(state), storage, diagnostics);
      for (const channel of device.channels) await channel.reopen();
      return device;
    } catch (error) {
      const failure = storeFailure(error);
      // A store that is in use was never opened here, and closing it could release the lock of the room that has it.
      if (failure.code !== "store-in-use") await store.close();
      throw failure;
    }
  }

  /** A new device on an empty store that is open already. */
  static async of(store: Store, state: State, diagnostics = new Diagnostics()): Promise<Device> {
    return new Device(state, await Self.of(state), new Storage(store), diagnostics);
  }

  /** The room's channel, and then those of its conversations. */
  get channels(): Channel[] {
    return [this.room, ...this.conversations.all];
  }

  /**
   * Saves the state, and only then reports the new entries, so that the application sees none that a crash could lose.
   * Returns whether there was anything to save.
   */
  private async save(): Promise<boolean> {
    const added = this.channels.flatMap((channel) => channel.history.takeAdded().map((entry) => ({ channel, entry })));
    this.hasUnreported = added.length > 0;
    this.room.prepareSave();
    const hasSaved = await this.storage.save(this.state);

    await this.onEntries(added);
    this.hasUnreported = false;
    return hasSaved;
  }
}
