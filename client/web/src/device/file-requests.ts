// The HTTP requests that carry a file's bytes. Their addresses come from the relay, which is not trusted.

import { unshared, type Bytes } from "../bytes.js";
import { RoomError } from "../error.js";
import { overHttp1 } from "../http1.js";
import type { Watch } from "./transfers.js";

/** The size of the pieces in which Node sends a body. */
const PIECE_BYTES = 64 * 1024;

/** The statuses below 500 that time cures. Proxies answer 499 when they have ended a request themselves. */
const PASSING_STATUSES = [408, 429, 499];

/** A download's buffer, which has the length that the file's sender has announced, and how much of it has arrived. */
export interface Received {
  readonly bytes: Bytes;
  length: number;
}

/** A response whose status is not that of a success. */
export class BadStatus extends Error {
  /** The pause that the response asks for, or 0. */
  readonly retryAfterMs: number;

  /** `retryAfter` is the header `Retry-After`, which has either seconds or a date. */
  constructor(
    readonly status: number,
    retryAfter: string | null,
  ) {
    super(`HTTP status ${status}`);
    const text = retryAfter ?? "";
    const pauseMs = /^\d+$/.test(text) ? 1000 * Number(text) : Date.parse(text) - Date.now();
    this.retryAfterMs = pauseMs > 0 ? pauseMs : 0;
  }
}

/** Whether a request that has got this status may succeed later, without any change. */
export function isPassing(status: number): boolean {
  return status >= 500 || PASSING_STATUSES.includes(status);
}

/** An upload's bytes, and the offset from which the server lacks them. */
export interface Remainder {
  bytes: Bytes;
  from: number;
}

/** Fetches what `received` still lacks, and calls `onChunk` after each part. */
export async function get(url: string, received: Received, watch: Watch, onChunk: () => void): Promise<void> {
  const { signal } = watch;
  const headers = received.length > 0 ? { range: `bytes=${received.length}-` } : {};
  const response = await fetchUntrusted(url, { headers, signal });
  if (!response.ok) {
    await discardBody(response);
    throw badStatusOf(response);
  }

  // A server may ignore the range, and send the whole file.
  let offset = response.status === 206 ? received.length : 0;
  const write = (chunk: Bytes) => {
    // This throws if the chunk does not fit, which ends the request.
    received.bytes.set(chunk, offset);
    offset += chunk.length;
    received.length = Math.max(received.length, offset);
    watch.noteProgress();
    onChunk();
  };
  await response.body?.pipeTo(new WritableStream({ write }));

  // A body without a length seems complete even if it was cut. Any other that is short fails the check of its hash.
  const isShort = received.length < received.bytes.length;
  if (isShort && !response.headers.has("content-length")) throw new Error("the response has ended early");
}

/**
 * Whether an upload to this address can be resumed (docs/reference/media.md). Only the relay's own addresses can, and
 * they name the length. A bucket must not be asked, because it would store the question's empty body as the file.
 */
export function isResumable(url: string, length: number): boolean {
  return url.includes(`&len=${length}&`);
}

/**
 * Asks how many bytes of a broken upload the relay has kept. An answer that cannot be read counts as none.
 *
 * The answer has the status 308 without a target. By the standard, a browser shows that only to a request that may
 * follow redirects, which `mayFollow` allows. Node and Chromium show it to any.
 */
export async function askKept(url: string, length: number, { signal }: Watch, mayFollow: boolean): Promise<number> {
  const headers = { "content-range": `bytes */${length}` };
  const redirect = mayFollow ? "follow" : "manual";
  const response = await fetchUntrusted(url, { method: "PUT", headers, redirect, signal });
  await discardBody(response);
  if (response.redirected) throw redirected();
  if (response.status === 200) return length;
  // A passing failure says nothing about the kept bytes, which starting again would discard. Any other refusal may be of
  // `Content-Range` alone, as a firewall's 403 is, so the whole file is worth a try.
  if (isPassing(response.status)) throw badStatusOf(response);

  const last = /^bytes=0-(\d+)$/.exec(response.headers.get("range") ?? "")?.[1];
  const kept = response.status === 308 && last ? Number(last) + 1 : 0;
  return kept < length ? kept : 0;
}

/** Whether this is Node itself. Other runtimes imitate its `process`, but name themselves in `navigator`. */
export function isNode(): boolean {
  const { navigator } = globalThis as { navigator?: { userAgent?: string } };
  return navigator?.userAgent?.startsWith("Node.js") === true;
}

