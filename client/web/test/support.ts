// What the tests share: a relay with a room on it, waiting, and a proxy that plays a hostile relay.

import { once } from "node:events";
import { copyFile, readdir, rm } from "node:fs/promises";
import { connect, createServer, type AddressInfo, type Server, type Socket } from "node:net";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket, WebSocketServer } from "ws";
import { hex, type Bytes } from "../src/bytes.js";
import { Identity, random } from "../src/crypto.js";
import { Device } from "../src/device/device.js";
import { isRefusal } from "../src/error.js";
import { headerOf } from "../src/format/handshake.js";
import { knockerOf } from "../src/format/invite.js";
import { Room, type Conversation, type JoinOptions, type Store } from "../src/index.js";
import type { Group } from "../src/mls/group.js";
import { fileStore } from "../src/node.js";
import { asBytes } from "../src/relay/cbor.js";
import { Connection } from "../src/relay/connection.js";
import { decodeFrame, encodeFrame, NOT_ADMITTED, Tag, type Frame } from "../src/relay/frames.js";
import { Relay } from "../tools/relay.js";
import { Cheat } from "./cheat.js";

const WAIT_MS = Number(process.env.WAIT_MS ?? 60_000);

/** The options of every test that waits for something. */
export const SLOW = { timeout: 5 * WAIT_MS };

/** The real clock, also in a test that makes the library's run faster. */
const realNow = performance.now.bind(performance);

export async function until(what: string, condition: () => unknown): Promise<void> {
  const deadline = realNow() + WAIT_MS;
  while (!(await condition())) {
    if (realNow() > deadline) throw new Error(`timed out waiting until ${what}`);
    await sleep(20);
  }
}

/** The texts in a room's history, optionally only those of one author. */
export function texts(room: Room, name?: string): string[] {
  return room.history.flatMap((entry) =>
    entry.type === "message" && (name ?? entry.name) === entry.name ? [entry.text] : [],
  );
}

export function names(room: Conversation): string[] {
  return room.members.map((member) => member.name).sort();
}

export function warnings(room: Room): string[] {
  return room.history
    .map((entry) => entry.type)
    .filter((type) => ["gap", "fork", "unreadable", "split-view"].includes(type));
}

export async function textsIn(conversation: Conversation): Promise<string[]> {
  const entries = await conversation.page({ limit: Infinity });
  return entries.flatMap((entry) => (entry.type === "message" ? [entry.text] : []));
}

/** The conversation with this id on another device, once that has learned of it. */
export async function seenBy(room: Room, { id }: { id: string }): Promise<Conversation> {
  const find = () => room.conversations.find((conversation) => conversation.id === id);
  await until("the conversation has arrived", find);
  return find() as Conversation;
}

/** As `seenBy`, but also waits until `text` has arrived in that conversation. */
export async function reads(room: Room, conversation: Conversation, text: string): Promise<Conversation> {
  const own = await seenBy(room, conversation);
  await until(`${text} has arrived`, async () => (await textsIn(own)).includes(text));
  return own;
}

/** Grants the request of the member with this name, once there is one. */
export async function readmit(host: Room, name: string): Promise<void> {
  await until(`${name} asks`, () => host.readmissions.some((request) => request.name === name));
  await host.readmit(host.readmissions.find((request) => request.name === name)?.device ?? "");
}

/** The parts of an open room, for a look at what it keeps. */
export function deviceOf(room: Room): Device {
  return Reflect.get(room, "self") as Device;
}

/** Waits until the rooms are online with the same keys. */
export async function agree(...rooms: Room[]): Promise<void> {
  const agrees = (room: Room) => room.status === "online" && room.safetyCode === rooms[0]?.safetyCode;
  await until("the devices have the same keys", () => rooms.every(agrees));
  await Promise.all(rooms.filter((room) => room instanceof Room).map(reported));
}

/** Returns when `room.history` has all messages that the device has read so far. A page waits for their listeners. */
export async function reported(room: Room): Promise<void> {
  await room.page({ limit: 1 });
}

/** Returns when `reader` has dealt with everything that the relay stored before now. */
export async function flush(writer: Room, reader: Room): Promise<void> {
  const marker = hex(random(4));
  await writer.send(marker);
  await until("the marker has arrived", () => texts(reader).includes(marker));
}

/** A device that is not running, with the parts that a forger needs most. */
export interface Keys {
  device: Device;
  state: Device["state"];
  identity: Identity;
  key: string;
  group: Group;
  hosts: readonly string[];
}

