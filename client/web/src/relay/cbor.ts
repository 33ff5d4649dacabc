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
const WIDTHS = [1, 2, 4, 8];

/** The deepest nesting that is decoded, which protects the stack. No valid frame reaches it. */
const DEPTH_MAX = 16;

/** The buffer that all encodings share. It grows as needed, and never shrinks. */
let buffer = new Uint8Array(4096);
let written = 0;

export function encode(value: Value): Bytes {
  return withEncoding(value, (encoded) => encoded.slice());
}

/**
 * Encodes a value and calls `use` with the shared buffer, which saves a slow copy. `use` must neither keep the bytes
 * nor encode anything.
 */
export function withEncoding<T>(value: Value, use: (encoded: Bytes) => T): T {
  written = 0;
  write(value);
  const result = use(buffer.subarray(0, written));

  // The value may have been a secret.
  buffer.fill(0, 0, written);
  return result;
}

function write(value: Value): void {
  if (typeof value === "number" || typeof value === "bigint") {
    const isInteger = typeof value === "bigint" || Number.isInteger(value);
    if (!isInteger || value < 0 || value >= 2 ** 64) throw new RangeError(`${value} is no unsigned integer of 64 bits`);
    writeHead(Major.UINT, value);
  } else if (value === null) {
    writeHead(Major.SIMPLE, Simple.NULL);
  } else if (typeof value === "boolean") {
    writeHead(Major.SIMPLE, value ? Simple.TRUE : Simple.FALSE);
  } else if (typeof value === "string") {
    writeString(Major.TEXT, utf8(value));
  } else if (Array.isArray(value)) {
    writeHead(Major.ARRAY, value.length);
    for (const item of value) write(item);
  } else if (value instanceof Map) {
    writeHead(Major.MAP, value.size);
    for (const key of [...value.keys()].sort((a, b) => a - b)) {
      write(key);
      write(value.get(key) as Value);
    }
  } else {
    writeString(Major.BYTES, value);
  }
}

function writeString(major: number, bytes: Bytes): void {
  writeHead(major, bytes.length);
  const at = reserve(bytes.length);
  buffer.set(bytes, at);
}

/** Writes the start of an item: its major type, and its value or length in the shortest form. */
function writeHead(major: number, argument: number | bigint): void {
  const width = widthOf(argument);
  const start = reserve(1 + width);
  buffer[start] = (major << 5) | (width === 0 ? Number(argument) : FIRST_LONG_ARGUMENT + WIDTHS.indexOf(width));

  if (typeof argument === "bigint") {
    for (let at = width, rest = argument; at > 0; at--, rest >>= 8n) buffer[start + at] = Number(rest & 0xffn);
  } else {
    for (let at = width, rest = argument; at > 0; at--, rest = Math.floor(rest / 256)) buffer[start + at] = rest % 256;
  }
}

/** Makes room for more bytes, and returns where they begin. */
function reserve(length: number): number {
  if (written + length > buffer.length) {
    const larger = new Uint8Array(2 * (written + length));
    larger.set(buffer);
    // What has been written may be a secret.
    buffer.fill(0, 0, written);
    buffer = larger;
  }
  written += length;
  return written - length;
}

/** How many bytes follow the first in the shortest form of an argument. */
function widthOf(argument: number | bigint): number {
  if (argument < FIRST_LONG_ARGUMENT) return 0;
  if (argument <= 0xff) return 1;
  if (argument <= 0xffff) return 2;
  return argument <= 0xffff_ffff ? 4 : 8;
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
    const first = this.byte();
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
    if (major === Major.BYTES) return this.take(length).slice();
    if (major === Major.TEXT) return fromUtf8(this.take(length));
    if (major === Major.ARRAY) return this.array(length, depth);
    if (major === Major.MAP) return this.map(length, depth);
    throw malformed("a kind of CBOR that the protocol does not use");
  }

  private array(length: number, depth: number): Value[] {
    const items = [];
    while (items.length < length) items.push(this.value(depth + 1));
    return items;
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

  /**
   * Reads an item's value or length, given the low five bits of its first byte. Throws unless it is in its shortest
   * form.
   */
  private argument(short: number): number | bigint {
    if (short < FIRST_LONG_ARGUMENT) return short;

    const width = 1 << (short - FIRST_LONG_ARGUMENT);
    let long = 0;
    for (let count = 0; count < width; count++) long = long * 256 + this.byte();
    if (widthOf(long) !== width) throw malformed("CBOR that is not in its shortest form");
    if (Number.isSafeInteger(long)) return long;

    // The sum above has lost precision, so the same bytes are read again as a `bigint`.
    return this.bytes.subarray(this.at - width, this.at).reduce((sum, byte) => sum * 256n + BigInt(byte), 0n);
  }

  private byte(): number {
    const byte = this.bytes[this.at++];
    if (byte === undefined) throw malformed("truncated CBOR");
    return byte;
  }

  private take(length: number): Bytes {
    if (length > this.remaining) throw malformed("truncated CBOR");
    this.at += length;
    return this.bytes.subarray(this.at - length, this.at);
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
