// The room's own channel. It holds the MLS group, and decides how long the keys of past epochs live.

import type { Bytes } from "../bytes.js";
import { limits } from "../limits.js";
import { Channel, PAST_EPOCH_LIFE_MS, type Context, type Unsealed } from "../log/channel.js";
import { newChannelState, type ChannelState } from "../log/state.js";
import { Group } from "../mls/group.js";
import type { Leaf } from "../mls/leaf.js";
import type { GroupParts } from "../mls/parts.js";
import type { Envelope } from "../relay/frames.js";

export interface RoomState extends ChannelState {
  /** The MLS group as of the last save. */
  mls?: GroupParts | undefined;
  /** Set once a commit has removed this device. */
  isRemoved: boolean;
  /** When this device finished reading each of the past epochs whose keys it has. */
  leftAt: Record<number, number>;
  /** When this device next replaces its keys. While it is missing, the keys may be unsafe and nothing is written. */
  renewAt?: number | undefined;
  /** The first epoch for which a commit has come too early. The handshake log is read again once it has begun. */
  revisitEpoch?: number | undefined;
  /** This device's commit for the current epoch, until the relay's order shows whether it has won. */
  ownCommit?: OwnCommit | undefined;
}

/** A commit that this device has made, and whose epoch it has not entered yet. */
export interface OwnCommit {
  message: Bytes;
  /** The group and the hosts as they will be if the commit wins. */
  mls: Bytes;
  hosts: readonly string[];
  welcome?: Bytes | undefined;
}

/**
 * What the channel needs to know from `Rejoin`: whether the device is out of step, and whether a split is the cause.
 */
export interface Step {
  readonly isOutOfStep: boolean;
  readonly isOutranked: boolean;
}

export function newRoomState(group: Bytes): RoomState {
  return { ...newChannelState(group), earlier: [], isRemoved: false, leftAt: {} };
}

/** Caches the members' keys for each list of leaves. */
const keysByLeaves = new WeakMap<Leaf[], string[]>();

export class RoomChannel extends Channel<RoomState> {
  readonly isRoom = true;
  readonly isDeserted = false;
  /** The room's MLS group, once this device is a member. */
  group: Group | undefined;
  private savedGroup: Group | undefined;

  constructor(
    context: Context,
    state: RoomState,
    private readonly step: () => Step,
  ) {
    super(context, state);
    this.group = state.mls && Group.fromParts(state.mls);
    this.savedGroup = this.group;
  }

  get members(): string[] {
    if (!this.group) return [];
    const leaves = this.group.members;
    const keys = keysByLeaves.get(leaves) ?? leaves.map(({ device }) => device);
    keysByLeaves.set(leaves, keys);
    return keys;
  }

  get isJoined(): boolean {
    return this.group !== undefined;
  }

  /** Whether the current epoch's keys are fit to encrypt with: they are the room's, and no removed device has them. */
  get mayWrite(): boolean {
    // `renewAt` is unset while this device's keys must be renewed first. `unwanted` are members that await their
    // removal.
    const { renewAt, isRemoved } = this.state;
    const isSafe = renewAt !== undefined && this.context.roster.unwanted.length === 0;
    return this.isJoined && isSafe && !isRemoved && !this.step().isOutOfStep;
  }

  /** Whether this device sends attestations, which is pointless while it is alone. */
  get mayAttest(): boolean {
    return this.members.length > 1;
  }

  /**
   * Whether to publish again what the relay has lost. The losing side of a split must not, or others might follow it.
   */
  get mayPutBack(): boolean {
    return !this.step().isOutranked;
  }

  get oldestEpoch(): number {
    return Math.min(this.epoch, ...(this.group?.pastEpochs ?? []));
  }

  /** The group to encrypt for. There is none while an own commit is pending, because the epoch is about to end. */
  get writingGroup(): Group | undefined {
    return this.state.ownCommit ? undefined : this.group;
  }

  /** The groups whose keys open signals. Those are short-lived, so the current epoch is enough. */
  get signalGroups(): Group[] {
    return this.group ? [this.group] : [];
  }

  /** Whether `expireKeys` has keys of a past epoch to delete. */
  get hasExpiredKeys(): boolean {
    return Object.values(this.state.leftAt).some(isExpired);
  }

  leafOf(key: string): Leaf | undefined {
    return this.group?.member(key);
  }

  /** Always true, because even a member that has said that it leaves is in the room until a host has removed it. */
  includes(): boolean {
    return true;
  }

  /** Whether a member's client sends attestations, as all do that put the profile extension into their leaf. */
  attests(member: string): boolean {
    return this.leafOf(member)?.profile !== undefined;
  }

  async encrypt(plaintext: Bytes): Promise<Bytes> {
    const { group, ciphertext } = await (this.group as Group).encrypt(plaintext);
    this.group = group;
    return ciphertext;
  }

  /** Whether this device has applied the commits up to an envelope's epoch. */
  hasReached({ epoch }: Envelope): boolean {
    return epoch <= this.epoch;
  }

  /**
   * Decrypts an envelope. Its key is deleted only when the caller accepts it and calls `useKey`. Otherwise a member
   * could encrypt a replay under an author's next key, and so make that author's real message unreadable.
   */
  async unseal({ ct, epoch }: Envelope): Promise<Unsealed> {
    const decrypted = await (this.group as Group).decrypt(ct, epoch);
    const useKey = () => {
      const after = this.group?.afterReading(decrypted);
      if (after) this.group = after;
      return after !== undefined;
    };
    return { author: decrypted.sender.device, plaintext: decrypted.plaintext, useKey };
  }

  /**
   * Records that all envelopes from before `epoch` have been read, and deletes the keys that are now too far behind.
   */
  override passBarrier(epoch: number): void {
    const { state } = this;
    if (epoch <= state.readEpoch) return;
    super.passBarrier(epoch);
    this.forget((past) => past < state.readEpoch - limits.pastEpochs);
  }

  /**
   * Deletes the keys of past epochs whose lifetime is over, and starts the lifetime of those that have been read since.
   * Call this only inside a change and when the room is up to date, so that an absence costs no message.
   */
  expireKeys(): void {
    const { state } = this;
    this.forget((past) => isExpired(state.leftAt[past] ?? Infinity));

    const read = this.group?.pastEpochs.filter((past) => past < state.readEpoch) ?? [];
    state.leftAt = Object.fromEntries(read.map((past) => [past, state.leftAt[past] ?? Date.now()]));
  }

  /**
   * Copies the MLS group into the state before a save, since doing that for each message would slow a catch-up down.
   * Also marks the place in the handshake log as one that this release has read up to.
   */
  prepareSave(): void {
    if (this.group !== this.savedGroup) this.state.mls = this.group?.toParts();
    this.savedGroup = this.group;
    if (this.state.lastHandshake) this.state.lastHandshake.hasOrders = true;
  }

  /** Deletes the keys of the chosen past epochs, and has the whole state rewritten so that the store keeps no copy. */
  private forget(isDue: (epoch: number) => boolean): void {
    const epochs = this.group?.pastEpochs.filter(isDue) ?? [];
    if (epochs.length === 0) return;
    this.group = this.group?.forget(epochs);
    this.context.storage.rewrite();
  }
}

function isExpired(leftAt: number): boolean {
  return Date.now() - leftAt >= PAST_EPOCH_LIFE_MS;
}
