// In Node, the library does not take a proxy's offer of HTTP/2, whose one connection would outlive a silent outage.

import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { subscribe, unsubscribe } from "node:diagnostics_channel";
import { once } from "node:events";
import { readFile } from "node:fs/promises";
import { createServer as createHttpServer } from "node:http";
import type { AddressInfo } from "node:net";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { createServer, setDefaultCACertificates } from "node:tls";
import { promisify } from "node:util";
import { askKept, get, put } from "../src/device/file-requests.js";
import { overHttp1 } from "../src/http1.js";
import { dial } from "../src/relay/transport.js";
import { SLOW, World } from "./support.js";

type Attempt = "webSocket" | "download" | "upload" | "resumption";

/** Checks that each of these attempts chooses HTTP/1.1 at a server that also offers HTTP/2. */
async function assertHttp1(t: TestContext, names: Attempt[]): Promise<void> {
  const { relay } = await World.start(t);
  const cert = await readFile(join(relay.folder, "data", "dev-cert.pem"));
  const key = await readFile(join(relay.folder, "data", "dev-key.pem"));
  setDefaultCACertificates([cert]);

  // The server hangs up as soon as the protocol has been chosen.
  const chosen: unknown[] = [];
  const server = createServer({ cert, key, ALPNProtocols: ["h2", "http/1.1"] }, (socket) => {
    chosen.push(socket.alpnProtocol);
    socket.destroy();
  });
  t.after(() => server.close());
  await once(server.listen(0, "127.0.0.1"), "listening");
  const url = `https://localhost:${(server.address() as AddressInfo).port}`;

  const ignore = () => undefined;
  const watch = { signal: t.signal, noteProgress: ignore };
  const bytes = new Uint8Array(1);
  const attempts = {
    webSocket: () => dial(url, { transport: "websocket" }, { receive: ignore, ended: ignore }),
    download: () => get(url, { bytes, length: 0 }, watch, ignore),
    upload: () => put(url, { bytes, from: 0 }, watch, ignore),
    resumption: () => askKept(url, bytes.length, watch, false),
  };
  for (const name of names) {
    chosen.length = 0;
    await assert.rejects(attempts[name]);
    assert.deepEqual(new Set(chosen), new Set(["http/1.1"]), name);
  }
}

test("the WebSocket and the transfers choose HTTP/1.1 where HTTP/2 is offered", SLOW, async (t) => {
  await assertHttp1(t, ["webSocket", "download", "upload", "resumption"]);
});

interface Dispatcher {
  dispatch(options: object, handler: object): boolean;
}

const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");

/** Replaces the program's dispatcher until the test ends. */
function replaceDispatcher(t: TestContext, replace: (usual: Dispatcher) => object): void {
  // Node makes its dispatcher when one of undici's classes is first used.
  new Headers();
  const usual = Reflect.get(globalThis, GLOBAL_DISPATCHER) as Dispatcher;
  Reflect.set(globalThis, GLOBAL_DISPATCHER, replace(usual));
  t.after(() => Reflect.set(globalThis, GLOBAL_DISPATCHER, usual));
}

/** Starts a server that answers each request with the byte 7, and returns its origin. */
async function serve(t: TestContext): Promise<string> {
  const server = createHttpServer((_, response) => response.end(Uint8Array.of(7)));
  t.after(() => server.close().closeAllConnections());
  await once(server.listen(0, "127.0.0.1"), "listening");
  return `http://127.0.0.1:${(server.address() as AddressInfo).port}`;
}

test("a dispatcher without compose is used as it is", async (t) => {
  let requests = 0;
  replaceDispatcher(t, (usual): Dispatcher => ({
    dispatch: (options, handler) => (requests++, usual.dispatch(options, handler)),
  }));

  const ignore = () => undefined;
  const received = { bytes: new Uint8Array(1), length: 0 };
  await get(await serve(t), received, { signal: t.signal, noteProgress: ignore }, ignore);
  assert.deepEqual([requests, ...received.bytes], [1, 7]);
});

