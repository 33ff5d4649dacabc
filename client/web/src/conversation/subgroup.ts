// A conversation among some of the room's members (docs/protocol/rooms.md).
//
// Its members are fixed when it starts, and the room says which of them are still there and which keys they have. Its
// MLS groups never change. Instead, each member that writes in an epoch of the room makes a new one, a *generation*. So
// a conversation needs no host and no agreement on commits, cannot split, and costs nothing while it is quiet.

import { hex, type Bytes } from "../bytes.js";
import { malformed } from "../error.js";
import { Channel, type Unsealed } from "../log/channel.js";
import type { ChannelState } from "../log/state.js";
import type { RoomChannel } from "../membership/room-channel.js";
import { groupIdOf } from "../mls/application.js";
import { Group } from "../mls/group.js";
import type { GroupParts } from "../mls/parts.js";
import type { Envelope } from "../relay/frames.js";
import type { RosterRecord } from "../roster/record.js";

export interface SubgroupState extends ChannelState {
  name: string;
  /** The members' keys, as they were when this device learned of the conversation. */
  listed: string[];
  /** The member that told this device of the conversation. */
  starter: string;
  /** The keys that are known to have been told of the conversation. */
  announced: string[];
  /** The generations whose messages can be read, in the order of their arrival. */
  generations: Generation[];
  /**
   * For each author, the counter of its last payload in this conversation, as its attestations in the room state it.
   * Once the conversation is up to date, a counter that has not arrived is shown as a gap, and the entries are cleared.
   */
  vouched: Record<string, number>;
  /**
   * Whether this device holds every generation that it has read and still needs. Releases up to 0.5.0 could delete one
   * that was in use, so their stores lack this field until the generations in the log have been joined again.
   */
  hasAllGenerations?: true;
}

/** An MLS group that one member, its maker, has created for its own messages in one epoch of the room. */
export interface Generation {
  /** The id of the MLS group, in hex. */
  id: string;
  mls: GroupParts;
  maker: string;
  /**
   * The room's epoch that the generation belongs to, which decides when it is deleted. The maker's messages state it.
   * Until one has been read, this is the epoch in which the generation arrived.
   */
  epoch: number;
  /** The `audience` for which this device has made the generation. It is missing if anybody else has made it. */
  madeFor?: string;
  /** The message with an own generation's Welcome, until the relay has stored it. */
  unpublished?: Bytes | undefined;
}

/**
 * The largest conversation in which members attest without having written. Attesting needs a generation, whose size
 * grows with the members.
 */
const ATTESTING_READERS_MAX = 8;

/** Caches the decoded form of each stored group. */
const groups = new WeakMap<GroupParts, Group>();

/** The channel of one conversation. */
export class Subgroup extends Channel<SubgroupState> {
  readonly isRoom = false;
  readonly mayPutBack = true;
  /** The id of the group at the relay, in hex. */
  readonly id: string;
  /** Set if a signal waits for a generation. */
  wantsKeys = false;

  /** Caches the members until the roster changes or somebody leaves, because they are needed several times a second. */
  private cachedParticipants: { record: RosterRecord; leavers: number; keys: string[]; members: string[] } | undefined;

  constructor(
    readonly room: RoomChannel,
    state: SubgroupState,
  ) {
    super(room.context, state);
    this.id = hex(state.group);
  }

  get members(): string[] {
    return this.participants.members;
  }

  /** The latest keys of the listed devices that are known to have been in the room, and are no members any more. */
  get formerMembers(): string[] {
    const { roster } = this.context;
    const keys = this.state.listed.map((key) => roster.currentKey(key));
    return keys.filter((key) => !this.members.includes(key) && roster.nameOf(key) !== undefined);
  }

  /** The latest keys of the devices that have not left. Some of them may no longer be in the room. */
  get currentKeys(): string[] {
    return this.participants.keys;
  }

  get isJoined(): boolean {
    return this.room.isJoined;
  }

  get isDeserted(): boolean {
    return this.members.length === 1 && this.formerMembers.length > 0;
  }

  get oldestEpoch(): number {
    return this.room.oldestEpoch;
  }

  /** Whether this is a direct message, which has two members and no name. */
  get isDirect(): boolean {
    return this.state.name === "" && this.state.listed.length === 2;
  }

  /** Whether this device has said that it leaves, and has nothing left to send, including that announcement. */
  get hasLeft(): boolean {
    return this.state.leaving === "announced" && !this.hasUnsent;
  }

  /**
   * Whether nothing can happen here: this device has left, or it has read all that the others wrote before they went.
   */
  get isOver(): boolean {
    const { roster, self } = this.context;
    const { leaving, listed, readEpoch } = this.state;
    // While this device has something to send, only its own completed leaving ends the conversation.
    if (leaving || this.hasUnsent || this.wantsKeys) return this.hasLeft;
    const mayStillWrite = (key: string) => key !== self.key && roster.may(key, "write", readEpoch);
    // A conversation that this device has always had to itself stays open, and so does one that has not been read yet.
    return listed.length > 1 && readEpoch > 0 && !this.currentKeys.some(mayStillWrite);
  }

  /** Whether `vouched` has counters that are still to be compared with what this device has read. */
  get hasVouchers(): boolean {
    return Object.keys(this.state.vouched).length > 0;
  }

