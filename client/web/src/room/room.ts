// The library's main class: one device's view of one room.

import { equal, hex } from "../bytes.js";
import { RoomError } from "../error.js";
import { NAME_LENGTH_MAX } from "../mls/leaf.js";
import { Connection } from "../relay/connection.js";
import { formatCode, parseCode } from "../relay/records.js";
import { unreachable, type ConnectOptions, type Transport } from "../relay/transport.js";
import type { Store } from "../store/store.js";
import type { Call, CallFrame } from "./call.js";
import { Device } from "./device.js";
import { newDevice, removed, takeSeat } from "./enrol.js";
import { adoptEarlierState } from "./epochs.js";
import { download, upload, type FileAccess } from "./files.js";
import type { Attachment, Entry, Message } from "./history.js";
import { originOf, parseLink } from "./invite.js";
import { cancelInvite, issueInvite } from "./hosting.js";
import type { Content } from "./payload.js";
import { Progress, type Status } from "./progress.js";
import { codeOf } from "./rejoin.js";
import { Session } from "./session.js";
import { consent, openRequests } from "./split.js";
import { claimedKeys, expel } from "./trust.js";

/** An operation that needs the relay waits this long for a connection. */
const OFFLINE_WAIT_MS = 10_000;

/** Closing waits this long for the farewells to be sent. */
const FAREWELL_MS = 1000;

export interface OpenOptions extends ConnectOptions {
  store: Store;
  /** The relay's address, if it is not the one in the invite's link. */
  relay?: string | undefined;
  /** The only origins that files may be sent to and fetched from. By default, the relay may name any web address. */
  fileOrigins?: string[] | undefined;
}

export interface JoinOptions extends OpenOptions {
  link: string;
  code: string;
  /** What the others see this device as, in at most 64 characters. The relay does not learn it. */
  name: string;
}

export interface Invite {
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
  /** The keys of members that it knows to have been removed. Letting it in removes them. */
  removes: string[];
}

export interface Member {
  /** The device's public key in hex, which is its identity. */
  device: string;
  name: string;
  /** Whether the member may invite and remove others. */
  isHost: boolean;
  isOnline: boolean;
  isInCall: boolean;
}

interface Events {
  /** Another member's message has been saved. It is reported once, and in its author's order unless it is `late`. */
  message: (message: Message) => unknown;
  /** The status, the problem, the members, the invites, the readmissions or the history may have changed. */
  change: () => unknown;
}

/** An end-to-end encrypted room. It stays connected by itself until it is closed. */
export class Room {
  private readonly session: Session;
  private readonly progress: Progress;
  private readonly listeners: { [Name in keyof Events]: Set<Events[Name]> } = { message: new Set(), change: new Set() };
  private closing: Promise<void> | undefined;
  private isChangeDue = false;

  private constructor(
    private readonly self: Device,
    private readonly store: Store,
    private readonly fileOrigins: string[] | undefined,
    options: ConnectOptions,
  ) {
    adoptEarlierState(self);
    this.session = new Session(self, options);
    this.progress = new Progress(self, this.session);
    self.onChange = (added) => this.changed(added);
    if (self.state.isRemoved) self.stop(removed());
    void this.session.run();
  }

  /**
   * Redeems an invite. A relay's first invite creates the room, with this device as its host. With a store that has
   * redeemed this invite before, it opens the room like `Room.open`, so a program can make the same call at each start.
   */
  static async join(options: JoinOptions): Promise<Room> {
    const link = parseLink(options.link);
    if (options.relay) link.relay = originOf(options.relay);
    const name = options.name.trim();
    if (!name || name.length > NAME_LENGTH_MAX) throw new RoomError("invalid", "Enter a name of 1 to 64 characters.");
    const code = parseCode(options.code);
    if (!code)
      throw new RoomError("wrong-code", "A code has twelve letters and digits, like 28T5-CY4T-QKFF. Check it.");

    return Room.start(options, async (saved) => {
      if (saved && !equal(saved.state.token, link.token)) {
        throw new RoomError("invalid", "This store holds a device from another invite. Use a new store for this one.");
      }
      if (saved?.state.seat) saved.state.seat.code = code;
      return (
        saved ??
        Connection.during(link.relay, options, (connection) => newDevice(connection, options.store, link, code, name))
      );
    });
  }

  /** Opens the room that a store holds. This works offline too. */
  static open(options: OpenOptions): Promise<Room> {
    return Room.start(options, (saved) => {
      if (!saved) throw new RoomError("no-room", "No room is saved here. Join one with an invite.");
      return Promise.resolve(saved);
    });
  }

