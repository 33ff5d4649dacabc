// Carries frames to a relay and back, over WebSocket or WebTransport (docs/reference/quic.md).

import { concat, EMPTY, unhex, unshared, type Bytes } from "../bytes.js";
import { malformed, RoomError } from "../error.js";
import { overHttp1, type Carrier } from "../http1.js";
import { FRAME_BYTES_MAX } from "./frames.js";

export type Transport = "websocket" | "webtransport";

export interface ConnectOptions {
  /** Forces a transport. By default a browser tries WebTransport to a relay with TLS, and then WebSocket. */
  transport?: Transport | undefined;
  /** Where WebTransport is served, if not at the relay's address, and a self-signed certificate's SHA-256 in hex. */
  webTransport?: { url: string; certificateHash?: string } | undefined;
}

/** An open WebSocket or WebTransport session, which carries encoded frames. */
export interface Channel {
  readonly transport: Transport;
  /** Sends reliably and in order. */
  send(frame: Bytes): void;
  /** Sends a MEDIA frame, as a datagram if possible. */
  sendMedia(frame: Bytes): void;
  close(): void;
}

export interface Receiver {
  receive(frame: Bytes): void;
  ended(): void;
}

/** The usual time for TCP, TLS and the upgrade together. */
export const CONNECT_TIMEOUT_MS = 10_000;

/** A network that blocks UDP drops it silently, so WebTransport gets only this long if WebSocket may follow. */
const FALLBACK_AFTER_MS = 2000;

/** The hello that each side sends first: the version of the mapping to QUIC, and the feature bit for datagrams. */
const MAPPING_VERSION = 1;
const MEDIA_IN_DATAGRAMS = 2;
/** The browser drops a datagram that has waited this long to be sent, since late audio is useless. */
const DATAGRAM_AGE_MS_MAX = 100;

/** Connects to the relay with this origin, such as `https://relay.example`. */
export async function dial(
  relay: string,
  options: ConnectOptions,
  receiver: Receiver,
  timeoutMs = CONNECT_TIMEOUT_MS,
): Promise<Channel> {
  const { transport, webTransport } = options;
  const mayUseQuic = typeof WebTransport !== "undefined" && (webTransport !== undefined || relay.startsWith("https:"));
  if (transport === "webtransport" && !mayUseQuic) {
    throw new RoomError("invalid", "WebTransport needs a browser that has it and a relay with TLS. Use WebSocket.");
  }

  try {
    if (transport !== "websocket" && mayUseQuic) {
      try {
        const quicTimeoutMs = transport ? timeoutMs : FALLBACK_AFTER_MS;
        return await openWebTransport(webTransport ?? { url: `${relay}/v1` }, quicTimeoutMs, receiver);
      } catch (error) {
        // Unless the caller has forced WebTransport, WebSocket is tried next.
        if (transport) throw error;
      }
    }
    return await openWebSocket(`${relay.replace(/^http/, "ws")}/relay`, timeoutMs, receiver);
  } catch (cause) {
    throw unreachable(relay, cause);
  }
}

export function unreachable(relay: string, cause?: unknown): RoomError {
  const certificate = relay.startsWith("https:") ? " with a certificate that this device trusts" : "";
  const message = `The relay at ${relay} cannot be reached. Check your network, and that it is running${certificate}.`;
  return new RoomError("unreachable", message, { cause });
}

async function openWebSocket(url: string, timeoutMs: number, receiver: Receiver): Promise<Channel> {
  // Node takes options where a browser takes a list of protocols.
  let carrier: Carrier | undefined;
  const options = overHttp1("WebSocket", (upgraded) => (carrier = upgraded));
  const socket = options ? new WebSocket(url, options as string[]) : new WebSocket(url);
  socket.binaryType = "arraybuffer";

  const opened = new Promise((resolve, reject) => {
    socket.onopen = resolve;
    socket.onerror = reject;
  });
  await within(timeoutMs, opened, () => socket.close());

  // The protocol has no text messages. One is passed on as an empty frame, which fails to decode.
  socket.onmessage = ({ data }) => receiver.receive(data instanceof ArrayBuffer ? new Uint8Array(data) : EMPTY);
  socket.onclose = () => receiver.ended();
  const send = (frame: Bytes) => socket.send(unshared(frame));
  const close = () => {
    socket.close();
    // A silent relay would otherwise keep the process alive. The first line is for Node, and the second for Bun.
    carrier?.unref?.();
    (socket as { terminate?: () => void }).terminate?.();
  };
  return { transport: "websocket", send, sendMedia: send, close };
}