export async function keysIn(store: Store): Promise<Keys> {
  const device = await Device.load(store);
  await store.close();
  if (!device) throw new Error("the store has no device");
  const { room, roster, self, state } = device;
  return {
    device,
    state,
    identity: self.identity,
    key: self.key,
    group: room.group as Group,
    hosts: roster.record.hosts,
  };
}

/** A relay, and the devices and proxies around it. All of them end with the test. */
export class World {
  private readonly cleanups: (() => unknown)[] = [];
  private backups = 0;

  private constructor(readonly relay: Relay) {}

  static async start(t: TestContext, settings: Record<string, string> = {}): Promise<World> {
    const world = new World(await Relay.start(settings));
    t.after(async () => {
      await Promise.allSettled(world.cleanups.map((cleanup) => cleanup()));
      await world.relay.remove();
    });
    return world;
  }

  atEnd(cleanup: () => unknown): void {
    this.cleanups.push(cleanup);
  }

  store(name: string): Store {
    return fileStore(join(this.relay.folder, "devices", name));
  }

  /** Redeems an invite, without waiting to be let in. */
  async redeem(name: string, options: Partial<JoinOptions> & { link: string; code: string }): Promise<Room> {
    const room = await Room.join({ name, store: this.store(name), ...options });
    this.atEnd(() => room.close());
    return room;
  }

  async found(name: string, options: Partial<JoinOptions> = {}): Promise<Room> {
    const room = await this.redeem(name, { ...this.relay.firstInvite, ...options });
    await room.ready();
    return room;
  }

  async add(host: Room, name: string, options: Partial<JoinOptions> & { host?: boolean } = {}): Promise<Room> {
    const invite = await host.invite({ host: options.host ?? false });
    const room = await this.redeem(name, { ...invite, relay: this.relay.url, ...options });

    // A newcomer replaces its keys a few seconds later. Doing that now keeps the commit out of the rest of the test.
    await room.refreshKeys();
    await agree(host, room);
    return room;
  }

  async reopen(name: string, relay = this.relay.url): Promise<Room> {
    const room = await Room.open({ store: this.store(name), relay });
    this.atEnd(() => room.close());
    return room;
  }

  /** The keys of a device whose room is closed, for doing what the library would not. */
  async keysOf(name: string): Promise<Keys> {
    return keysIn(this.store(name));
  }

  /** Has a member whose room is closed do what its library would not. */
  cheat<T>(name: string, work: (cheat: Cheat) => T | Promise<T>): Promise<T> {
    return Cheat.with(this.store(name), this.relay.url, work);
  }

  /** Takes a backup of the running relay, and returns the function that stops the relay, restores it and starts it. */
  async backUp(): Promise<() => Promise<void>> {
    const { relay } = this;
    const archive = join(relay.folder, `backup-${this.backups++}.tar`);
    await relay.command("export", archive);
    return async () => {
      await relay.kill();
      await relay.command("import", "--replace", archive);
      await relay.run();
    };
  }

  /** Deletes a file's bytes, which a restore on another machine lacks if they came after the backup. */
  async loseFile({ hash }: { hash: string }): Promise<void> {
    const paths = await readdir(this.relay.folder, { recursive: true });
    await rm(join(this.relay.folder, paths.find((path) => path.endsWith(hash)) ?? hash));
  }

  /** Copies the store of a closed device, as a backup or a thief would. */
  async copyStore(from: string, to: string): Promise<void> {
    const path = (name: string) => join(this.relay.folder, "devices", name);
    await Promise.all(["", ".journal"].map((end) => copyFile(path(from) + end, path(to) + end)));
  }

  /** Whether the relay lets the device with this seed connect. */
  async admits({ seed, group }: { seed: Bytes; group: Bytes }): Promise<boolean> {
    const identity = await Identity.fromSeed(seed);
    return Connection.during(this.relay.url, {}, (connection) => connection.authenticate(identity, group)).then(
      () => true,
      (error: unknown) => (isRefusal(error, NOT_ADMITTED) ? false : Promise.reject(error as Error)),
    );
  }

  /** Puts a message into a group's handshake log. */
  publish(identity: Identity, group: Bytes, message: Bytes): Promise<void> {
    return Connection.during(this.relay.url, {}, async (connection) => {
      await connection.authenticate(identity, group);
      await connection.post({ tag: Tag.HANDSHAKE, fields: [group, 0, message] });
    });
  }

  async link(to = this.relay.url): Promise<Link> {
    const link = new Link(to);
    this.atEnd(() => link.close());
    await once(link.server, "listening");
    return link;
  }

