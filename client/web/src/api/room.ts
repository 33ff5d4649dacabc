// The library's main class: one device's view of one room.

import { equal, hex, wellFormed } from "../bytes.js";
import { Device } from "../device/device.js";
import { newDevice, takeSeat } from "../device/enrol.js";
import type { TransferOptions } from "../device/meter.js";
import type { FileExpiry } from "../device/orders.js";
import type { Session } from "../device/session.js";
import { Diagnostics, type Diagnostic } from "../diagnostics.js";
import { isRefusal, RoomError } from "../error.js";
import type { Attachment, Data, Entry, Message } from "../format/entries.js";
import { originOf, parseLink } from "../format/invite.js";
import type { Call, CallFrame } from "../live/call.js";
import type { Channel } from "../log/channel.js";
import { codeOf } from "../membership/rejoin.js";
import { NAME_LENGTH_MAX } from "../mls/leaf.js";
import { Connection } from "../relay/connection.js";
import { RATE_LIMIT_PAUSE_MS_MAX, RATE_LIMITED } from "../relay/frames.js";
import { formatCode, parseCode } from "../relay/records.js";
import type { ConnectOptions, Transport } from "../relay/transport.js";
import { failedStoresReleased } from "../store/lease.js";
import type { Store } from "../store/store.js";
import { closed } from "../store/turns.js";
import { Conversation, type Member } from "./conversation.js";
import { FileOrders, type FileStorage } from "./file-orders.js";
import type { Progress, Status } from "./progress.js";
import { notLetIn, Runtime } from "./runtime.js";
import { cancellable, unhandledMessages } from "./unhandled.js";

/**
 * How long `close` waits to tell the others that this device goes offline. Pending API calls fail after the same time
 * if the store hangs.
 */
const FAREWELL_MS = 1000;

export interface OpenOptions extends ConnectOptions {
  store: Store;
  /** The relay's address, if it is not the one in the invite's link. */
  relay?: string | undefined;
  /**
   * The only origins that files may be sent to and fetched from. By default, a relay with TLS may name any https
   * address, and one without any web address.
   */
  fileOrigins?: string[] | undefined;
  /** With `false`, `history` stays empty, so opening is as quick with a long history as with a short one. */
  keepHistory?: boolean | undefined;
  /** Called with whatever the library refuses or ignores, such as a commit or an envelope, and the reason. */
  onDiagnostic?: ((diagnostic: Diagnostic) => unknown) | undefined;
}

export interface JoinOptions extends OpenOptions {
  link: string;
  code: string;
  /** What the others see this device as, in at most 64 characters. The relay does not learn it. */
  name: string;
}

export interface Invite {
  /** Names the invite in `Room.invites`, and later in its guest's `Member.invite`. It lets nobody in. */
  id: string;
  /** The link holds a secret. Pass it on privately, and by another way than the code. */
  link: string;
  code: string;
  /** Unix milliseconds. */
  expiresAt: number;
}

/** An invite that can still be used. */
export interface OpenInvite {
  id: string;
  /** The key of the host that has made it. */
  issuer: string;
  /** Whether its guest becomes a host. */
  host: boolean;
  /** Unix milliseconds. */
  expiresAt: number;
}

/** A member's request to be let back in. */
export interface Readmission {
  /** The key that the device will have. */
  device: string;
  name: string;
  /** The code that the asking device shows. A stolen copy of it shows another. */
  code: string;
  /** The members that the asking device takes for removed. Letting it in removes them. */
  removes: string[];
}

/**
 * An end-to-end encrypted room, which is the conversation of all its members. It stays connected until it is closed.
 */
export class Room extends Conversation {
  private readonly self: Device;
  private readonly session: Session;
  private readonly progress: Progress;
  private readonly fileOrders: FileOrders;
  private readonly conversationsByChannel = new Map<Channel, Conversation>();
  private closing: Promise<void> | undefined;
  private isHandling = false;

  private constructor(runtime: Runtime) {
    super(runtime, runtime.device.room);
    this.self = runtime.device;
    this.session = runtime.session;
    this.progress = runtime.progress;
    this.fileOrders = new FileOrders(runtime);
    this.conversationsByChannel.set(this.self.room, this);
  }

