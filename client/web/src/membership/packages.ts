// The key package that each member offers in its leaf, so that others can put it into a conversation while it is away.
// It is replaced whenever the member replaces its keys in the room. The methods that change the list run inside a
// change.

import { equal } from "../bytes.js";
import type { Identity } from "../crypto.js";
import { newKeyPackage, type Claims, type KeyPackageSecrets } from "../mls/leaf.js";
import type { RoomChannel } from "./room-channel.js";

export interface PackagesState {
  /**
   * This device's key packages for conversations, with their private keys, oldest first. The list has the one that its
   * leaf offers, one from a pending commit, and earlier ones, for which a Welcome may still be unread. `retiredIn` is
   * the first epoch in which the leaf did not offer the package.
   */
  kept: (KeyPackageSecrets & { retiredIn?: number | undefined })[];
}

/** The package with which a key joins the room, and the one for conversations that its leaf offers. */
export interface JoinPackages {
  keyPackage: KeyPackageSecrets;
  conversationPackage: KeyPackageSecrets;
}

/**
 * Makes a key package for conversations. `null` leaves out the *profile*, the extension in which a leaf of the room
 * offers this package.
 */
export function newConversationPackage(identity: Identity, name: string): Promise<KeyPackageSecrets> {
  return newKeyPackage(identity, name, null);
}

/** Makes the key package for joining the room. Its leaf's profile contains a second one, for conversations. */
export async function newJoinPackages(identity: Identity, name: string, claims: Claims): Promise<JoinPackages> {
  const conversationPackage = await newConversationPackage(identity, name);
  const keyPackage = await newKeyPackage(identity, name, {
    ...claims,
    conversationPackage: conversationPackage.message,
  });
  return { keyPackage, conversationPackage };
}

export class Packages {
  constructor(
    private readonly state: PackagesState,
    private readonly room: RoomChannel,
  ) {}

  get newestFirst(): KeyPackageSecrets[] {
    return this.state.kept.toReversed();
  }

  /** Saves a package with its private keys, so that this device can open the Welcomes that are made for it. */
  keep(keyPackage: KeyPackageSecrets): void {
    this.state.kept.push({ ...keyPackage });
  }

  /**
   * Marks all packages as retired, except the one that the leaf offers in the new epoch. They are not deleted yet,
   * because a Welcome for one of them may still be unread.
   */
  noteEpoch(): void {
    const { context, epoch } = this.room;
    const offered = this.room.leafOf(context.self.key)?.profile?.conversationPackage;
    for (const kept of this.state.kept) {
      const isOffered = offered !== undefined && equal(kept.message, offered);
      // A retired package keeps its epoch, unless a readmission has taken this device back to a lower one.
      kept.retiredIn = isOffered ? undefined : Math.min(kept.retiredIn ?? epoch, epoch);
    }
  }

  /** Whether a package is still kept that this device has offered only before `epoch`. */
  hasAnyBefore(epoch: number): boolean {
    return this.state.kept.some(({ retiredIn = Infinity }) => retiredIn <= epoch);
  }

  /** Deletes the packages that were offered only before `epoch`. Every conversation must have been read that far. */
  forgetBefore(epoch: number): void {
    if (!this.hasAnyBefore(epoch)) return;
    this.state.kept = this.state.kept.filter(({ retiredIn = Infinity }) => retiredIn > epoch);
    // The whole state is written anew, so that the private keys leave the store.
    this.room.context.storage.rewrite();
  }
}