  private static async start(options: OpenOptions, choose: (saved: Device | undefined) => Promise<Device>) {
    const { store } = options;
    const fileOrigins = options.fileOrigins?.map(originOf);
    const saved = await Device.load(store);
    try {
      const device = await choose(saved);
      if (options.relay) device.state.relay = originOf(options.relay);
      if (device.state.seat)
        await Connection.during(device.state.relay, options, (connection) => takeSeat(device, connection));
      return new Room(device, store, fileOrigins, options);
    } catch (error) {
      // The relay has turned this new device away, so it must not occupy the store.
      if (error instanceof RoomError && ["wrong-code", "invite-used"].includes(error.code)) await store.clear();
      await store.close();
      throw error;
    }
  }

  /** This device's public key in hex. It changes when the device is readmitted. */
  get device(): string {
    return this.self.key;
  }

  get status(): Status {
    return this.progress.status;
  }

  /** Why the room has stopped, or what it or a call is waiting for, or else a warning. Unless it has stopped, it keeps trying. */
  get problem(): RoomError | undefined {
    return this.progress.problem;
  }

  /** The members of the MLS group, including this device. The relay has no say in this list. */
  get members(): Member[] {
    const { group, key, state } = this.self;
    const isOnline = this.status === "online";
    return (group?.members ?? []).map(({ device, name }) => ({
      device,
      name,
      isHost: state.hosts.includes(device),
      isOnline: isOnline && (device === key || this.session.presence.isPresent(device)),
      isInCall: this.session.calls.includes(device),
    }));
  }

  /** For a host: the open invites of all hosts. */
  get invites(): OpenInvite[] {
    const { key, state } = this.self;
    return state.invites
      .filter(({ expiresAt }) => Date.now() < expiresAt)
      .map(({ token, issuer = key, makesHost, expiresAt }) => ({ id: hex(token), issuer, host: makesHost, expiresAt }));
  }

  /** For a host: the members that cannot go on, and ask to be let back in. */
  get readmissions(): Readmission[] {
    const { group, key, state } = this.self;
    const isUndecided = (successor: string) => !state.consents.some((consent) => consent.successor === successor);
    return openRequests(this.self)
      .filter(({ request }) => isUndecided(request.successor))
      .map(({ request, expelled }) => ({
        device: request.successor,
        name: request.name,
        code: codeOf(request.successor),
        removes: (group?.members ?? [])
          .filter(
            (member) =>
              member.device !== key && [member.device, ...claimedKeys(member)].some((one) => expelled.includes(one)),
          )
          .map((member) => member.device),
      }));
  }

  /** Everything since this device joined, oldest first. */
  get history(): readonly Entry[] {
    return this.self.history;
  }

  /** Changes with every commit. Members who see the same code have the same keys and the same list of members. */
  get safetyCode(): string {
    return formatCode(hex(this.self.group?.authenticator.slice(0, 12) ?? new Uint8Array()));
  }

  /** Adds a listener, and returns the function that removes it. */
  on<Name extends keyof Events>(name: Name, listener: Events[Name]): () => void {
    this.listeners[name].add(listener);
    return () => this.listeners[name].delete(listener);
  }

  /** Waits until this device is a member, connected and up to date. */
  async ready(): Promise<void> {
    await this.progress.until("the room's latest messages", () => this.status === "online");
  }

  /** Saves a message and sends it. Resolves when the relay has stored it, however long this device is offline. */
  async send(text: string): Promise<Message> {
    // JavaScript lets a caller pass anything, which would arrive as an empty text.
    if (typeof text !== "string") throw new RoomError("invalid", "A message must be a string. Send bytes as a file.");
    return this.post({ text });
  }

  /** Encrypts and uploads a file of at most 50 MiB, and then sends it like a message. */
  async sendFile(file: File): Promise<Message> {
    const isFile =
      typeof (file as Partial<File> | undefined)?.name === "string" && typeof file.arrayBuffer === "function";
    if (!isFile) throw new RoomError("invalid", "Only a File can be sent. Wrap bytes in one, with a name.");

    const uploading = upload(await this.fileAccess(), file);
    return this.post({ text: "", file: await this.progress.during("a file to be sent", uploading) });
  }

  /** Fetches, checks and decrypts a message's file. */
  async download(file: Attachment): Promise<Uint8Array> {
    return this.progress.during("a file to arrive", download(await this.fileAccess(), file));
  }

  /** Makes an invite for one device, valid for a week. The guest gets in while any host is online. */
  async invite({ host = false }: { host?: boolean } = {}): Promise<Invite> {
    const connection = await this.writableConnection();
    this.requireHost();
    const invite = await this.progress.during("the relay to store an invite", issueInvite(this.self, connection, host));
    await this.progress.until("the relay to pass an invite on to the other hosts", () => this.hasSentNotes);
    return invite;
  }

  /** Cancels an invite, given its link or its id. Resolves when the relay has revoked it. */
  async cancelInvite(linkOrId: string): Promise<void> {
    const { self } = this;
    // Another host may have let the guest in while this device was away.
    await this.writableConnection();
    await self.change(() => {
      this.requireHost();
      cancelInvite(self, linkOrId);
    });
    await this.progress.until(
      "the relay to revoke an invite",
      () => this.hasSentNotes && !self.chores.invites.isPending,
    );
  }