  /**
   * Redeems an invite. A relay's first invite creates the room, with this device as its host. With a store that has
   * redeemed this invite before, it opens the room like `Room.open`, so a program can make the same call at each start.
   *
   * Resolves when the relay has admitted the device. Its status is then `waiting` until a host is online to let it in.
   */
  static async join(options: JoinOptions): Promise<Room> {
    const link = parseLink(options.link);
    if (options.relay) link.relay = originOf(options.relay);
    const name = options.name.trim();
    if (!name || name.length > NAME_LENGTH_MAX) throw new RoomError("invalid", "Enter a name of 1 to 64 characters.");
    const code = parseCode(options.code);
    if (!code)
      throw new RoomError("wrong-code", "A code has twelve letters and digits, like 28T5-CY4T-QKFF. Check it.");

    return Room.start(options, async (saved, diagnostics) => {
      const enrolment = saved?.state.enrolment;
      if (enrolment && !equal(enrolment.token, link.token)) {
        throw new RoomError("invalid", "This store holds a device from another invite. Use a new store for this one.");
      }
      // An interrupted attempt has not redeemed the invite yet. It goes on with this code, in case the saved one is
      // wrong.
      if (enrolment?.seat) enrolment.seat.code = code;
      const application = { link, code, name, store: options.store, diagnostics };
      return saved ?? Connection.during(link.relay, options, (connection) => newDevice(connection, application));
    });
  }

  /** Opens the room that a store holds. This works offline too. */
  static open(options: OpenOptions): Promise<Room> {
    return Room.start(options, (saved) => {
      if (!saved) throw new RoomError("no-room", "No room is saved here. Join one with an invite.");
      return Promise.resolve(saved);
    });
  }

  /**
   * Opens the store, lets `choose` take the saved device or make a new one, finishes redeeming its invite, and starts
   * the room. The store is closed again if any of that fails.
   */
  private static async start(
    options: OpenOptions,
    choose: (saved: Device | undefined, diagnostics: Diagnostics) => Promise<Device>,
  ) {
    const { store } = options;
    const fileOrigins = options.fileOrigins?.map(originOf);
    const diagnostics = new Diagnostics(options.onDiagnostic);
    await failedStoresReleased();
    const saved = await Device.load(store, diagnostics);
    try {
      const device = await choose(saved, diagnostics);
      if (options.relay) device.state.relay = originOf(options.relay);
      // `seat` is this device's claim to the invite, and is set until the relay has admitted the device.
      if (device.state.enrolment.seat)
        await Connection.during(device.state.relay, options, (connection) => takeSeat(device, connection));
      if (options.keepHistory !== false) await device.room.history.keepAll();
      return new Room(new Runtime(device, options, fileOrigins));
    } catch (error) {
      // The relay has turned this new device away, so it must not occupy the store.
      const isTurnedAway = error instanceof RoomError && ["wrong-code", "invite-used"].includes(error.code);
      try {
        if (isTurnedAway) await store.clear();
      } finally {
        await store.close();
      }
      throw error;
    }
  }

  /** This device's public key in hex. It changes when the device is readmitted. */
  get device(): string {
    return this.self.roster.record.self;
  }

  get status(): Status {
    return this.progress.status;
  }

  /**
   * Why the room has stopped, or what it or a call is waiting for, or else a warning. Unless it has stopped, it keeps
   * trying. A call that has not settled within two seconds shows here.
   */
  get problem(): RoomError | undefined {
    return this.progress.problem;
  }

  /**
   * This device's direct messages and group conversations, oldest first. The list has neither the room itself nor those
   * that the device has left or is leaving.
   */
  get conversations(): Conversation[] {
    return this.self.conversations.all
      .filter(({ state }) => !state.leaving)
      .map((subgroup) => this.conversationOf(subgroup));
  }

  /** For a host: the open invites of all hosts. */
  get invites(): OpenInvite[] {
    return this.self.membership.invites.usable.map(({ token, issuer = this.device, makesHost, expiresAt }) => ({
      id: hex(token),
      issuer,
      host: makesHost,
      expiresAt,
    }));
  }

  /** For a host: the requests of members that are out of step, and ask to be let back in. */
  get readmissions(): Readmission[] {
    return this.self.membership.readmissions.open.map(({ successor, name, removes }) => ({
      device: successor,
      name,
      code: codeOf(successor),
      removes,
    }));
  }

  /**
   * The room's entries since this device joined, in the order of their arrival. That may differ between devices, unlike
   * the order of `page`. Another member's message appears just before its listeners are called, so a view that takes
   * the history and adds a listener at the same moment gets each message once.
   */
  get history(): readonly Entry[] {
    return this.runtime.history.entries;
  }

  /** A code for members to compare. Those who see the same have the same keys and members. Every commit changes it. */
  get safetyCode(): string {
    return formatCode(hex(this.self.room.group?.authenticator.slice(0, 12) ?? new Uint8Array()));
  }