  /**
   * Whether the conversation must catch up because a member has been removed from the room. Only after that can this
   * device refuse the member's further messages without losing its last ones.
   */
  get needsBarrier(): boolean {
    const { roster } = this.context;
    const { listed, readEpoch } = this.state;
    return readEpoch < roster.record.lastRemoval && !listed.every((key) => roster.has(key));
  }

  get mayWrite(): boolean {
    return this.room.mayWrite && !this.hasLeft;
  }

  /**
   * Whether this device attests here: not when alone, and in a large conversation only if it has a generation anyway.
   */
  get mayAttest(): boolean {
    const { length } = this.members;
    return length > 1 && (length <= ATTESTING_READERS_MAX || this.own !== undefined);
  }

  /** Identifies the current epoch and members. A generation that was made for another audience is not written to. */
  get audience(): string {
    return [this.context.roster.epochId, ...this.members].join();
  }

  /**
   * The generation that this device has made for the current audience. It never writes to another member's, because the
   * maker knows its keys even after leaving, and could have left a member out.
   */
  get own(): Generation | undefined {
    const { audience } = this;
    return this.state.generations.findLast(({ madeFor }) => madeFor === audience);
  }

  /** The group to encrypt for. There is none until the relay has its Welcome, without which nobody could decrypt. */
  get writingGroup(): Group | undefined {
    const { own } = this;
    return own && !own.unpublished ? groupOf(own) : undefined;
  }

  /** The groups whose keys may open a signal: all members' generations of the current epoch. */
  get signalGroups(): Group[] {
    return this.state.generations.filter(({ epoch }) => epoch === this.epoch).map(groupOf);
  }

  /**
   * Leaves the conversation without telling the others, and drops all that is unsent. This is for a group that the
   * relay refuses for good. Call this inside `Turns.change`.
   */
  giveUp(): void {
    Object.assign(this.state, { sealed: [], drafts: [], notes: [], reset: undefined, leaving: "announced" });
  }

  /**
   * Whether the device that has or had this key is listed and has not left. Once this device has left, that is false
   * for every key.
   */
  includes(key: string): boolean {
    return !this.hasLeft && this.currentKeys.includes(this.context.roster.currentKey(key));
  }

  /** Whether the device with this key has ever been a member. */
  lists(key: string): boolean {
    const { roster } = this.context;
    return this.state.listed.some((listed) => roster.currentKey(listed) === roster.currentKey(key));
  }

  attests(member: string): boolean {
    return this.room.attests(member);
  }

  /** Encrypts with this device's generation, and deletes the used key from it. `writingGroup` must exist. */
  async encrypt(plaintext: Bytes): Promise<Bytes> {
    const generation = this.own as Generation;
    const { group, ciphertext } = await groupOf(generation).encrypt(plaintext);
    generation.mls = partsOf(group);
    return ciphertext;
  }

  /** Whether this device has joined the generation that an envelope is encrypted for. */
  hasReached(envelope: Envelope): boolean {
    return this.generationOf(envelope) !== undefined;
  }

  /**
   * Decrypts an envelope. Its key is deleted only by `useKey`, which returns `false` if it is gone already. The caller
   * first rules out a replay, by which another member could use up the key of the author's next message.
   */
  async unseal(envelope: Envelope): Promise<Unsealed> {
    const generation = this.generationOf(envelope);
    if (!generation) throw malformed("a message for a generation that this device lacks");
    // The envelope states the room's epoch. The generation's MLS group has an epoch of its own, which never changes.
    const decrypted = await groupOf(generation).decrypt(envelope.ct, groupOf(generation).epoch);

    // The author is checked for each message, because a generation's maker can put anybody's leaf into it.
    const author = decrypted.sender.device;
    if (!this.lists(author)) throw malformed("a message from somebody who is not in the conversation");

    const useKey = () => {
      const after = groupOf(generation).afterReading(decrypted);
      if (!after) return false;
      generation.mls = partsOf(after);
      // Only the maker may say which epoch the generation belongs to, or another member could have it deleted early.
      if (author === generation.maker) generation.epoch = envelope.epoch;
      return true;
    };
    return { author, plaintext: decrypted.plaintext, useKey };
  }

  /** The latest `keys` of the devices that have not left, and those of them that are still `members` of the room. */
  private get participants() {
    const { roster } = this.context;
    const { record } = roster;
    const { leavers, listed } = this.state;
    if (this.cachedParticipants?.record === record && this.cachedParticipants.leavers === leavers.length)
      return this.cachedParticipants;

    const left = leavers.map((key) => roster.currentKey(key));
    const keys = listed.map((key) => roster.currentKey(key)).filter((key) => !left.includes(key));
    const members = this.room.members.filter((member) => keys.includes(member));
    this.cachedParticipants = { record, leavers: leavers.length, keys, members };
    return this.cachedParticipants;
  }

  /** Finds the generation whose MLS group an envelope's ciphertext names in its unencrypted header. */
  private generationOf({ ct }: Envelope): Generation | undefined {
    const id = groupIdOf(ct);
    return id && this.state.generations.find((generation) => generation.id === hex(id));
  }
}

/** Returns the stored form of a group, and caches the group for `groupOf`. */
export function partsOf(group: Group): GroupParts {
  const parts = group.toParts();
  groups.set(parts, group);
  return parts;
}

/** Returns a generation's MLS group. It is decoded on first use, so that quiet conversations do not slow the start. */
function groupOf({ mls }: Generation): Group {
  const group = groups.get(mls) ?? Group.fromParts(mls);
  groups.set(mls, group);
  return group;
}
