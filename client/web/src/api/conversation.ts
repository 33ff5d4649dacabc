// What an application can do in any conversation, be it the room itself or one among some of its members.

import { EMPTY, hex, wellFormed } from "../bytes.js";
import { Subgroup } from "../conversation/subgroup.js";
import type { TransferOptions } from "../device/meter.js";
import { RoomError } from "../error.js";
import { RESERVED_KINDS, type Content } from "../format/content.js";
import type { Attachment, Data, Entry, Message, Post } from "../format/entries.js";
import { SIGNAL_BYTES_MAX } from "../live/app-signals.js";
import type { Channel } from "../log/channel.js";
import type { Events } from "./listeners.js";
import type { Runtime } from "./runtime.js";

const KIND_LENGTH_MAX = 64;
const PAGE_ENTRIES = 100;

export interface Member {
  /** The device's public key in hex, which is its identity. */
  device: string;
  name: string;
  /** Whether the member may invite and remove others. */
  isHost: boolean;
  isOnline: boolean;
  isInCall: boolean;
  /**
   * The id of the invite with which the device has come, which a readmission does not change. Only the hosts that knew
   * that invite have it. Unlike the name, the member cannot choose it.
   */
  invite?: string;
  /** What this device has ordered for the member as a host, and has not carried out yet, as while it is offline. */
  pending?: "removal" | "promotion";
}

export interface SendFileOptions extends TransferOptions {
  /** Called when the relay has the file, before its message is in the history. An app can keep its own copy for that. */
  onUploaded?: ((file: Attachment) => unknown) | undefined;
}

/** Messages among the members of a room, or among some of them. */
export class Conversation {
  constructor(
    protected readonly runtime: Runtime,
    private readonly channel: Channel,
  ) {}

  /** The conversation's id, which is the same on every device. */
  get id(): string {
    return hex(this.channel.state.group);
  }

  /** The name that the conversation was started with. It is empty for the room and for a direct message. */
  get name(): string {
    return this.channel instanceof Subgroup ? this.channel.state.name : "";
  }

  /** The members, including this device. The relay has no say in this list. */
  get members(): Member[] {
    const { device, progress, session } = this.runtime;
    // A device that is not online itself cannot know who is, and shows no other member as online or in the call.
    const isOnline = progress.status === "online";
    const beingRemoved = device.roster.certainlyUnwanted;
    return this.channel.members.map((key) => {
      const invite = device.membership.invites.guests.inviteOf(key);
      const member: Member = {
        ...this.channel.describe(key),
        isHost: device.roster.may(key, "host"),
        isOnline: isOnline && (key === device.self.key || session.presence.isPresent(key)),
        isInCall: (isOnline || key === device.self.key) && session.calls.includes(key),
        ...(invite && { invite }),
      };
      if (beingRemoved.includes(key)) member.pending = "removal";
      else if (!member.isHost && device.membership.commits.isPromoting(key)) member.pending = "promotion";
      return member;
    });
  }

  /** The devices that a conversation was started with, and that have left it or the room. For the room, it is empty. */
  get formerMembers(): Pick<Member, "device" | "name">[] {
    const { channel } = this;
    return channel instanceof Subgroup ? channel.formerMembers.map((key) => channel.describe(key)) : [];
  }

  /**
   * Adds a listener, and returns the function that removes it. As with an `EventTarget`, a listener gets the events
   * after the current one, and none once it is removed. Its promise is not awaited, and an error that it throws is
   * reported as uncaught. Each message comes in a task of its own, and one `change` follows those that were saved together.
   */
  on<Name extends keyof Events>(name: Name, listener: Events[Name]): () => void {
    return this.runtime.listenersOf(this.channel)[name].add(listener as () => unknown);
  }

  /**
   * Returns the last `limit` entries, or those before an entry, oldest first.
   *
   * All devices have the messages in this order, in which each follows all that its author had when writing it. So a
   * message that was written offline can appear among older ones. Notices and gaps are each device's own.
   */
  async page({ before, limit = PAGE_ENTRIES }: { before?: Entry | undefined; limit?: number } = {}): Promise<Entry[]> {
    const { context, history } = this.channel;
    // The negated test also refuses `NaN`.
    if (!(limit >= 1)) throw new RoomError("invalid", "A page must have at least one entry.");

    const reading = context.turns.read(async () => {
      // Each conversation counts its ids from 0, so the time is compared too, to recognise an entry from another one.
      const [own] = before && Number.isInteger(before.id) ? await history.range(before.id, before.id + 1) : [];
      if (own?.at !== before?.at) throw new RoomError("invalid", "This entry is not from this conversation.");
      const entries = await history.page(own?.id, Math.floor(limit));
      this.runtime.device.orders.dateFiles(entries);
      return entries;
    });
    return this.runtime.progress.duringRead(reading);
  }