/** Opens a WebTransport session, with one stream for all frames but those of a call's audio, which go in datagrams. */
async function openWebTransport(
  { url, certificateHash }: NonNullable<ConnectOptions["webTransport"]>,
  timeoutMs: number,
  receiver: Receiver,
): Promise<Channel> {
  const pinned = certificateHash ? [{ algorithm: "sha-256", value: unshared(unhex(certificateHash)) }] : undefined;
  const session = new WebTransport(url, pinned ? { serverCertificateHashes: pinned } : {});
  session.closed.catch(() => {
    // The same failure also ends the control stream, which reports it.
  });

  const opened = session.ready.then(() => session.createBidirectionalStream());
  const control = await within(timeoutMs, opened, () => session.close());
  const controlWriter = (control.writable as WritableStream<Bytes>).getWriter();
  const datagramWriter = writableOf(session.datagrams).getWriter();
  session.datagrams.outgoingMaxAge = DATAGRAM_AGE_MS_MAX;

  // The hello asks for datagrams, but not for a separate stream for each group. The client relies on one order of all
  // frames: a commit that the relay sends before an answer, or before a conversation's envelope, must arrive first.
  const ended = () => receiver.ended();
  const receive = (frame: Bytes) => receiver.receive(frame);
  controlWriter.write(Uint8Array.of(MAPPING_VERSION, MEDIA_IN_DATAGRAMS)).catch(ended);
  readControlStream(new StreamReader(control.readable as ReadableStream<Bytes>), receive).catch(ended);
  session.datagrams.readable.pipeTo(new WritableStream({ write: receive })).catch(() => {
    // A failure of the datagrams is ignored. The control stream reports the end, after any ERROR frame that it holds.
  });

  return {
    transport: "webtransport",
    send: (frame) => void controlWriter.write(concat(varint(frame.length), frame)).catch(ended),
    sendMedia: (frame) => void datagramWriter.write(frame).catch(ended),
    close: () => session.close(),
  };
}

/**
 * Returns the stream for sending datagrams. Safari has only `createWritable`, and Chromium only the earlier `writable`.
 */
function writableOf(datagrams: { writable: WritableStream; createWritable?(): WritableStream }): WritableStream<Bytes> {
  return (datagrams.createWritable?.() ?? datagrams.writable) as WritableStream<Bytes>;
}

/** Reads the relay's hello and then its frames. Only an error ends it. */
async function readControlStream(stream: StreamReader, receive: (frame: Bytes) => void): Promise<never> {
  const version = await stream.varint();
  const features = await stream.varint();
  if (version !== MAPPING_VERSION || features !== MEDIA_IN_DATAGRAMS) throw malformed("an unexpected hello");

  for (;;) {
    const length = await stream.varint();
    if (length > FRAME_BYTES_MAX) throw malformed("a frame that is too long");
    receive(await stream.take(length));
  }
}

class StreamReader {
  private readonly reader: ReadableStreamDefaultReader<Bytes>;
  private chunk = EMPTY;

  constructor(stream: ReadableStream<Bytes>) {
    this.reader = stream.getReader();
  }

  /** Reads exactly `length` bytes, and throws if the stream ends first. */
  async take(length: number): Promise<Bytes> {
    const taken = new Uint8Array(length);
    for (let filled = 0; filled < length;) {
      if (this.chunk.length === 0) {
        const { value } = await this.reader.read();
        if (!value) throw new Error("the stream has ended");
        this.chunk = value;
      }
      const part = this.chunk.subarray(0, length - filled);
      taken.set(part, filled);
      filled += part.length;
      this.chunk = this.chunk.subarray(part.length);
    }
    return taken;
  }

  /** Reads a QUIC integer, whose first two bits give its length. */
  async varint(): Promise<number> {
    const [first = 0] = await this.take(1);
    const rest = await this.take(2 ** (first >> 6) - 1);
    return rest.reduce((sum, byte) => sum * 256 + byte, first & 0x3f);
  }
}

/** Writes a QUIC integer in its four-byte form, which holds the length of any frame. */
function varint(value: number): Bytes {
  const bytes = new Uint8Array(4);
  new DataView(bytes.buffer).setUint32(0, 0x8000_0000 + value);
  return bytes;
}

/** Waits for a connection attempt, and calls `abort` if it fails or takes too long. */
async function within<T>(timeoutMs: number, attempt: Promise<T>, abort: () => void): Promise<T> {
  let timer: ReturnType<typeof setTimeout> | undefined;
  const timeout = new Promise<never>((_, reject) => {
    timer = setTimeout(() => reject(new Error("no answer in time")), timeoutMs);
  });

  try {
    return await Promise.race([attempt, timeout]);
  } catch (error) {
    abort();
    throw error;
  } finally {
    clearTimeout(timer);
  }
}
