// Conversions between bytes and text.

export { bytesToHex as hex, concatBytes as concat, hexToBytes as unhex } from "@noble/hashes/utils.js";

export type Bytes = Uint8Array;

export const EMPTY: Bytes = new Uint8Array();

export function utf8(text: string): Bytes {
  return new TextEncoder().encode(text);
}

export function fromUtf8(bytes: Bytes): string {
  return new TextDecoder("utf-8", { ignoreBOM: true }).decode(bytes);
}

/** Compares in a time that does not depend on the contents. */
export function equal(a: Bytes, b: Bytes): boolean {
  return a.length === b.length && a.reduce((difference, byte, at) => difference | (byte ^ (b[at] ?? 0)), 0) === 0;
}

/** Narrows the type for web APIs, which do not accept shared memory. The library never uses any. */
export function unshared(bytes: Bytes): Uint8Array<ArrayBuffer> {
  return bytes as Uint8Array<ArrayBuffer>;
}

export function base64url(bytes: Bytes): string {
  // A function takes only so many arguments, so long inputs are converted in pieces.
  let symbols = "";
  for (let at = 0; at < bytes.length; at += 4096) symbols += String.fromCharCode(...bytes.subarray(at, at + 4096));
  return btoa(symbols).replaceAll("+", "-").replaceAll("/", "_").replaceAll("=", "");
}

export function fromBase64url(text: string): Bytes {
  return Uint8Array.from(atob(text.replaceAll("-", "+").replaceAll("_", "/")), (symbol) => symbol.charCodeAt(0));
}
