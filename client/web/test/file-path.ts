// A way to the relay whose transfers of files a test can hold up, cut, refuse and redirect.

import assert from "node:assert/strict";
import { once } from "node:events";
import { readdir, stat } from "node:fs/promises";
import { createServer, request, type IncomingMessage, type ServerResponse } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import type { TestContext } from "node:test";
import type { Runtime } from "../src/api/runtime.js";
import { fromUtf8, utf8 } from "../src/bytes.js";
import type { Patience } from "../src/device/patience.js";
import type { Room } from "../src/index.js";
import { asArray, asBytes, decode, encode } from "../src/relay/cbor.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { World } from "./support.js";

/** Forms of BLOB. `GET` and `MANIFEST` are requests, and `UPLOAD` and `DOWNLOAD` are the answers that name an address. */
export const Form = { UPLOAD: 1, GET: 2, DOWNLOAD: 4, MANIFEST: 7 } as const;

export function formOf({ tag, fields }: Frame): unknown {
  return tag === Tag.BLOB ? asArray(decode(asBytes(fields[0])))[0] : undefined;
}

/** An ERROR frame, for a code such as `retry/failover`. */
export function errorFrame(relayCode: string, retryAfterS: number): Frame {
  return { tag: Tag.ERROR, fields: [...relayCode.split("/").map(utf8), retryAfterS] };
}

/** Makes an address for an upload look like that of a bucket, which cannot resume one. Other frames stay as they are. */
export function asFromBucket(frame: Frame): Frame {
  if (formOf(frame) !== Form.UPLOAD) return frame;
  const [url, ...rest] = asArray(asArray(decode(asBytes(frame.fields[0])))[1]);
  const renamed = utf8(fromUtf8(asBytes(url)).replace("&len=", "&size="));
  return { ...frame, fields: [encode([Form.UPLOAD, [renamed, ...rest]])] };
}

/** Starts a room whose founder has sent `sent`, and reaches the relay through a proxy and its files through a path. */
export async function startWithFile(t: TestContext, sent: File) {
  const { world, path } = await FilePath.start(t);
  const proxy = await world.proxy();
  const alice = await world.found("Alice", { relay: proxy.url });
  const { file = assert.fail() } = await alice.sendFile(sent);
  path.requests.length = 0;
  return { world, alice, file, path, proxy };
}

/**
 * Makes the pauses of a room's transfers take no time, so that a test can have many. Returns the list to which the
 * length of each is added.
 */
export function skipPauses(room: Room): number[] {
  const { files } = Reflect.get(room, "runtime") as Runtime;
  const patience = Reflect.get(files, "patience") as Patience;
  const pause = patience.pause.bind(patience);
  const pausesMs: number[] = [];
  patience.pause = (pauseMs, wait, waiter) => {
    pausesMs.push(pauseMs);
    return pause(0, wait, waiter);
  };
  return pausesMs;
}

/** Makes this process look like another runtime, until the test ends. */
export function poseAs(t: TestContext, userAgent: string): void {
  const real = Object.getOwnPropertyDescriptor(globalThis, "navigator");
  Object.defineProperty(globalThis, "navigator", { value: { userAgent }, configurable: true });
  t.after(() => {
    Reflect.deleteProperty(globalThis, "navigator");
    if (real) Object.defineProperty(globalThis, "navigator", real);
  });
}

/** What a request gets in place of the relay's answer. */
export type Fault =
  /** A status, as from a proxy or a bucket. */
  | { status: number; headers?: Record<string, string> }
  /** A connection that breaks once this many bytes of a body have passed. */
  | { cutAfter: number }
  /** A connection that breaks in place of the relay's answer. */
  | "answer lost";

export class FilePath {
  /** Each request for a file, as its method and its range. */
  readonly requests: string[] = [];
  /** The objects that uploads have been addressed to. Each has a reservation at the relay. */
  readonly uploaded = new Set<string>();
  /** Whether a broken upload seems to have left no bytes, as behind a proxy that passes on only whole requests. */
  isForgetful = false;
  /** Whether requests get the status 500. */
  isBroken = false;
  /** Whether requests are redirected to the relay. */
  isRedirecting = false;
  /** Chooses the fault of a request, given its line of `requests`. */
  faultOf: (line: string) => Fault | undefined = () => undefined;
  /** How many requests have been neither answered in full nor given up. */
  open = 0;
  /** Where the relay serves its files. */
  private target = "";
  /** Where the relay keeps its data. */
  private folder = "";
  /** How many more bytes of files may pass. */
  private allowance = Infinity;
  /** The requests that have arrived since the last `kill`. No others pass any bytes. */
  private alive = new WeakSet<IncomingMessage>();
  private readonly waiters = new Set<() => void>();
  private readonly server = createServer((incoming, response) => {
    this.forward(incoming, response).catch(() => response.destroy());
  });

