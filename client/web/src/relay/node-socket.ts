// Finds the TCP socket beneath Node's WebSocket.
//
// After `close`, that WebSocket waits for the server's answer without a time limit, and keeps the program from ending.
// It has no method against that, but its channels for diagnostics show the socket.

interface TcpSocket {
  readonly localAddress?: string;
  readonly localPort?: number;
  /** Lets the program end while the socket is open. */
  unref(): void;
}

const REQUEST = "undici:client:sendHeaders";
const OPENING = "undici:websocket:open";

/** Waits for `opened`, and returns the socket of a WebSocket that has just been made. Other runtimes show none. */
export async function socketBeneath(webSocket: WebSocket, opened: Promise<unknown>): Promise<TcpSocket | undefined> {
  // An import would fail in a bundle for browsers.
  const { process } = globalThis as { process?: Partial<Pick<NodeJS.Process, "getBuiltinModule">> };
  const channels = process?.getBuiltinModule?.("node:diagnostics_channel");

  // Only the first channel names sockets, and only the second names WebSockets. The local address connects the two.
  const sockets: (TcpSocket | undefined)[] = [];
  let found: TcpSocket | undefined;
  const onRequest = (message: unknown) => sockets.push((message as { socket?: TcpSocket }).socket);
  const onOpening = (message: unknown) => {
    const { websocket, address } = message as { websocket?: WebSocket; address?: { address: string; port: number } };
    if (websocket !== webSocket || !address) return;
    found = sockets.find((socket) => socket?.localPort === address.port && socket.localAddress === address.address);
  };

  channels?.subscribe(REQUEST, onRequest);
  channels?.subscribe(OPENING, onOpening);
  try {
    await opened;
    return found;
  } finally {
    channels?.unsubscribe(REQUEST, onRequest);
    channels?.unsubscribe(OPENING, onOpening);
  }
}
