// Conversions between bytes and text.

export { concatBytes as concat, hexToBytes as unhex } from "@noble/hashes/utils.js";

export type Bytes = Uint8Array;

export const EMPTY: Bytes = new Uint8Array();

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

const HEX = encoder.encode("0123456789abcdef");
const BASE64URL = encoder.encode("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_");

const scratchSpace = new Uint8Array(4096);

/**
 * Returns a temporary buffer with arbitrary contents, which the next call may hand out again. Short conversions share
 * one buffer, because allocating an array that can be passed to the platform costs more than they do.
 */
function scratch(length: number): Bytes {
  return length <= scratchSpace.length ? scratchSpace.subarray(0, length) : new Uint8Array(length);
}

/** Decodes scratch space and clears it, because it may hold a secret. */
function takeText(bytes: Bytes): string {
  const text = fromUtf8(bytes);
  bytes.fill(0);
  return text;
}

export function utf8(text: string): Bytes {
  return encoder.encode(text);
}

export function fromUtf8(bytes: Bytes): string {
  return decoder.decode(bytes);
}

/** Returns a text as the others will receive it. UTF-8 replaces a lone surrogate, which cutting a string can leave. */
export function wellFormed(text: string): string {
  return fromUtf8(utf8(text));
}

/**
 * Encodes bytes in lower-case hex. The string is made in one piece, because it is often a map's key, and one that is
 * concatenated from pairs of digits is large and slow to look up.
 */
export function hex(bytes: Bytes): string {
  const digits = scratch(2 * bytes.length);
  for (let at = 0; at < bytes.length; at++) {
    const byte = bytes[at] ?? 0;
    digits[2 * at] = HEX[byte >> 4] ?? 0;
    digits[2 * at + 1] = HEX[byte & 15] ?? 0;
  }
  return takeText(digits);
}

/** Compares in a time that does not depend on the contents. */
export function equal(a: Bytes, b: Bytes): boolean {
  let difference = a.length ^ b.length;
  for (let at = 0; at < a.length; at++) difference |= (a[at] ?? 0) ^ (b[at] ?? 0);
  return difference === 0;
}

/** Narrows the type for web APIs, which do not accept shared memory. The library never uses any. */
export function unshared(bytes: Bytes): Uint8Array<ArrayBuffer> {
  return bytes as Uint8Array<ArrayBuffer>;
}

/**
 * Encodes bytes in base64url without padding. Every envelope is saved in this form, and `btoa` would be ten times
 * slower.
 */
export function base64url(bytes: Bytes): string {
  const { length } = bytes;
  const symbols = scratch(4 * Math.ceil(length / 3));
  for (let from = 0, to = 0; from < length; from += 3, to += 4) {
    const triple = ((bytes[from] ?? 0) << 16) | ((bytes[from + 1] ?? 0) << 8) | (bytes[from + 2] ?? 0);
    symbols[to] = BASE64URL[triple >> 18] ?? 0;
    symbols[to + 1] = BASE64URL[(triple >> 12) & 63] ?? 0;
    symbols[to + 2] = BASE64URL[(triple >> 6) & 63] ?? 0;
    symbols[to + 3] = BASE64URL[triple & 63] ?? 0;
  }
  // The last group was filled up with zeros, and the symbols that stand only for those are cut off.
  return takeText(symbols.subarray(0, Math.ceil((4 * length) / 3)));
}

export function fromBase64url(text: string): Bytes {
  const decoded = atob(text.replaceAll("-", "+").replaceAll("_", "/"));
  const bytes = new Uint8Array(decoded.length);
  for (let at = 0; at < bytes.length; at++) bytes[at] = decoded.charCodeAt(at);
  return bytes;
}