  /** Starts a world whose relay names this way as the address of its files. */
  static async start(t: TestContext): Promise<{ world: World; path: FilePath }> {
    const path = new FilePath();
    await once(path.server.listen(0, "127.0.0.1"), "listening");
    t.after(() => path.server.close().closeAllConnections());
    const { port } = path.server.address() as AddressInfo;
    const world = await World.start(t, { DROVER_PUBLIC_URL: `http://127.0.0.1:${port}` });
    path.target = world.relay.publicUrl;
    path.folder = world.relay.folder;
    return { world, path };
  }

  /** Whether the relay has written this many bytes of an unfinished upload. */
  async hasArrived(bytes: number): Promise<boolean> {
    const names = await readdir(this.folder, { recursive: true });
    const parts = names.filter((name) => name.includes(".incoming/"));
    const found = await Promise.all(parts.map((name) => stat(join(this.folder, name)).catch(() => undefined)));
    return found.some((part) => part?.size === bytes);
  }

  count(method: string): number {
    return this.requests.filter((line) => line.startsWith(method)).length;
  }

  /** Lets this many more bytes pass, in either direction, and then holds the rest up. */
  allow(bytes: number): void {
    this.allowance = bytes;
    for (const wake of [...this.waiters]) wake();
    this.waiters.clear();
  }

  /** Breaks the connections of all transfers. */
  cut(): void {
    this.server.closeAllConnections();
  }

  /** Stops the transfers that are under way for good, without closing their connections. */
  kill(): void {
    this.alive = new WeakSet();
  }

  private async forward(incoming: IncomingMessage, response: ServerResponse): Promise<void> {
    const { method = "", url = "", headers } = incoming;
    const line = `${method} ${headers.range ?? headers["content-range"] ?? ""}`.trim();
    this.requests.push(line);
    if (method === "PUT") this.uploaded.add(url.replace(/\?.*/, ""));
    this.alive.add(incoming);
    this.open++;
    response.on("close", () => this.open--);
    if ((this.isBroken || this.isRedirecting) && method !== "OPTIONS") {
      await once(incoming.resume(), "end");
      const fields = { "access-control-allow-origin": "*", location: this.target + url };
      return void response.writeHead(this.isBroken ? 500 : 307, fields).end();
    }

    const fault = this.faultOf(line);
    if (typeof fault === "object" && "status" in fault) {
      await once(incoming.resume(), "end");
      return void response.writeHead(fault.status, fault.headers).end();
    }
    const bytesMax = typeof fault === "object" ? fault.cutAfter : Infinity;

    if (this.isForgetful && headers["content-range"]) {
      return void response.writeHead(308, { "access-control-allow-origin": "*", connection: "close" }).end();
    }

    // A test may have renamed this parameter, so that the address looks like a bucket's.
    const outgoing = request(this.target + url.replace("&size=", "&len="), { method, headers, agent: false });
    outgoing.on("error", () => response.destroy());
    response.on("close", () => outgoing.destroy());
    const [[answer]] = await Promise.all([
      once(outgoing, "response") as Promise<[IncomingMessage]>,
      this.copy(incoming, outgoing, incoming, bytesMax),
    ]);
    if (fault === "answer lost") return void response.destroy();
    await this.copy(answer, response.writeHead(answer.statusCode ?? 500, answer.headers), incoming, bytesMax);
  }

  private async copy(
    from: IncomingMessage,
    to: NodeJS.WritableStream & { destroyed: boolean },
    cause: IncomingMessage,
    bytesMax: number,
  ): Promise<void> {
    let bytesLeft = bytesMax;
    for await (let chunk of from as AsyncIterable<Buffer>) {
      while (chunk.length > 0) {
        while (this.allowance === 0) await new Promise<void>((wake) => this.waiters.add(wake));
        if (!this.alive.has(cause)) await new Promise(() => undefined);
        if (to.destroyed) return;
        const part = chunk.subarray(0, Math.min(chunk.length, this.allowance, bytesLeft));
        this.allowance -= part.length;
        chunk = chunk.subarray(part.length);
        bytesLeft -= part.length;
        if (bytesLeft === 0) {
          await new Promise((written) => to.write(part, written));
          throw new Error("the connection is cut");
        }
        to.write(part);
      }
    }
    to.end();
  }
}