/** Replaces a global until the test ends. */
function replaceGlobal(t: TestContext, name: "fetch" | "WebSocket", replacement: unknown): void {
  const usual = globalThis[name];
  Reflect.set(globalThis, name, replacement);
  t.after(() => Reflect.set(globalThis, name, usual));
}

test("a program's own fetch gets no dispatcher, which would override its proxy", async (t) => {
  const usual = fetch;
  const hasDispatcher: boolean[] = [];
  replaceGlobal(t, "fetch", (url: string, init: RequestInit) => {
    hasDispatcher.push("dispatcher" in init);
    return usual(url, init);
  });

  const ignore = () => undefined;
  const received = { bytes: new Uint8Array(1), length: 0 };
  await get(await serve(t), received, { signal: t.signal, noteProgress: ignore }, ignore);
  assert.deepEqual(hasDispatcher, [false]);
});

test("Node's WebSocket keeps to HTTP/1.1 if only fetch is wrapped, as for tracing", SLOW, async (t) => {
  const usual = fetch;
  replaceGlobal(t, "fetch", (url: string, init: RequestInit) => usual(url, init));
  await assertHttp1(t, ["webSocket"]);
});

test("Node's fetch keeps to HTTP/1.1 if only WebSocket is replaced", SLOW, async (t) => {
  replaceGlobal(t, "WebSocket", class extends WebSocket {});
  await assertHttp1(t, ["download", "upload", "resumption"]);
});

test("a program's own WebSocket gets only the address", SLOW, async (t) => {
  const { relay } = await World.start(t);
  const calls: unknown[][] = [];
  class Own extends WebSocket {
    constructor(...given: [string]) {
      super(...given);
      calls.push(given);
    }
  }
  replaceGlobal(t, "WebSocket", Own);

  const ignore = () => undefined;
  const channel = await dial(relay.publicUrl, {}, { receive: ignore, ended: ignore });
  channel.close();
  assert.deepEqual(calls, [[`${relay.publicUrl.replace("http", "ws")}/relay`]]);
});

test("a WebSocket closes if what carries it has no unref, as a stream of HTTP/2 has not", SLOW, async (t) => {
  const { relay } = await World.start(t);
  const removeUnref = (message: unknown) => Reflect.set((message as { socket: object }).socket, "unref", undefined);
  subscribe("undici:client:sendHeaders", removeUnref);
  t.after(() => unsubscribe("undici:client:sendHeaders", removeUnref));

  const { promise: hasEnded, resolve: ended } = Promise.withResolvers<undefined>();
  const channel = await dial(relay.publicUrl, {}, { receive: () => undefined, ended: () => ended(undefined) });
  assert.doesNotThrow(() => channel.close());
  await hasEnded;
});

test("a request gets its answer if its handler is an instance of a class, as under undici 7", async (t) => {
  const origin = await serve(t);
  const { dispatcher } = overHttp1("fetch") as { dispatcher: Dispatcher };

  class Handler {
    readonly #settle: (outcome: unknown) => void;
    constructor(settle: (outcome: unknown) => void) {
      this.#settle = settle;
    }
    onRequestStart() {
      return true;
    }
    onResponseStart(_: unknown, status: number) {
      this.#settle(status);
    }
    onResponseData() {
      return true;
    }
    onResponseEnd() {
      return true;
    }
    onResponseError(_: unknown, error: Error) {
      this.#settle(error);
    }
  }
  const request = { origin, path: "/", method: "GET" };
  assert.equal(await new Promise((settle) => dispatcher.dispatch(request, new Handler(settle))), 200);
});

test("a program that has undici 6's WebSocket keeps its dispatcher, and with that its proxy", SLOW, async () => {
  // This needs a process in which Node has not loaded its own undici yet.
  const program = `
    import { overHttp1 } from ${JSON.stringify(import.meta.resolve("../src/http1.ts"))};
    const key = Symbol.for("undici.globalDispatcher.1");
    const own = (globalThis[key] = {});
    globalThis.WebSocket = class {};
    overHttp1("WebSocket");
    console.log(globalThis[key] === own);`;
  const { stdout } = await promisify(execFile)(process.execPath, ["--input-type=module", "--eval", program]);
  assert.equal(stdout, "true\n");
});
