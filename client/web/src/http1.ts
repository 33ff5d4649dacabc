// Keeps Node's `fetch` and WebSocket on HTTP/1.1.
//
// With a proxy that offers HTTP/2, Node puts all requests and WebSockets on one connection, and keeps it after they have
// been given up. If the network has broken that connection silently, each new attempt fails on it for two minutes.

/** What carries a WebSocket. That is a TCP socket, or a stream if the program's dispatcher insists on HTTP/2. */
export interface Carrier {
  /** Lets the program end while the socket is open. A stream lacks this. */
  unref?(): void;
}

/** The parts of undici, Node's HTTP client, that are used here. */
interface Handler {
  onRequestUpgrade?(controller: unknown, status: number, headers: unknown, socket: Carrier): unknown;
}
type Dispatch = (options: object, handler: Handler) => boolean;
interface Dispatcher {
  /** A program's own dispatcher may lack this. It is then used as it is. */
  compose?(interceptor: (dispatch: Dispatch) => Dispatch): unknown;
}

/** Where undici keeps the program's dispatcher, which knows its proxy and its certificates. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");

/** Node's globals, which other runtimes lack. */
interface Globals {
  [GLOBAL_DISPATCHER]?: Dispatcher;
  process?: { getBuiltinModule?(name: string): { WebSocket?: unknown } | undefined };
}

/** The two functions by which the library reaches a relay. */
type Client = "fetch" | "WebSocket";

/**
 * Returns the options that make Node's `fetch` or WebSocket use HTTP/1.1. `onUpgrade` gets what carries a WebSocket, just
 * before that opens.
 *
 * Returns nothing in another runtime, and if the program has replaced that client. A replacement may bring its own
 * proxy, which these options would override, or may not understand them at all.
 */
export function overHttp1(client: Client, onUpgrade?: (carrier: Carrier) => void): object | undefined {
  // The order of these steps matters. When Node loads its undici, that replaces the dispatcher of undici 6, and with it
  // the program's proxy. Reading `WebSocket` loads it only if that is Node's, but `isNodes` may do so in any case.
  Reflect.get(globalThis, "WebSocket");
  const { [GLOBAL_DISPATCHER]: programsDispatcher } = globalThis as Globals;
  if (!programsDispatcher?.compose || !isNodes(client)) return undefined;

  const dispatcher = programsDispatcher.compose((dispatch) => (options, handler) => {
    // The handler is changed in place, because a copy would lack the methods of its class.
    const upgrade = handler.onRequestUpgrade?.bind(handler);
    handler.onRequestUpgrade = (controller, status, headers, socket) => {
      onUpgrade?.(socket);
      return upgrade?.(controller, status, headers, socket);
    };
    return dispatch({ ...options, allowH2: false }, handler);
  });
  return { dispatcher };
}

/** Whether a client is Node's own. No module exports `fetch` to compare with, so that is known by the module that it loads. */
function isNodes(client: Client): boolean {
  if (client === "fetch") return Function.prototype.toString.call(fetch).includes("internal/deps/undici/undici");
  return WebSocket === (globalThis as Globals).process?.getBuiltinModule?.("node:http")?.WebSocket;
}