  /**
   * Waits until this device is a member, connected and up to date, and its listeners have had what it missed. It does
   * not wait for this device's pending messages.
   */
  async ready(): Promise<void> {
    const isReady = () => this.status === "online" && this.session.hasReadConversations && !this.self.hasUnreported;
    await this.progress.until("the room's latest messages", isReady);
  }

  /**
   * Starts a conversation of this device with these other members, who need not be online. With one member and no name,
   * it is the direct message with that member, which exists only once. Every other call makes a new conversation.
   * Nobody can be added later, or removed from just this conversation.
   *
   * This works offline too, but the device must have seen the members join, so wait for `ready` after opening the room.
   * The room's other members learn only that a conversation has started, and with how many devices.
   */
  async startConversation(devices: string[], name = ""): Promise<Conversation> {
    const { self } = this;
    if (!Array.isArray(devices) || typeof name !== "string" || name.length > NAME_LENGTH_MAX) {
      throw new RoomError("invalid", "A conversation needs a list of devices, and a name of at most 64 characters.");
    }
    if (!self.room.isJoined) throw notLetIn();
    return this.conversationOf(await this.progress.change(() => self.conversations.start(devices, wellFormed(name))));
  }

  /**
   * Yields the other members' messages in all conversations, from the first that this device has not handled, and then
   * waits for more. A message counts as handled when the loop asks for the next one. The loop ends when the room is
   * closed, and on the generator's `return()`, also while it waits. It throws `removed` once the device is shut out.
   */
  unhandled(): AsyncGenerator<{ message: Message | Data; conversation: Conversation }, void, undefined> {
    let isCancelled = false;
    const cancel = () => {
      isCancelled = true;
      this.self.turns.recheck();
    };
    return cancellable(
      this.handle(() => isCancelled),
      cancel,
    );
  }

  /**
   * Fetches, checks and decrypts the file of a message in any conversation. Once begun, it waits out an outage and the
   * relay's limit on requests, and goes on where it has stopped. If `signal` is aborted, it rejects with `aborted`.
   */
  download(file: Attachment, options: TransferOptions = {}): Promise<Uint8Array> {
    const { runtime } = this;
    return runtime.transfer("a file to arrive", options, () => runtime.files.download(file, options));
  }

  /** Asks the relay how much of the room's quota on files is used. That counts as one of a minute's 50 transfers. */
  storage(): Promise<FileStorage> {
    return this.fileOrders.storage();
  }

  /** For how long the relay keeps the files that are sent from now on, in any conversation. */
  get fileExpiry(): FileExpiry {
    return this.self.orders.fileExpiry;
  }

  /**
   * For a host: has the relay delete each future file after this many days, which are at least 30, or with `undefined`
   * keep it for ever. The files that have been sent keep the period that they had. Needs a connection.
   *
   * Resolves when the relay has the order. If the room has other hosts, `fileExpiry` is pending until one is online.
   */
  expireFiles(days: number | undefined): Promise<void> {
    return this.fileOrders.expireFiles(days);
  }

  /**
   * For a host: has the relay delete the file of a message in seven days, which cannot be undone. The message stays. The
   * file is downloaded first, to check that it is the message's own. One that expires within a week is left to that.
   *
   * Resolves when the relay has the order. If the room has other hosts, the seven days begin when one is online.
   */
  deleteFile(file: Attachment, options: TransferOptions = {}): Promise<void> {
    return this.fileOrders.deleteFile(file, options);
  }

  /**
   * Makes an invite for one device, valid for a week. The guest gets in while any host is online. Needs a connection.
   * Rejects with `refused` and the `relayCode` `quota/seats_exhausted` if the room has reached its limit on devices.
   * A relay takes 30 invites a minute, so a further one waits for the next minute.
   */
  async invite({ host = false }: { host?: boolean } = {}): Promise<Invite> {
    const invite = await this.issueInvite(host);
    await this.progress.until("the relay to pass an invite on to the other hosts", () => this.hasSentNotes);
    return invite;
  }

  /** Cancels an invite, given its link or its id. Resolves when the relay has revoked it. */
  async cancelInvite(linkOrId: string): Promise<void> {
    const { invites } = this.self.membership;
    // The room is read first, because another host may have let the guest in while this device was away.
    await this.runtime.writableConnection();
    await this.progress.change(() => {
      this.requireHost();
      invites.cancel(linkOrId);
    });

    // A room that is full or read-only takes no note for the other hosts, which then get it later.
    const isNoteBarred = () => this.session.writeRefusalsOf(["sending", "committing"]).length > 0;
    const isDone = () => !invites.chore.isPending && (this.hasSentNotes || isNoteBarred());
    await this.progress.untilCarriedOut("the relay to revoke an invite", isDone, ["admitting", "revoking"]);
  }

