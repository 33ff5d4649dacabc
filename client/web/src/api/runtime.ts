// What a room and its conversations share while they are open: the device, its session, and the application's
// listeners.

import { throwIfAborted, unlessAborted } from "../abort.js";
import type { AddedEntry, Device } from "../device/device.js";
import { removed } from "../device/enrol.js";
import { Files } from "../device/files.js";
import type { TransferOptions } from "../device/meter.js";
import { Session } from "../device/session.js";
import { RoomError } from "../error.js";
import { isPost } from "../format/entries.js";
import type { Channel } from "../log/channel.js";
import type { Connection } from "../relay/connection.js";
import { unreachable, type ConnectOptions } from "../relay/transport.js";
import { Lease } from "../store/lease.js";
import type { Store } from "../store/store.js";
import { newListeners, type Listeners } from "./listeners.js";
import { Progress } from "./progress.js";
import { ShownHistory } from "./shown-history.js";

/** An operation that needs the relay waits this long for a connection. */
const OFFLINE_WAIT_MS = 10_000;

export class Runtime {
  readonly session: Session;
  readonly progress: Progress;
  readonly files: Files;
  readonly lease: Lease;
  readonly history: ShownHistory;
  private readonly listeners = new Map<Channel, Listeners>();
  private isChangeDue = false;
  /** The orders by which the files in the room's history were last dated. */
  private datedBy: unknown;

  constructor(
    readonly device: Device,
    options: ConnectOptions & { store: Store },
    fileOrigins: string[] | undefined,
  ) {
    this.session = new Session(device, options);
    this.progress = new Progress(device, this.session, () => this.emitChange());
    this.files = new Files(device, this.session, {
      relay: device.state.relay,
      listed: fileOrigins,
    });
    this.lease = new Lease(options.store, device.turns);
    this.history = new ShownHistory(device.room.history.all ?? [], device.self);
    this.dateFiles([]);
    device.turns.onChange = () => this.handleChange();
    device.onEntries = (added) => this.emitEntries(added);
    this.session.appSignals.onSignal = (channel, signal) => this.listeners.get(channel)?.signal.emit(signal);
    if (device.room.state.isRemoved) device.turns.stop(removed());
    void this.session.run();
  }

  listenersOf(channel: Channel): Listeners {
    const listeners = this.listeners.get(channel) ?? newListeners();
    this.listeners.set(channel, listeners);
    return listeners;
  }

  /** Waits for a connection on which this device is up to date and may encrypt for the room. */
  writableConnection(): Promise<Connection> {
    return this.connection(() => this.session.writable);
  }

  /** Runs a transfer, which needs a connection to begin. If nobody watches its progress, it may become the problem. */
  async transfer<T>(what: string, { onProgress, signal }: TransferOptions, work: () => Promise<T>): Promise<T> {
    // A member that is up to date can transfer files, although it may be unable to write.
    await this.connection(() => (this.device.room.isJoined ? this.session.live : undefined), signal);
    // The work ends on an abort too, but not while it reads, encrypts or decrypts the file.
    const working = unlessAborted(work(), signal);
    return onProgress ? this.progress.unlessAbandoned(working) : this.progress.during(what, working);
  }

  /** Waits a while until `usable` returns a connection, and otherwise throws the reason why there is none. */
  private async connection(usable: () => Connection | undefined, signal?: AbortSignal): Promise<Connection> {
    const { device, progress, session } = this;
    // A connection may be dead if it has stalled, or if a jump of the clock suggests that the computer has slept. It is
    // then used only if no better one comes in time.
    let wasReady = true as boolean;
    const isReady = () => (wasReady = usable() !== undefined && !session.isStalled && !device.clock.hasJumped);

    // The connection can be gone again when the wait ends, as when a concurrent removal has just barred writing.
    while (wasReady) {
      await progress.until("a connection", isReady, { timeoutMs: OFFLINE_WAIT_MS, signal });
      throwIfAborted(signal);
      const connection = usable();
      if (connection) return connection;
    }

    // A guest that still waits for a host is told so. Any other device gets the room's current problem, unless that is
    // only the warning about its clock.
    if (progress.status === "waiting" && !device.room.isJoined) throw notLetIn();
    const { problem } = progress;
    throw problem && problem.code !== "clock-skew" ? problem : unreachable(device.state.relay);
  }

  /**
   * Tells the application's listeners of other members' messages, once they are saved.
   *
   * Each gets a task of its own, as from a browser's WebSocket. So whatever a listener has put off to a microtask, such
   * as a framework's watcher or a loop's next `await`, has run before the next message comes.
   */
  private async emitEntries(added: AddedEntry[]): Promise<void> {
    this.dateFiles(added);
    for (const { channel, entry } of added) {
      const isReported = isPost(entry) && !this.device.self.isOwn(entry.device);
      if (isReported) await nextTask();
      if (channel.isRoom) this.history.show(entry);
      if (!isReported) continue;

      const listeners = this.listenersOf(channel);
      if (entry.type === "message") listeners.message.dispatch(entry);
      else listeners.data.dispatch(entry);
    }
  }

  /** Gives the files of new entries their dates, and after a new order those of the room's whole history. */
  private dateFiles(added: AddedEntry[]): void {
    const { orders, room } = this.device;
    if (this.datedBy !== orders.all) orders.dateFiles(room.history.all ?? []);
    this.datedBy = orders.all;
    orders.dateFiles(added.map(({ entry }) => entry));
  }

  /** Frees what a device that has stopped no longer needs, and tells the application of the change. */
  private handleChange(): void {
    const { device, files, lease, progress, session } = this;
    const { turns } = device;
    // A commit that removes this device stops it for good. The relay's refusal of its login may pass, and so
    // only ends the transfers.
    if (device.room.state.isRemoved && !turns.failure) turns.stop(removed());
    if (turns.failure) session.disconnect();
    if (turns.failure?.code === "store-failed") lease.abandon();

    const end = turns.failure ?? session.lastingRefusal;
    if (end) files.abort(end);

    progress.noteChange();
    this.emitChange();
  }

  /** Emits one `change` for a burst of changes. */
  private emitChange(): void {
    if (this.isChangeDue) return;
    this.isChangeDue = true;
    queueMicrotask(() => {
      this.isChangeDue = false;
      for (const { change } of this.listeners.values()) change.emit();
    });
  }
}

export function notLetIn(): RoomError {
  return new RoomError("refused", "No host has let this device in yet. Wait for one.", { retryable: true });
}

/**
 * Resolves in a new task. A timer would take a second in a hidden tab. The channel is new each time, because Node
 * delivers the messages of one port back to back, without letting timers and sockets in between.
 */
async function nextTask(): Promise<void> {
  // Some environments lack the channel, such as the jsdom in which apps are tested.
  if (typeof MessageChannel === "undefined") return new Promise((resolve) => setTimeout(resolve));

  const { port1, port2 } = new MessageChannel();
  await new Promise((resolve) => {
    port1.onmessage = resolve;
    port2.postMessage(undefined);
  });
  port1.close();
}
