// The deterministic subset of CBOR that the protocol uses (docs/protocol/frames.md). Every value has one encoding, and
// the decoder refuses all others, so a decoded value can be encoded again to check its signature.

import { fromUtf8, utf8, type Bytes } from "../bytes.js";
import { malformed } from "../error.js";

/** An integer is a `bigint` only if a `number` cannot hold it. Maps have integer keys. */
export type Value = number | bigint | boolean | null | string | Bytes | Value[] | Map<number, Value>;

const Major = { UINT: 0, BYTES: 2, TEXT: 3, ARRAY: 4, MAP: 5, SIMPLE: 7 } as const;
const Simple = { FALSE: 20, TRUE: 21, NULL: 22 } as const;

/** Arguments from this one on are not part of the first byte, but follow it in 1, 2, 4 or 8 bytes. */
const FIRST_LONG_ARGUMENT = 24;

/** No frame is nested this deeply, and the limit protects the stack. */
const DEPTH_MAX = 16;

export function encode(value: Value): Bytes {
  const parts: Bytes[] = [];
  write(value, parts);

  const encoded = new Uint8Array(parts.reduce((length, part) => length + part.length, 0));
  let at = 0;
  for (const part of parts) {
    encoded.set(part, at);
    at += part.length;
  }
  return encoded;
}

function write(value: Value, parts: Bytes[]): void {
  if (typeof value === "number" || typeof value === "bigint") {
    parts.push(head(Major.UINT, value));
  } else if (value === null) {
    parts.push(head(Major.SIMPLE, Simple.NULL));
  } else if (typeof value === "boolean") {
    parts.push(head(Major.SIMPLE, value ? Simple.TRUE : Simple.FALSE));
  } else if (typeof value === "string") {
    const text = utf8(value);
    parts.push(head(Major.TEXT, text.length), text);
  } else if (Array.isArray(value)) {
    parts.push(head(Major.ARRAY, value.length));
    for (const item of value) write(item, parts);
  } else if (value instanceof Map) {
    parts.push(head(Major.MAP, value.size));
    for (const [key, item] of [...value].sort(([a], [b]) => a - b)) {
      write(key, parts);
      write(item, parts);
    }
  } else {
    parts.push(head(Major.BYTES, value.length), value);
  }
}

function head(major: number, argument: number | bigint): Bytes {
  if (argument < FIRST_LONG_ARGUMENT) return Uint8Array.of((major << 5) | Number(argument));

  const width = widthOf(argument);
  const bytes = new Uint8Array(1 + width);
  bytes[0] = (major << 5) | (FIRST_LONG_ARGUMENT + Math.log2(width));
  for (let at = width, rest = BigInt(argument); at > 0; at--, rest >>= 8n) bytes[at] = Number(rest & 0xffn);
  return bytes;
}

function widthOf(argument: number | bigint): number {
  return [1, 2, 4].find((width) => argument < 2 ** (8 * width)) ?? 8;
}

export function decode(bytes: Bytes): Value {
  const reader = new Reader(bytes);
  const value = reader.value(0);
  if (reader.remaining > 0) throw malformed("CBOR with trailing bytes");
  return value;
}

class Reader {
  private at = 0;

  constructor(private readonly bytes: Bytes) {}

  get remaining(): number {
    return this.bytes.length - this.at;
  }

  value(depth: number): Value {
    if (depth > DEPTH_MAX) throw malformed("CBOR that is nested too deeply");
    const [first = 0] = this.take(1);
    const major = first >> 5;
    const argument = this.argument(first & 31);

    if (major === Major.UINT) return argument;
    if (major === Major.SIMPLE) {
      if (argument === Simple.NULL) return null;
      if (argument === Simple.TRUE || argument === Simple.FALSE) return argument === Simple.TRUE;
    }

    // Each item takes at least one byte, so a forged length cannot cause a large allocation.
    const length = Number(argument);
    if (length > this.remaining) throw malformed("truncated CBOR");
    if (major === Major.BYTES) return this.take(length);
    if (major === Major.TEXT) return fromUtf8(this.take(length));
    if (major === Major.ARRAY) return Array.from({ length }, () => this.value(depth + 1));
    if (major === Major.MAP) return this.map(length, depth);
    throw malformed("a kind of CBOR that the protocol does not use");
  }

  private map(size: number, depth: number): Map<number, Value> {
    const map = new Map<number, Value>();
    let lastKey = -1;
    while (map.size < size) {
      const key = asUint(this.value(depth + 1));
      if (key <= lastKey) throw malformed("a CBOR map whose keys do not ascend");
      map.set(key, this.value(depth + 1));
      lastKey = key;
    }
    return map;
  }

  private argument(short: number): number | bigint {
    if (short < FIRST_LONG_ARGUMENT) return short;

    const width = 2 ** (short - FIRST_LONG_ARGUMENT);
    const long = this.take(width).reduce((sum, byte) => (sum << 8n) | BigInt(byte), 0n);
    if (long < FIRST_LONG_ARGUMENT || widthOf(long) !== width) throw malformed("CBOR that is not in its shortest form");
    return long > Number.MAX_SAFE_INTEGER ? long : Number(long);
  }

  private take(length: number): Bytes {
    if (length > this.remaining) throw malformed("truncated CBOR");
    this.at += length;
    return this.bytes.slice(this.at - length, this.at);
  }
}

/** A map whose keys count from 1. Fields that are `undefined` are left out. */
export function numbered(...fields: (Value | undefined)[]): Map<number, Value> {
  const map = new Map<number, Value>();
  for (const [at, field] of fields.entries()) {
    if (field !== undefined) map.set(at + 1, field);
  }
  return map;
}

export function asUint(value: Value | undefined): number {
  if (typeof value !== "number") throw malformed("a field that should be a number");
  return value;
}

export function asBytes(value: Value | undefined, length?: number): Bytes {
  if (!(value instanceof Uint8Array)) throw malformed("a field that should be bytes");
  if (length !== undefined && value.length !== length) throw malformed("a field of the wrong length");
  return value;
}

export function asText(value: Value | undefined): string {
  if (typeof value !== "string") throw malformed("a field that should be text");
  return value;
}

export function asArray(value: Value | undefined, length?: number): Value[] {
  if (!Array.isArray(value)) throw malformed("a field that should be a list");
  if (length !== undefined && value.length !== length) throw malformed("a list of the wrong length");
  return value;
}

export function asMap(value: Value | undefined): Map<number, Value> {
  if (!(value instanceof Map)) throw malformed("a field that should be a map");
  return value;
}
