// The codec against the repository's vectors (vectors/README.md explains their notation).

import assert from "node:assert/strict";
import { readFileSync } from "node:fs";
import { test } from "node:test";
import { expand } from "@noble/hashes/hkdf.js";
import { sha256 } from "@noble/hashes/sha2.js";
import { base64url, fromUtf8, hex, unhex, utf8, type Bytes } from "../src/bytes.js";
import { hash, Identity } from "../src/crypto.js";
import { expandSecret } from "../src/primitives.js";
import { asArray, asBytes, decode, encode, type Value } from "../src/relay/cbor.js";
import { contentHash, decodeFrame, encodeFrame, refusal } from "../src/relay/frames.js";
import { decodeInvite, encodeAccessSet, encodeInvite, hashCode, parseCode } from "../src/relay/records.js";

type Json = number | bigint | boolean | null | string | Json[] | { [key: string]: Json };
type Row = Record<string, Json>;

function vectors(file: string): Row {
  const text = readFileSync(new URL(`../../../vectors/weald/${file}.json`, import.meta.url), "utf8");
  // JSON.parse would round the largest numbers.
  return JSON.parse(text.replace(/(?<=[:,[]\s*)\d{17,}/g, '{"u64":"$&"}'), (_, value: Row | null) =>
    typeof value?.u64 === "string" ? BigInt(value.u64) : value,
  ) as Row;
}

const rows = (file: string, section: string) => vectors(file)[section] as Row[];

function bytes(notation: Json | undefined): Bytes {
  const expanded = (notation as string).replace(/(\w\w)\*(\d+)/g, (_, byte: string, count: string) =>
    byte.repeat(Number(count)),
  );
  return unhex(expanded.replaceAll(" ", ""));
}

function value(json: Json | undefined): Value {
  if (typeof json === "string") return bytes(json);
  return Array.isArray(json) ? json.map(value) : (json as Value);
}

/** The value that a shape of schema.json has with these fields. */
function fill(shape: Json | undefined, fields: Row): Value {
  if (typeof shape === "number") return shape;
  if (typeof shape === "string") return value(fields[shape]);
  if (Array.isArray(shape)) return shape.map((part) => fill(part, fields));

  const { doc, text } = shape as Row;
  if (doc) return encode(fill(doc, fields));
  return text ? fromUtf8(bytes(fields[text as string])) : new Uint8Array();
}

test("every frame encodes to its bytes, and decodes to its fields", () => {
  const schema = vectors("schema").frames as Record<string, Row>;
  const frames = rows("frames", "frames").filter(({ array }) => array !== null);
  assert.ok(frames.length > 100);

  for (const { frame, fields, array } of frames) {
    const [tag, expected] = asArray(fill(schema[frame as string]?.array, fields as Row));
    const decoded = decodeFrame(bytes(array));
    assert.deepEqual(decoded, { tag, fields: expected });
    assert.equal(hex(encodeFrame(decoded)), array);

    if (frame !== "ERROR") continue;
    const [errorClass, code] = decoded.fields.slice(0, 2).map((field) => fromUtf8(asBytes(field)));
    assert.equal(refusal(decoded.fields).relayCode, `${errorClass ?? ""}/${code ?? ""}`);
  }
});

test("CBOR that is not canonical, is truncated or is nested without end is refused", () => {
  const published = rows("codec", "wake").filter(({ expect }) => expect === "reject/noncanonical_cbor");
  assert.equal(published.length, 3);
  const own = ["", "1817", "20", "f816", "f93c00", "c100", "9affffffff", "a202000100", "a201000100", "81*5000 00"];
  for (const notation of [...published.map((row) => row.bytes), ...own]) {
    assert.throws(() => decode(bytes(notation)), { code: "protocol" });
  }
});

test("a number has its shortest form on both sides of each width", () => {
  const forms: [Value, string][] = [
    [23, "17"],
    [24, "1818"],
    [255, "18ff"],
    [256, "190100"],
    [65_535, "19ffff"],
    [65_536, "1a00010000"],
    [2 ** 32 - 1, "1affffffff"],
    [2 ** 32, "1b0000000100000000"],
    [2 ** 53 - 1, "1b001fffffffffffff"],
    [2n ** 53n + 1n, "1b0020000000000001"],
  ];
  for (const [number, form] of forms) assert.deepEqual([hex(encode(number)), decode(unhex(form))], [form, number]);
  for (const form of ["1900ff", "1a0000ffff", "1b00000000ffffffff", "1c01*16", "1f01*128"]) {
    assert.throws(() => decode(bytes(form)), { code: "protocol" });
  }
});

test("a number that the protocol cannot carry is not encoded", () => {
  for (const number of [-1, -1n, 0.5, 24.5, NaN, Infinity, 2 ** 64, 2n ** 64n]) {
    assert.throws(() => encode(number), RangeError);
  }
});

test("a secret expands as it does in noble's HKDF", () => {
  const pattern = (length: number) => Uint8Array.from({ length }, (_, at) => 37 * at + length);
  for (const secret of [32, 64, 100].map(pattern)) {
    for (const info of [0, 17, 54, 55, 5000].map(pattern)) {
      for (const length of [12, 16, 32, 33]) {
        assert.deepEqual(expandSecret(secret, info, length), expand(sha256, secret, info, length));
      }
    }
  }
});

test("bytes of any length are encoded as in Node's base64url", () => {
  for (const length of [0, 1, 2, 3, 4, 256, 3071, 3072, 3073, 10_001]) {
    const bytes = Uint8Array.from({ length }, (_, at) => 37 * at + length);
    assert.equal(base64url(bytes), Buffer.from(bytes).toString("base64url"));
  }
});

test("content addresses and codes hash as published", async () => {
  for (const row of rows("codec", "content_addresses")) {
    assert.equal(
      hex(contentHash(value(row.v), value(row.enc), bytes(row.group), value(row.epoch), bytes(row.ct))),
      row.hash,
    );
  }
  for (const row of rows("invites", "codes").slice(-1)) {
    assert.equal(hex(await hashCode(row.symbols as string, bytes(row.token))), row.hash);
  }
  assert.equal(parseCode(" 28t5–cy4t oiLf\n"), "28T5CY4T011F");
  assert.equal(parseCode("28T5-CY4T-QKFU"), undefined);
});

test("an access set and an invite are signed into the published bytes", async () => {
  const signer = await Identity.fromSeed(bytes("01*32"));
  const recovery = (await Identity.fromSeed(bytes("3f*32"))).publicKey;
  const group = bytes("77*32");
  const issuedAt = 1_700_000_000_000;

  const [genesis] = rows("codec", "access_sets");
  const keys = { admitted: [signer.publicKey, recovery], authorizers: [signer.publicKey], recovery };
  const set = await encodeAccessSet(
    { workspace: group, salt: bytes("5a*32"), previous: undefined, issuedAt, ...keys },
    signer,
  );
  assert.deepEqual(set, bytes(genesis?.bytes));
  assert.equal(hex(hash(encode(asArray(decode(set)).slice(0, -1)))), genesis?.digest);

  const token = bytes("00112233445566778899aabbccddeeff");
  const known = { group, codeHash: await hashCode("28T5CY4TQKFF", token), bundle: utf8("sealed") };
  const rest = { token, issuedAt, expiresAt: 1_700_604_800_000, sealKey: bytes("33*32"), epoch: 1 };
  const record = await encodeInvite({ ...known, ...rest }, signer);
  assert.deepEqual(record, bytes((vectors("codec").invite_record as Row).bytes));
  assert.deepEqual(decodeInvite(record), { ...known, issuer: hex(signer.publicKey), expiresAt: rest.expiresAt });
});