  /**
   * Saves a message of up to 64 KiB and sends it. Resolves when the relay has stored it, however long this device is
   * offline. Until then, `page` shows it as `pending`. If all the others go meanwhile, it becomes `undelivered`.
   *
   * A message that is in `page` is sent even if the call rejects with `closed`, once the room is opened again. If 4 MiB
   * are pending in this conversation, a further message is not saved, and the call rejects with `unreachable`.
   */
  async send(text: string): Promise<Message> {
    // JavaScript lets a caller pass anything, which would arrive as an empty text.
    if (typeof text !== "string") throw new RoomError("invalid", "A message must be a string. Use sendData for bytes.");
    return (await this.post({ type: "message", text: wellFormed(text) })) as Message;
  }

  /** Like `send`, for a message of a kind that the app defines. A kind has 1 to 64 characters. */
  async sendData(kind: string, data: Uint8Array): Promise<Data> {
    const copy = checkedCopy(kind, data);
    return (await this.post({ type: "data", kind: wellFormed(kind), data: copy })) as Data;
  }

  /**
   * Encrypts and uploads a file of at most 50 MiB, and then sends it like a message. Files that are sent at once arrive
   * in the order in which their uploads end. Once begun, it waits out an outage and the relay's limit on requests.
   * After a failure or an abort, pass the same `File` again, so that the relay does not reserve its storage twice.
   *
   * If `signal` is aborted before the message is in the outbox, the call rejects with `aborted`, and nothing is posted.
   * A message in the outbox cannot be withdrawn, so the call then resolves at once with the `pending` message.
   *
   * `onProgress` gets the bytes as they leave in Node, and in a browser unless the room has `fileOrigins`.
   */
  async sendFile(file: File, options: SendFileOptions = {}): Promise<Message> {
    const { runtime } = this;
    const isFile =
      typeof (file as Partial<File> | undefined)?.name === "string" && typeof file.arrayBuffer === "function";
    if (!isFile) throw new RoomError("invalid", "Only a File can be sent. Wrap bytes in one, with a name.");

    const attachment = await runtime.transfer("a file to be sent", options, () => runtime.files.upload(file, options));
    const uploaded = { ...attachment };
    runtime.device.orders.dateFile(uploaded, Date.now());
    // The listener's own errors must not keep the message from being sent.
    queueMicrotask(() => options.onUploaded?.(uploaded));
    return (await this.post({ type: "message", text: "", file: attachment }, options.signal)) as Message;
  }

  /**
   * Sends a transient signal of up to 2 KiB, such as "is typing", to the members who are online. It is not stored, and
   * may be lost. A device sends five at once, and then one every 1.5 s. Of those that have to wait, only the last of
   * each kind is sent.
   */
  signal(kind: string, data: Uint8Array = EMPTY): void {
    const copy = checkedCopy(kind, data);
    if (copy.length > SIGNAL_BYTES_MAX) throw new RoomError("invalid", "This signal is over 2 KiB. Use sendData.");
    this.runtime.session.signal(this.channel, kind, copy);
  }

  /** Leaves the conversation for good, after the pending messages have been sent. A direct message cannot be left. */
  async leave(): Promise<void> {
    const subgroup = this.channel;
    // `Room` overrides this method. A direct message exists only once for two members, and so could not be started
    // again.
    if (!(subgroup instanceof Subgroup) || subgroup.isDirect)
      throw new RoomError("invalid", "A direct message cannot be left.");
    await this.runtime.progress.change(() => (subgroup.state.leaving ??= "wished"));
    await this.runtime.progress.until("the relay to tell the others that it leaves", () => subgroup.hasLeft);
  }

  /** Puts a message into the outbox, and waits until the relay has stored it or `signal` is aborted. */
  private async post(content: Content, signal?: AbortSignal): Promise<Post> {
    const { channel } = this;
    const { progress, session } = this.runtime;
    if (!channel.isRoom && channel.state.leaving)
      throw new RoomError("invalid", "This device has left the conversation.");

    const message = await progress.during("its store", session.outboxOf(channel).add(content, signal));
    // A conversation that the relay refuses for good is left at once, and its unsent messages stay pending.
    const isGivenUp = () => channel instanceof Subgroup && channel.hasLeft;
    await progress.until("the relay to store a message", () => !message.pending || isGivenUp(), { signal });
    if (message.pending && isGivenUp())
      throw new RoomError("refused", "This message was not sent, because the relay refuses its conversation.");
    return message;
  }
}

/**
 * Validates an app's kind and bytes, and returns a copy of the bytes, which the app cannot change before they are sent.
 */
function checkedCopy(kind: string, data: Uint8Array): Uint8Array {
  if (typeof kind !== "string" || kind === "" || kind.length > KIND_LENGTH_MAX || kind.startsWith(RESERVED_KINDS)) {
    throw new RoomError("invalid", `A kind has 1 to 64 characters, and does not begin with ${RESERVED_KINDS}.`);
  }
  if (!(data instanceof Uint8Array)) throw new RoomError("invalid", "Data must be a Uint8Array. Encode a text first.");
  return new Uint8Array(data);
}
