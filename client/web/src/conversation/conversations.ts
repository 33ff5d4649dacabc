// A device's list of conversations. Whoever starts one *announces* it to its members, in a payload of the room that
// only they can decrypt. The methods that change the list run inside a change.

import { equal, type Bytes } from "../bytes.js";
import { deriveKey, random, sharedSecret } from "../crypto.js";
import { RoomError } from "../error.js";
import { openAnnouncement, sealAnnouncement } from "../format/notes.js";
import { Kind } from "../format/payload.js";
import { limits } from "../limits.js";
import { newChannelState } from "../log/state.js";
import type { RoomChannel } from "../membership/room-channel.js";
import { Subgroup, type SubgroupState } from "./subgroup.js";

export class Conversations {
  /** All conversations, oldest first. None is ever dropped, because the journal refers to each by its index. */
  readonly all: Subgroup[];

  constructor(
    private readonly saved: SubgroupState[],
    private readonly room: RoomChannel,
  ) {
    this.all = saved.map((state) => new Subgroup(room, state));
  }

  /** The conversations in which something can still happen. */
  get active(): Subgroup[] {
    return this.all.filter((subgroup) => !subgroup.isOver);
  }

  /**
   * The active conversations to subscribe to. If a connection cannot hold all, those that are being left come first.
   * Then each starter gets a place in turn, so that no member can crowd out another's conversations.
   */
  get followed(): Subgroup[] {
    const { active } = this;
    if (active.length <= limits.conversationsFollowed) return active;

    const counts = new Map<string, number>();
    const ranked = active.map((subgroup) => {
      const { leaving, starter } = subgroup.state;
      const rank = counts.get(starter) ?? 0;
      counts.set(starter, rank + 1);
      return { subgroup, rank: leaving ? -1 : rank };
    });
    ranked.sort((a, b) => a.rank - b.rank);
    return ranked.slice(0, limits.conversationsFollowed).map(({ subgroup }) => subgroup);
  }

  /** What to tell the device's owner if a connection has no room for all its conversations. */
  get problem(): RoomError | undefined {
    // The first test only spares most devices the work of finding the active conversations.
    if (this.all.length <= limits.conversationsFollowed || this.active.length <= limits.conversationsFollowed)
      return undefined;
    const message = `This device is in over ${limits.conversationsFollowed} conversations, and cannot follow the newest. Leave some.`;
    return new RoomError("waiting", message, { retryable: true });
  }

  /**
   * Whether an announcement has not reached the relay yet. Messages wait for that, or one could be stored in a
   * conversation that its readers never learn of.
   */
  get isAnnouncing(): boolean {
    const { notes, sealed } = this.room.state;
    return [...notes, ...sealed.map(({ note }) => note)].some((note) => note?.kind === Kind.CONVERSATION);
  }

  /** Starts a conversation with other members, or returns the direct message that this device has with one already. */
  async start(keys: string[], name: string): Promise<Subgroup> {
    const { self } = this.room.context;
    const others = [...new Set(keys)].filter((key) => key !== self.key);
    // Looking the keys up checks every member. Only a direct message, which has one partner and no name, uses the
    // result.
    const [sealKey] = others.map((key) => this.sealKeyOf(key));
    const partner = name === "" && others.length === 1 ? others[0] : undefined;
    const existing = this.all.find((subgroup) => partner && subgroup.isDirect && subgroup.includes(partner));
    if (existing) return existing;

    if (this.active.filter(({ state }) => self.isOwn(state.starter)).length >= limits.conversationsFollowed) {
      throw new RoomError(
        "invalid",
        `This device is in ${limits.conversationsFollowed} conversations of its own. Leave one first.`,
      );
    }

    const secret = partner && sealKey ? await this.secretWith(sealKey) : random(32);
    return this.add(deriveKey("conversation id", secret), name, [self.key, ...others], self.key);
  }

  /**
   * Whether a member has not been told of the conversation under its present key. A readmitted one is told again. A
   * device that has said that it leaves tells nobody.
   */
  needsAnnouncing(subgroup: Subgroup): boolean {
    const { announced, leaving } = subgroup.state;
    return leaving !== "announced" && subgroup.members.some((member) => !announced.includes(member));
  }