/**
 * Sends the rest of a file. In Node, it calls `onSent` with the offset up to which bytes have left.
 *
 * Node gets the body as a stream, because its `fetch` waits only 300 s for a response after the body's latest piece.
 * All others get it whole. With a stream, browsers and some releases of Bun drop `Content-Length`, which S3 needs.
 */
export async function put(url: string, rest: Remainder, watch: Watch, onSent: (offset: number) => void) {
  const headers = headersOf(rest);
  const bytes = unshared(rest.bytes.subarray(rest.from));

  // When a request has failed, Node still reads its stream to the end, and sends none of that.
  let isSending = true;
  const onRead = (offset: number) => {
    if (!isSending) return;
    watch.noteProgress();
    onSent(offset);
  };
  const content = isNode()
    ? {
        headers: { ...headers, "content-length": `${bytes.length}` },
        body: streamOf(rest, onRead),
        duplex: "half",
      }
    : { headers, body: bytes };

  const sending = fetchUntrusted(url, { method: "PUT", ...content, signal: watch.signal });
  const response = await sending.finally(() => (isSending = false));
  await discardBody(response);
  if (!response.ok) throw badStatusOf(response);
}

/**
 * Like `put`, but calls `onSent` in a browser, where only `XMLHttpRequest` can tell. That cannot refuse a redirect
 * beforehand, but the browser sends the file only to a target that consents (CORS).
 */
export async function putWithXhr(url: string, rest: Remainder, watch: Watch, onSent: (offset: number) => void) {
  const request = new XMLHttpRequest();
  request.upload.onprogress = ({ loaded }) => {
    watch.noteProgress();
    onSent(rest.from + loaded);
  };
  watch.signal.onabort = () => request.abort();

  await new Promise((resolve) => {
    request.onloadend = resolve;
    request.open("PUT", url);
    for (const [name, value] of Object.entries(headersOf(rest))) request.setRequestHeader(name, value);
    request.send(unshared(rest.bytes.subarray(rest.from)));
  });
  const { status } = request;
  if (status === 0) throw new Error("the connection has broken");
  if (status < 200 || status > 299) throw new BadStatus(status, request.getResponseHeader("retry-after"));
  if (request.responseURL !== new URL(url).href) throw redirected();
}

/** The error for a transfer that may succeed later. */
export function transferFailed(cause: unknown): RoomError {
  const status = cause instanceof BadStatus ? ` (${cause.message})` : "";
  const message = `The file could not be transferred${status}. If that keeps happening, tell the relay's operator.`;
  const retryAfterMs = cause instanceof BadStatus ? cause.retryAfterMs : 0;
  return new RoomError("unreachable", message, { cause, retryAfterMs });
}

/** The error for a file that the relay lacks. */
export class Lost extends RoomError {}

export function lost(): RoomError {
  return new Lost("refused", "This file is lost: the relay no longer has it. Ask its sender for it again.");
}

/** Asks a server that is not trusted, so it gets no credentials, and by default cannot redirect. */
function fetchUntrusted(url: string, options: RequestInit): Promise<Response> {
  return fetch(url, { credentials: "omit", redirect: "error", ...overHttp1("fetch"), ...options });
}

function headersOf({ bytes: { length }, from }: Remainder): Record<string, string> {
  return from > 0 ? { "content-range": `bytes ${from}-${length - 1}/${length}` } : {};
}

/** Returns a stream of the remaining bytes. It is asked for a piece only when the one before it has left. */
function streamOf({ bytes, from }: Remainder, onRead: (offset: number) => void): ReadableStream<Bytes> {
  let offset = from;
  const pull = (controller: ReadableStreamDefaultController<Bytes>) => {
    onRead(offset);
    if (offset === bytes.length) return controller.close();

    const piece = bytes.subarray(offset, offset + PIECE_BYTES);
    offset += piece.length;
    controller.enqueue(piece);
  };
  return new ReadableStream({ pull }, { highWaterMark: 0 });
}

/** Frees a response's connection. That fails if the connection has broken, which must not hide the status. */
async function discardBody(response: Response): Promise<void> {
  await response.body?.cancel().catch(() => undefined);
}

function badStatusOf({ status, headers }: Response): BadStatus {
  return new BadStatus(status, headers.get("retry-after"));
}

function redirected(): RoomError {
  return transferFailed(new Error("the upload was redirected"));
}
