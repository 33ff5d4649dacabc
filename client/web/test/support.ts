// What the tests share: a relay with a room on it, waiting, and a proxy that plays a hostile relay.

import { once } from "node:events";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import type { TestContext } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { WebSocket, WebSocketServer } from "ws";
import { Room, type JoinOptions, type Store } from "../src/index.js";
import { fileStore } from "../src/node.js";
import { decodeFrame, encodeFrame, type Frame } from "../src/relay/frames.js";
import { Device } from "../src/room/device.js";
import { Relay } from "../tools/relay.js";

const WAIT_MS = 60_000;

/** The options of every test that waits for something. */
export const SLOW = { timeout: 5 * WAIT_MS };

export async function until(what: string, condition: () => unknown): Promise<void> {
  const deadline = Date.now() + WAIT_MS;
  while (!(await condition())) {
    if (Date.now() > deadline) throw new Error(`timed out waiting until ${what}`);
    await sleep(20);
  }
}

/** The texts in a room's history, optionally only those of one author. */
export function texts(room: Room, name?: string): string[] {
  return room.history.flatMap((entry) =>
    entry.type === "message" && (name ?? entry.name) === entry.name ? [entry.text] : [],
  );
}

export function names(room: Room): string[] {
  return room.members.map((member) => member.name).sort();
}

export function warnings(room: Room): string[] {
  return room.history.map((entry) => entry.type).filter((type) => ["gap", "fork", "unreadable"].includes(type));
}

/** Waits until the rooms are online with the same keys. */
export function agree(...rooms: Room[]): Promise<void> {
  const agrees = (room: Room) => room.status === "online" && room.safetyCode === rooms[0]?.safetyCode;
  return until("the devices have the same keys", () => rooms.every(agrees));
}

/** A relay, and the devices and proxies around it. All of them end with the test. */
export class World {
  private readonly cleanups: (() => unknown)[] = [];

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
  async keysOf(name: string): Promise<Device & { group: NonNullable<Device["group"]> }> {
    const store = this.store(name);
    const device = await Device.load(store);
    await store.close();
    if (!device) throw new Error(`${name} has no device`);
    return device as Awaited<ReturnType<World["keysOf"]>>;
  }

  async proxy(): Promise<Proxy> {
    const proxy = new Proxy(this.relay.url);
    this.atEnd(() => proxy.close());
    await once(proxy.server, "listening");
    return proxy;
  }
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