  /** Queues the conversation's announcement in the room's outbox, encrypted for each of its members. */
  async announce(subgroup: Subgroup): Promise<void> {
    const { room } = this;
    const { members, currentKeys, state } = subgroup;

    // This device is told too, for the case that an older copy of its store is restored.
    const sealKeys = members.flatMap((member) => room.leafOf(member)?.profile?.sealKey ?? []);
    const announcement = { group: state.group, name: state.name, listed: currentKeys, told: members };
    room.state.notes.push(await sealAnnouncement(announcement, sealKeys));
    state.announced = [...members];
  }

  /** Marks all conversations as unannounced. A readmission needs that, because it drops the unsent announcements. */
  announceAgain(): void {
    for (const { state } of this.all) state.announced = [];
  }

  /** Adds the conversation in an announcement, if that lists this device and its author. Throws if it is malformed. */
  async receiveAnnouncement(author: string, body: Bytes): Promise<void> {
    const { room } = this;
    const { roster, self } = room.context;
    // Each encrypted copy costs a trial decryption, so their number is bounded, with a margin for members that have
    // gone.
    const copiesMax = 2 * room.members.length;
    const announcement = await openAnnouncement(body, self.identity.sealSeed, copiesMax);
    if (!announcement) return;

    const { group, name, listed, told } = announcement;
    const listsSelf = listed.some((member) => roster.currentKey(member) === self.key);
    // A conversation must not have the room's own id, or it would be handed the room's frames.
    if (!listsSelf || !listed.includes(author) || equal(group, room.state.group)) return;

    // A known conversation keeps its list, so nobody can add members by announcing it again.
    let subgroup = this.all.find(({ state }) => equal(state.group, group));
    if (
      !subgroup &&
      this.all.filter(({ state }) => state.starter === author).length >= limits.conversationsPerStarter
    ) {
      return room.diagnose("a member has started more conversations than this device takes up");
    }
    subgroup ??= this.add(group, name, listed, author);

    // Only a member of the conversation is believed about who has been told, which spares this device telling them.
    if (!subgroup.includes(author)) return;
    const { members, state } = subgroup;
    state.announced = members.filter((member) => state.announced.includes(member) || told.includes(member));
  }

  /**
   * Returns the HPKE key of a member for a new conversation. Throws if it is no member, or its app has no
   * conversations.
   */
  private sealKeyOf(key: string): Bytes {
    const { roster } = this.room.context;
    if (!roster.may(key, "read")) throw new RoomError("invalid", "That device is not a member of the room.");
    const profile = this.room.leafOf(key)?.profile;
    if (!profile?.conversationPackage) {
      throw new RoomError(
        "invalid",
        `The app of ${roster.nameOf(key) ?? ""} has no conversations. Ask them to update it.`,
      );
    }
    return profile.sealKey;
  }

  /**
   * Computes the secret from which a direct message's id is derived. Both members get the same and nobody else can, so
   * two who start it at once end up in one conversation.
   */
  private async secretWith(sealKey: Bytes): Promise<Bytes> {
    try {
      return await sharedSecret(this.room.context.self.identity.sealSeed, sealKey);
    } catch (cause) {
      throw new RoomError("invalid", "This member's keys are damaged, so it cannot get direct messages.", { cause });
    }
  }

  /** Creates and saves a conversation, whose history begins with the notice that this device has joined. */
  private add(group: Bytes, name: string, listed: string[], starter: string): Subgroup {
    const { self } = this.room.context;
    const state: SubgroupState = {
      ...newChannelState(group),
      name,
      listed,
      starter,
      announced: [],
      generations: [],
      vouched: {},
      hasAllGenerations: true,
    };
    const subgroup = new Subgroup(this.room, state);
    this.saved.push(state);
    this.all.push(subgroup);

    subgroup.appendNotice("joined", self.key, starter === self.key ? undefined : starter);
    return subgroup;
  }
}