  async proxy(): Promise<Proxy> {
    const proxy = new Proxy(this.relay.url);
    this.atEnd(() => proxy.close());
    await once(proxy.server, "listening");
    return proxy;
  }
}

/** A way to the relay whose connections can die without a word, as when a laptop sleeps or changes its network. */
export class Link {
  readonly server: Server;
  /** Whether new connections fail. */
  isDown = false;
  /** Whether new connections are dead from the start, like those whose first packets an outage has swallowed. */
  isSilent = false;
  /** How long a new connection takes to open, as on a path with a long round trip. */
  openingMs = 0;
  /** When each connection was made. */
  readonly dialledAt: number[] = [];
  private readonly pairs = new Set<{ sockets: Socket[]; isDead: boolean }>();

  constructor(relay: string) {
    const { hostname, port } = new URL(relay);
    this.server = createServer((client) => {
      this.dialledAt.push(performance.now());
      if (this.isDown) return void client.destroy();
      const upstream = connect(Number(port), hostname);
      const pair = { sockets: [client, upstream], isDead: this.isSilent };
      this.pairs.add(pair);
      for (const [from, to] of [
        [client, upstream],
        [upstream, client],
      ] as const) {
        from.setNoDelay();
        from.on("data", (bytes) => pair.isDead || to.write(bytes));
        from.on("close", () => pair.isDead || to.end());
        from.on("error", () => undefined);
      }
      if (this.openingMs === 0) return;
      client.pause();
      setTimeout(() => client.resume(), this.openingMs);
    }).listen(0, "127.0.0.1");
  }

  get url(): string {
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  kill(): void {
    for (const pair of this.pairs) pair.isDead = true;
  }

  /** Ends all connections, in a way that both sides notice. */
  cut(): void {
    for (const { sockets } of this.pairs) sockets.forEach((socket) => socket.destroy());
  }

  close(): void {
    this.cut();
    this.server.close();
  }
}

/** Moves this process's clock forwards, until the test ends. The relay's stays as it is. */
export function clockOf(t: TestContext): { advance: (ms: number) => void } {
  const now = Date.now.bind(Date);
  let aheadMs = 0;
  Date.now = () => now() + aheadMs;
  t.after(() => (Date.now = now));
  return { advance: (ms) => (aheadMs += ms) };
}

/** Returns the frames to pass on in place of the one given. */
type Filter = (frame: Frame) => Frame[] | Promise<Frame[]>;

/** Stands between clients and the real relay, and can drop, hold, change and add frames. */
export class Proxy {
  toClient: Filter = (frame) => [frame];
  toRelay: Filter = (frame) => [frame];
  readonly server = new WebSocketServer({ host: "127.0.0.1", port: 0 });

  constructor(relay: string) {
    this.server.on("connection", (client) => {
      const upstream = new WebSocket(`${relay.replace("http", "ws")}/relay`);
      forward(client, upstream, (frame) => this.toRelay(frame), once(upstream, "open"));
      forward(upstream, client, (frame) => this.toClient(frame), Promise.resolve());
    });
  }

  get url(): string {
    return `http://127.0.0.1:${(this.server.address() as AddressInfo).port}`;
  }

  inject(frame: Frame): void {
    for (const client of this.server.clients) client.send(encodeFrame(frame));
  }

  cut(): void {
    for (const client of this.server.clients) client.terminate();
  }

  close(): void {
    this.cut();
    this.server.close();
  }
}

/** Returns a set that gets the key of each guest whose request to join the relay has stored and sent through `proxy`. */
export function watchKnocks(proxy: Proxy): Set<string> {
  const keys = new Set<string>();
  proxy.toClient = (frame) => {
    const message = frame.tag === Tag.HANDSHAKE && asBytes(frame.fields[2]);
    if (message && headerOf(message).is === "knock") keys.add(knockerOf(message) ?? "");
    return [frame];
  };
  return keys;
}

function forward(from: WebSocket, to: WebSocket, filter: Filter, opened: Promise<unknown>): void {
  let previous = opened.catch(() => undefined);
  from.on("message", (data: Buffer) => {
    previous = previous.then(async () => {
      for (const frame of await filter(decodeFrame(new Uint8Array(data)))) {
        if (to.readyState === WebSocket.OPEN) to.send(encodeFrame(frame));
      }
    });
  });
  from.on("error", () => undefined);
  from.on("close", () => void previous.then(() => to.close()));
}