  /** The members that a host has invited or let in, itself or through others. They stay if it is removed. */
  admittedBy(device: string): Member[] {
    const keys = this.self.roster.admittedBy(device);
    return this.members.filter((member) => keys.includes(member.device) && member.device !== this.device);
  }

  /**
   * Removes a member. If that is a host, the open invites end too. Resolves when the room has new keys and the relay
   * has shut the device out.
   *
   * In a read-only room it rejects with `refused`, and the message says whether the device is shut out. The removal
   * stands, and this device completes it when it can. Until then it sends nothing.
   *
   * Before removing a host, show `admittedBy`, because those members stay.
   */
  async remove(device: string): Promise<void> {
    const { membership, roster } = this.self;
    await this.progress.change(() => {
      this.requireHost();
      if (device === this.device)
        throw new RoomError("invalid", "A device cannot remove itself. Let it leave instead.");
      this.requireMember(device);
      roster.remove(device);
    });

    // All decided removals must be committed, and the relay's access set and invites must reflect them.
    const isDone = () => roster.certainlyUnwanted.length === 0 && membership.isRelayInformed;
    const duties = ["committing", "admitting", "revoking"];
    await this.progress.untilCarriedOut("the relay to carry out a removal", isDone, duties);
  }

  /**
   * Makes a member a host. Resolves when the relay accepts it as one. Rejects with `invalid` if the member's release
   * needs a recovery key that the room has given up. Only its removal ends a host's rights.
   */
  async makeHost(device: string): Promise<void> {
    const { membership, room, roster } = this.self;
    await this.progress.change(() => {
      this.requireHost();
      this.requireMember(device);
      membership.commits.promote(device);
    });

    const isDone = () => !membership.commits.isPromoting(device) && membership.isRelayInformed;
    await this.progress.until("the relay to carry out a promotion", isDone);
    // A promotion also ends without effect if its member is removed, or if this host is readmitted meanwhile.
    this.requireMember(device);
    if (roster.may(device, "host")) return;
    if (!membership.access.acceptsAsHost(room.leafOf(device))) {
      const { name } = room.describe(device);
      const reason = "its earlier release would bring back a recovery key that the room's founder may have kept";
      throw new RoomError("invalid", `${name} must open the updated app before becoming a host, because ${reason}.`);
    }
    throw new RoomError("out-of-step", "This host was out of step. Try again.");
  }

  /**
   * Leaves the room and all its conversations for good. Resolves when a host has carried that out.
   *
   * The pending messages are sent first. Once the relay has the request, it stands even if the room is closed. The only
   * host cannot leave.
   */
  override async leave(): Promise<void> {
    const { room, roster } = this.self;
    if (this.status === "removed") return;
    await this.progress.change(() => {
      if (!room.isJoined) throw notLetIn();
      // A device cannot commit its own removal, so another host must be there to do that.
      if (!room.members.some((key) => key !== this.device && roster.may(key, "host"))) {
        throw new RoomError("invalid", "The only host cannot leave. Make another member a host first.");
      }
      room.state.leaving ??= "wished";
    });

    await this.progress.until("a host to let it leave", () => this.status === "removed");
  }

  /**
   * Lets a device of `readmissions` back in. Resolves when its earlier key, and so any other copy of it, is shut out.
   */
  async readmit(device: string): Promise<void> {
    const { membership, roster } = this.self;
    const { commits, readmissions, rejoin } = membership;
    await this.progress.change(() => {
      this.requireHost();
      readmissions.grant(device);
    });

    // A commit adds the new key, or else the consent is dropped because the request is no longer valid.
    const isDecided = () => roster.has(device) || !readmissions.isGranted(device);
    await this.progress.until("the relay to carry out a readmission", isDecided);
    if (!roster.has(device)) {
      throw new RoomError("invalid", "This device has been removed meanwhile, or another copy of it has been let in.");
    }
    // The old key must then be removed, the Welcome published, and the relay's access set updated. A host that readmits
    // itself must also have joined with its new key.
    const isDone = () =>
      !rejoin.isOutOfStep && roster.unwanted.length === 0 && !commits.owesWelcome && membership.isRelayInformed;
    await this.progress.until("the relay to carry out a readmission", isDone);
  }

