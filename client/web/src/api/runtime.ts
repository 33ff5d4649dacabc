// What a room and its conversations share while they are open: the device, its session, and the application's
// listeners.

import type { Device } from "../device/device.js";
import { removed } from "../device/enrol.js";
import { Files } from "../device/files.js";
import { Session } from "../device/session.js";
import { RoomError } from "../error.js";
import type { Data, Entry, Message } from "../format/entries.js";
import type { Signal } from "../live/app-signals.js";
import type { Channel } from "../log/channel.js";
import type { Connection } from "../relay/connection.js";
import { unreachable, type ConnectOptions } from "../relay/transport.js";
import { Progress } from "./progress.js";

/** An operation that needs the relay waits this long for a connection. */
const OFFLINE_WAIT_MS = 10_000;

export interface Events {
  /**
   * Another member's text or file has been saved. It is reported once, and in its author's order unless it is `late`.
   */
  message: (message: Message) => unknown;
  /** Like `message`, for a message of an app's own kind. */
  data: (data: Data) => unknown;
  signal: (signal: Signal) => unknown;
  /** Any property may have changed, or the history. */
  change: () => unknown;
}

type Listeners = { [Name in keyof Events]: Set<Events[Name]> };

export class Runtime {
  readonly session: Session;
  readonly progress: Progress;
  readonly files: Files;
  private readonly listeners = new Map<Channel, Listeners>();
  private isChangeDue = false;

  constructor(
    readonly device: Device,
    options: ConnectOptions,
    fileOrigins: string[] | undefined,
  ) {
    this.session = new Session(device, options);
    this.progress = new Progress(device, this.session);
    this.files = new Files(device.state.files, device.room, fileOrigins);
    device.turns.onChange = () => this.handleChange();
    device.onEntry = (channel, entry) => this.emitEntry(channel, entry);
    this.session.appSignals.onSignal = (channel, signal) => emit(this.listeners.get(channel)?.signal, signal);
    if (device.room.state.isRemoved) device.turns.stop(removed());
    void this.session.run();
  }

  listenersOf(channel: Channel): Listeners {
    const listeners = this.listeners.get(channel) ?? {
      message: new Set(),
      data: new Set(),
      signal: new Set(),
      change: new Set(),
    };
    this.listeners.set(channel, listeners);
    return listeners;
  }

  /** Waits for a connection on which this device is an up-to-date member, although it may be unable to write. */
  memberConnection(): Promise<Connection> {
    return this.connection(() => (this.device.room.isJoined ? this.session.live : undefined));
  }

  /** Waits for a connection on which this device is up to date and may encrypt for the room. */
  writableConnection(): Promise<Connection> {
    return this.connection(() => this.session.writable);
  }

  /** Waits a while until `usable` returns a connection, and otherwise throws the reason why there is none. */
  private async connection(usable: () => Connection | undefined): Promise<Connection> {
    const { device, progress, session } = this;
    // A connection may be dead if it has stalled, or if a jump of the clock suggests that the computer has slept. It is
    // then used only if no better one comes in time.
    const isReady = () => usable() !== undefined && !session.isStalled && !device.clock.hasJumped;
    await progress.until("a connection", isReady, OFFLINE_WAIT_MS);
    const connection = usable();
    if (connection) return connection;
    // A guest that still waits for a host is told so. Any other device gets the room's current problem.
    if (progress.status !== "waiting" || device.room.isJoined)
      throw progress.problem ?? unreachable(device.state.relay);
    throw notLetIn();
  }

  /** Tells the application's listeners of another member's message, once it is saved. */
  private emitEntry(channel: Channel, entry: Entry): void {
    if (this.device.self.isOwn(entry.device)) return;
    if (entry.type === "message") emit(this.listeners.get(channel)?.message, entry);
    if (entry.type === "data") emit(this.listeners.get(channel)?.data, entry);
  }

  /**
   * Ends the connection and the transfers of a device that has stopped, and emits one `change` for a burst of changes.
   */
  private handleChange(): void {
    const { device, files, listeners, session } = this;
    const { turns } = device;
    // A commit that removes this device stops it for good. The relay's refusal to admit it (`exclusion`) may pass, and
    // so only ends the transfers.
    if (device.room.state.isRemoved && !turns.failure) turns.stop(removed());
    if (turns.failure) session.disconnect();

    const end = turns.failure ?? session.exclusion;
    if (end) files.abort(end);

    if (this.isChangeDue) return;
    this.isChangeDue = true;
    queueMicrotask(() => {
      this.isChangeDue = false;
      for (const { change } of listeners.values()) emit(change);
    });
  }
}

export function notLetIn(): RoomError {
  return new RoomError("refused", "No host has let this device in yet. Wait for one.", { retryable: true });
}

/** Calls each listener in a microtask of its own, so that one that throws cannot leave the room half changed. */
function emit<Values extends unknown[]>(listeners: Set<(...values: Values) => unknown> | undefined, ...values: Values) {
  for (const listener of listeners ?? []) queueMicrotask(() => listener(...values));
}