  /** Removes a member, and cancels its invites. Resolves when the room has new keys and the relay has shut the device out. */
  async remove(device: string): Promise<void> {
    const { self } = this;
    const { state } = self;
    await self.change(() => {
      this.requireHost();
      if (device === self.key) throw new RoomError("invalid", "A device cannot remove itself. Ask another host.");
      if (!self.group?.member(device)) throw new RoomError("invalid", "This device is not a member of the room.");
      expel(self, [device]);
    });
    await this.progress.until(
      "the relay to carry out a removal",
      () => state.removals.length === 0 && this.isRelayInformed,
    );
  }

  /** Lets a device of `readmissions` back in. Resolves when its earlier key, and so any other copy of it, is shut out. */
  async readmit(device: string): Promise<void> {
    const { self } = this;
    const { state } = self;
    await self.change(() => {
      this.requireHost();
      consent(self, device);
    });

    const isDecided = () =>
      self.group?.member(device) !== undefined || !state.consents.some(({ successor }) => successor === device);
    await this.progress.until("the relay to carry out a readmission", isDecided);
    if (!self.group?.member(device)) {
      throw new RoomError("invalid", "This device has been removed meanwhile, or another copy of it has been let in.");
    }
    const isDone = () =>
      !state.rejoining && state.removals.length === 0 && state.welcomes.length === 0 && this.isRelayInformed;
    await this.progress.until("the relay to carry out a readmission", isDone);
  }

  /** Replaces this device's encryption keys in the group, which starts a new epoch. The library also does so by itself. */
  async refreshKeys(): Promise<void> {
    const { self } = this;
    await this.ready();
    await self.change(() => (self.state.wantsNewKeys = true));
    await this.progress.until("the relay to pass on new keys", () => !self.state.wantsNewKeys);
  }

  /** Joins the room's call, or starts it. `onFrame` receives the frames of the others. */
  async joinCall(onFrame: (frame: CallFrame) => void): Promise<Call> {
    const joining = this.session.calls.join(await this.writableConnection(), onFrame);
    return this.progress.during("the relay to open the call", joining);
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

  private async shutDown(): Promise<void> {
    const { session, self } = this;
    const connection = session.writable;
    if (connection && !self.failure) {
      const timer = setTimeout(() => session.disconnect(), FAREWELL_MS);
      await Promise.allSettled([session.calls.leave(), session.presence.leave(connection)]);
      clearTimeout(timer);
    }

    self.stop(new RoomError("closed", "The room has been closed. Open it again to use it."));
    await self.settled();
    await this.store.close();
  }

  private async post(content: Content): Promise<Message> {
    const message = await this.progress.during("its store", this.session.outbox.add(content));
    await this.progress.until("the relay to store a message", () => !message.pending);
    return message;
  }

  private get hasSentNotes(): boolean {
    const { notes, sealed } = this.self.state;
    return notes.length === 0 && !sealed.some(({ note }) => note);
  }

  /** Whether the relay's access set and invites agree with the members. */
  private get isRelayInformed(): boolean {
    const { access, invites } = this.self.chores;
    return !access.isPending && !invites.isPending;
  }

  private async fileAccess(): Promise<FileAccess> {
    const { self, session } = this;
    const connection = await this.connection(() => (self.group ? session.live : undefined));
    return { connection, state: self.state, origins: this.fileOrigins };
  }

  private writableConnection(): Promise<Connection> {
    return this.connection(() => this.session.writable);
  }

  /** Waits a while for a connection that is fit for a request, and otherwise fails with the reason. */
  private async connection(fit: () => Connection | undefined): Promise<Connection> {
    await this.progress.until("a connection", () => fit() !== undefined && !this.session.isStalled, OFFLINE_WAIT_MS);
    const connection = fit();
    if (connection) return connection;
    if (this.status !== "waiting" || this.self.group) throw this.problem ?? unreachable(this.self.state.relay);
    throw new RoomError("refused", "No host has let this device in yet. Wait for one.", { retryable: true });
  }

  private requireHost(): void {
    if (!this.self.isHost) throw new RoomError("not-host", "Only a host can invite and remove devices. Ask one.");
  }

  /** Listeners run in tasks of their own, so that one that throws cannot leave the room half changed. */
  private changed(added: Entry[]): void {
    const { self, listeners } = this;
    if (self.state.isRemoved && !self.failure) self.stop(removed());
    if (self.failure) this.session.disconnect();

    for (const entry of added) {
      if (entry.type !== "message" || self.isOwn(entry.device)) continue;
      for (const listener of listeners.message) queueMicrotask(() => listener(entry));
    }

    if (this.isChangeDue) return;
    this.isChangeDue = true;
    queueMicrotask(() => {
      this.isChangeDue = false;
      for (const listener of listeners.change) queueMicrotask(listener);
    });
  }
}