  /**
   * Replaces this device's encryption keys in the group, which starts a new epoch. The library also does so by itself,
   * soon after joining and then every one to two months. The key with which the device signs stays, so this does not
   * shut out a stolen copy of the store.
   */
  async refreshKeys(): Promise<void> {
    const { commits } = this.self.membership;
    await this.ready();
    await this.progress.change(() => commits.renew());
    await this.progress.until("the relay to pass on new keys", () => !commits.wantsNewKeys);
  }

  /**
   * Joins the room's call, or starts it. `onFrame` receives the frames of the others. A call has up to five devices.
   */
  async joinCall(onFrame: (frame: CallFrame) => void): Promise<Call> {
    const joining = this.session.calls.join(await this.runtime.writableConnection(), onFrame);
    return this.progress.during("the relay to open the call", joining);
  }

  /**
   * Tries at once what the room would otherwise try after a pause, which is five minutes in a suspended workspace. A
   * connection that works stays open. `status` and `problem` show the outcome.
   */
  reconnect(): void {
    this.session.retrySoon();
  }

  /** Reconnects over another transport, or with `undefined` over the best one. A call continues. */
  useTransport(transport: Transport | undefined): void {
    this.session.options = { ...this.session.options, transport };
    this.session.disconnect();
  }

  /** Disconnects and releases the store. Messages that are still pending are sent when the room is opened again. */
  close(): Promise<void> {
    this.closing ??= this.shutDown();
    return this.closing;
  }

  /**
   * The generator behind `unhandled`. It allows one loop at a time, and ends without an error when the room is closed.
   */
  private async *handle(isCancelled: () => boolean) {
    if (this.isHandling) throw new RoomError("invalid", "Another loop is handling this room's messages. End it first.");
    this.isHandling = true;
    try {
      for await (const { channel, message } of unhandledMessages(this.self, this.session, isCancelled)) {
        yield { message, conversation: this.conversationOf(channel) };
      }
    } catch (error) {
      if (!(error instanceof RoomError && error.code === "closed")) throw error;
    } finally {
      this.isHandling = false;
    }
  }

  /** Finishes the pending saves, tells the others that this device goes offline, and releases the store. */
  private async shutDown(): Promise<void> {
    const { progress, session } = this;
    const { turns } = this.self;

    // A message that was handed over just before must still be saved, but no call has to wait for a store that hangs.
    const abandonTimer = setTimeout(() => progress.abandon(closed()), FAREWELL_MS);
    await turns.settled();
    const connection = session.writable;
    if (connection && !turns.failure) {
      // If the relay does not answer in time, closing the connection ends the wait for both farewells.
      const timer = setTimeout(() => session.disconnect(), FAREWELL_MS);
      await Promise.allSettled([session.calls.leave(), session.presence.leave(connection)]);
      clearTimeout(timer);
    }

    await turns.release();
    clearTimeout(abandonTimer);
    await this.runtime.lease.release();
  }

  /** Has the relay store a new invite, and waits out its limit on requests. */
  private async issueInvite(makesHost: boolean): Promise<Invite> {
    const { invites } = this.self.membership;
    for (;;) {
      const connection = await this.runtime.writableConnection();
      this.requireHost();
      try {
        return await this.progress.during("the relay to store an invite", invites.issue(connection, makesHost));
      } catch (error) {
        // A suspension has the same code, but a longer wait.
        const timeoutMs = isRefusal(error, RATE_LIMITED) ? (error as RoomError).retryAfterMs : 0;
        if (timeoutMs === 0 || timeoutMs > RATE_LIMIT_PAUSE_MS_MAX) throw error;
        await this.progress.until("the relay to take more invites", () => false, { timeoutMs });
      }
    }
  }

  /** Whether the relay has stored all of this device's notes, which are control payloads such as a shared invite. */
  private get hasSentNotes(): boolean {
    const { notes, sealed } = this.self.room.state;
    return notes.length === 0 && !sealed.some(({ note }) => note);
  }

  /** Returns the public object for a channel, and the same one each time. */
  private conversationOf(channel: Channel): Conversation {
    const conversation = this.conversationsByChannel.get(channel) ?? new Conversation(this.runtime, channel);
    this.conversationsByChannel.set(channel, conversation);
    return conversation;
  }

  private requireHost(): void {
    if (!this.self.roster.isHost) throw new RoomError("not-host", "Only a host can change the members. Ask one.");
  }

  private requireMember(device: string): void {
    if (!this.self.roster.has(device)) throw new RoomError("invalid", "That device is not a member of the room.");
  }
}
