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
  onRequestUpgrade?(controller: unknown, status: number, headers: unknown, socket: TcpSocket): unknown;
}
type Dispatch = (options: object, handler: Handler) => boolean;
interface Dispatcher {
  /** A program's own dispatcher may lack this. It is then used as it is. */
  compose?(interceptor: (dispatch: Dispatch) => Dispatch): unknown;
}

/** Where undici keeps the program's dispatcher, which knows its proxy and its certificates. */
const GLOBAL_DISPATCHER = Symbol.for("undici.globalDispatcher.2");

/**
 * Returns the options that make `fetch` or a WebSocket use HTTP/1.1, or nothing in a runtime other than Node.
 * `onUpgrade` gets a WebSocket's socket just before it opens.
 */
export function overHttp1(onUpgrade?: (socket: TcpSocket) => void): object | undefined {
  // Node loads undici when one of its classes is first used.
  new Headers();
  const usual = (globalThis as { [GLOBAL_DISPATCHER]?: Dispatcher })[GLOBAL_DISPATCHER];
  if (!usual?.compose) return undefined;

  const watched = (handler: Handler): Handler => ({
    ...handler,
    onRequestUpgrade(controller, status, headers, socket) {
      onUpgrade?.(socket);
      return handler.onRequestUpgrade?.call(this, controller, status, headers, socket);
    },
  });
  const dispatcher = usual.compose(
    (dispatch) => (options, handler) => dispatch({ ...options, allowH2: false }, watched(handler)),
  );
  return { dispatcher };
}
