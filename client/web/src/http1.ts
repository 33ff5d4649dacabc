// Keeps Node's `fetch` and WebSocket on HTTP/1.1.
//
// With a proxy that offers HTTP/2, Node puts all requests and WebSockets on one connection, and keeps it after they have
// been given up. If the network has broken that connection silently, each new attempt fails on it for two minutes.

/** The TCP socket beneath a WebSocket. */
export interface TcpSocket {
  /** Lets the program end while the socket is open. */
  unref(): void;
}

/** The parts of undici, Node's HTTP client, that are used here. */
interface Handler {
  onRequestStart?: unknown;
  onRequestUpgrade?(controller: unknown, status: number, headers: unknown, socket: TcpSocket): unknown;
}
type Dispatch = (options: object, handler: Handler) => boolean;
interface Dispatcher {
  dispatch: Dispatch;
  /** A program's own dispatcher may lack this. It is then used as it is. */
  compose?(interceptor: (dispatch: Dispatch) => Dispatch): unknown;
}

/** Where undici keeps the program's dispatcher, which knows its proxy and its certificates. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");
/** The same for undici 6 and 7, whose `fetch` and WebSocket a program may have put in the place of Node's. */
const OLDER_DISPATCHER = Symbol.for("undici.globalDispatcher.1");

/**
 * Returns the options that make `fetch` or a WebSocket use HTTP/1.1, or nothing in a runtime other than Node.
 * `onUpgrade` gets a WebSocket's socket just before it opens.
 */
export function overHttp1(onUpgrade?: (socket: TcpSocket) => void): object | undefined {
  // This makes Node load its undici, unless the program has another WebSocket. Loading replaces undici 6's dispatcher.
  Reflect.get(globalThis, "WebSocket");
  const { [GLOBAL_DISPATCHER]: usual, [OLDER_DISPATCHER]: older } = globalThis as {
    [GLOBAL_DISPATCHER]?: Dispatcher;
    [OLDER_DISPATCHER]?: Dispatcher;
  };
  if (!usual?.compose) return undefined;

  const dispatcher = usual.compose((dispatch) => (options, handler) => {
    // Node's dispatcher refuses the handlers of undici 6 and 7, which lack this method.
    if (!handler.onRequestStart && older) return older.dispatch(options, handler);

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
