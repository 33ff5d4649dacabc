// The library's main class: one device's view of one room.

import { equal, hex } from "../bytes.js";
import { RoomError } from "../error.js";
import { Connection } from "../relay/connection.js";
import { formatCode, parseCode } from "../relay/records.js";
import { unreachable, type ConnectOptions, type Transport } from "../relay/transport.js";
import type { Store } from "../store/store.js";
import type { Call, CallFrame } from "./call.js";
import { Device } from "./device.js";
import { newDevice, takeSeat } from "./enrol.js";
import { download, upload } from "./files.js";
import { NAME_LENGTH_MAX } from "./group.js";
import type { Attachment, Entry, Message } from "./history.js";
import { originOf, parseLink } from "./invite.js";
import { issueInvite } from "./membership.js";
import type { Content } from "./payload.js";
import { removed, Session } from "./session.js";

/** An operation that needs the relay waits this long for a connection. */
const OFFLINE_WAIT_MS = 10_000;

/** Closing waits this long for the farewells to be sent. */
const FAREWELL_MS = 1000;

export interface OpenOptions extends ConnectOptions {
  store: Store;
  /** The relay's address, if it is not the one in the invite's link. */
  relay?: string | undefined;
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

export interface Member {
  /** The device's public key in hex, which is its identity. */
  device: string;
  name: string;
  /** Whether the member may invite and remove others. */
  isHost: boolean;
  isOnline: boolean;
  isInCall: boolean;
}

/** `waiting` lasts until the inviter's device has let this one in. `removed` and `closed` are final. */
export type Status = "connecting" | "waiting" | "online" | "removed" | "closed";

interface Events {
  /** Another member's message has been saved. It is reported once, and in its author's order unless it is `late`. */
  message: (message: Message) => unknown;
  /** The status, the problem, the members or the history may have changed. */
  change: () => unknown;
}

/** An end-to-end encrypted room. It stays connected by itself until it is closed. */
export class Room {
  private readonly session: Session;
  private readonly listeners: { [Name in keyof Events]: Set<Events[Name]> } = { message: new Set(), change: new Set() };
  private closing: Promise<void> | undefined;
  private isChangeDue = false;

  private constructor(
    private readonly self: Device,
    private readonly store: Store,
    options: ConnectOptions,
  ) {
    this.session = new Session(self, options);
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
        saved ?? connected(link.relay, options, (connection) => newDevice(connection, options.store, link, code, name))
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
    const saved = await Device.load(store);
    try {
      const device = await choose(saved);
      if (options.relay) device.state.relay = originOf(options.relay);
      if (device.state.seat) await connected(device.state.relay, options, (connection) => takeSeat(device, connection));
      return new Room(device, store, options);
    } catch (error) {
      // The relay has turned this new device away, so it must not occupy the store.
      if (error instanceof RoomError && ["wrong-code", "invite-used"].includes(error.code)) await store.clear();
      await store.close();
      throw error;
    }
  }

  /** This device's public key in hex. */
  get device(): string {
    return this.self.key;
  }

  get status(): Status {
    const { failure, group } = this.self;
    if (failure) return failure.code === "removed" ? "removed" : "closed";
    if (!this.session.live) return "connecting";
    return group ? "online" : "waiting";
  }

  /** Why the room has stopped, or else what currently keeps it from connecting or sending. It keeps trying. */
  get problem(): RoomError | undefined {
    return this.self.failure ?? this.session.problem;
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
    await this.self.until(() => this.status === "online");
  }

  /** Saves a message and sends it. Resolves when the relay has stored it, however long this device is offline. */
  send(text: string): Promise<Message> {
    return this.post({ text });
  }

  /** Encrypts and uploads a file of at most 50 MiB, and then sends it like a message. */
  async sendFile(file: File): Promise<Message> {
    return this.post({ text: "", file: await upload(await this.connection(), this.self.state, file) });
  }

  /** Fetches, checks and decrypts a message's file. */
  async download(file: Attachment): Promise<Uint8Array> {
    return download(await this.connection(), this.self.state, file);
  }

  /** Makes an invite for one device, valid for a week. The guest gets in while this device is online. */
  async invite({ host = false }: { host?: boolean } = {}): Promise<Invite> {
    const connection = await this.connection();
    this.requireHost();
    return issueInvite(this.self, connection, host);
  }

  /** Removes a member. Resolves when the room has new keys and the relay has shut the device out. */
  async remove(device: string): Promise<void> {
    const { self } = this;
    const { state } = self;
    await self.change(() => {
      this.requireHost();
      if (device === self.key) throw new RoomError("invalid", "A device cannot remove itself. Ask another host.");
      if (!self.group?.member(device)) throw new RoomError("invalid", "This device is not a member of the room.");
      state.removals.push(device);
    });
    await self.until(() => !state.removals.includes(device) && state.accessStaleSince === undefined);
  }

  /** Replaces this device's encryption keys in the group, which starts a new epoch. */
  async refreshKeys(): Promise<void> {
    const { self } = this;
    await this.ready();
    await self.change(() => (self.state.wantsNewKeys = true));
    await self.until(() => !self.state.wantsNewKeys);
  }

  /** Joins the room's call, or starts it. `onFrame` receives the frames of the others. */
  async joinCall(onFrame: (frame: CallFrame) => void): Promise<Call> {
    return this.session.calls.join(await this.connection(), onFrame);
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
    const connection = session.live;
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
    const message = await this.session.outbox.add(content);
    await this.self.until(() => !message.pending);
    return message;
  }

  private async connection(): Promise<Connection> {
    await this.self.until(() => this.status === "online", OFFLINE_WAIT_MS);
    const connection = this.session.live;
    if (!connection) throw this.problem ?? unreachable(this.self.state.relay);
    if (this.self.group) return connection;
    throw new RoomError("refused", "The device that invited you has not let you in yet. Wait for it.", {
      retryable: true,
    });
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
      if (entry.type !== "message" || entry.device === self.key) continue;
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

/** Runs `work` on a connection of its own. */
async function connected<T>(relay: string, options: ConnectOptions, work: (connection: Connection) => Promise<T>) {
  const connection = await Connection.open(relay, options);
  try {
    return await work(connection);
  } finally {
    connection.close();
  }
}
