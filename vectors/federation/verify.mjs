#!/usr/bin/env node
// Reproduces the federation vectors with Node.js alone: node verify.mjs [FILE]
import { createPrivateKey, createPublicKey, sign, verify } from "node:crypto";
import { readFileSync } from "node:fs";

class Refused extends Error {}

function need(condition, code) {
  if (!condition) throw new Refused(code);
}

// JSON.parse checks the syntax. A pass over the tokens adds the rules that it does not know.
function parse(text) {
  let value;
  try {
    value = JSON.parse(text);
  } catch {
    throw new Refused("BAD_JSON");
  }
  const open = [];
  for (const [token, string, colon] of text.matchAll(/("(?:[^"\\]|\\.)*")\s*(:)?|[[\]{}]|[-\d][-+.eE\d]*/g)) {
    if (string) {
      const decoded = JSON.parse(string);
      need(!/\p{Surrogate}/u.test(decoded) && !(colon && open.at(-1).has(decoded)), "BAD_JSON");
      if (colon) open.at(-1).add(decoded);
    } else if ("[{".includes(token)) need(open.push(new Set()) <= 32, "BAD_JSON");
    else if ("]}".includes(token)) open.pop();
    else need(Number.isSafeInteger(+token) && String(+token) === token, "BAD_JSON");
  }
  return value;
}

// JavaScript sorts strings by UTF-16 code unit, which is the canonical order.
function canonical(value) {
  if (Array.isArray(value)) return `[${value.map(canonical)}]`;
  if (value === null || typeof value !== "object") return JSON.stringify(value);
  return `{${Object.keys(value).sort().map((key) => `${canonical(key)}:${canonical(value[key])}`)}}`;
}

const signedBytes = ({ signature, ...e }) => Buffer.from(canonical({ ...e, event_body: canonical(e.event_body) }));
const hex = (data) => Buffer.from(data).toString("hex");
const isString = (value) => typeof value === "string";
const isId = (id) => isString(id) && /^[\da-f]{8}-[\da-f]{4}-7[\da-f]{3}-[89ab][\da-f]{3}-[\da-f]{12}$/.test(id);
const isTime = (text) =>
  /^\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d{1,9})?Z$/.test(text) && new Date(text).toJSON()?.startsWith(text.slice(0, 19));

// OpenSSL accepts an R of small order. Such a point has y = 0, y² = 1 or d·y⁴ + 2y² = 1, with d = -121665/121666.
function hasSmallOrder(point) {
  const y = BigInt(`0x${hex(Buffer.from(point).reverse())}`) % 2n ** 255n;
  return (y * (y * y - 1n) * (121666n * (2n * y * y - 1n) - 121665n * y ** 4n)) % (2n ** 255n - 19n) === 0n;
}

const SIZES = { origin_edge: 128, target_edge: 128, sender_agent: 128, recipient_agent: 128, event_type: 64 };
const STRINGS = [...Object.keys(SIZES), "event_id", "signature", "created_at", "protocol_version"];

// The error code of an envelope, or "valid".
function verdict(text, keys) {
  try {
    const e = parse(text);
    need(canonical(e).startsWith("{"), "BAD_JSON");
    const { protocol_version: version, causal_refs: refs = [] } = e;
    need(!isString(version) || /^1(\.0|\.[1-9]\d*)?$/.test(version), "UNSUPPORTED_VERSION");
    need(Object.keys(e).every((key) => [...STRINGS, "event_body", "causal_refs"].includes(key)), "UNKNOWN_FIELD");
    need([...STRINGS, "event_body"].every((key) => key in e), "MISSING_FIELD");
    need(STRINGS.every((key) => isString(e[key])) && Array.isArray(refs), "BAD_FIELD");
    need(Object.entries(SIZES).every(([key, size]) => e[key] && Buffer.byteLength(e[key]) <= size), "BAD_FIELD");
    need(/^(\{|"e2e:)/.test(canonical(e.event_body)), "BAD_FIELD");
    need(isId(e.event_id), "BAD_EVENT_ID");
    need(refs.length <= 64 && refs.every(isId) && isTime(e.created_at), "BAD_FIELD");
    need(/^([\da-fA-F]{128}|[\dA-Za-z+/]{85}[AQgw]==)$/.test(e.signature), "BAD_SIGNATURE_ENCODING");
    const signature = Buffer.from(e.signature, e.signature.length === 128 ? "hex" : "base64");
    need(!hasSmallOrder(signature.subarray(0, 32)), "BAD_SIGNATURE");
    need(verify(null, signedBytes(e), createPublicKey(keys[e.origin_edge]), signature), "BAD_SIGNATURE");
    return "valid";
  } catch (error) {
    if (error instanceof Refused) return error.message;
    throw error;
  }
}

const PKCS8_PREFIX = "302e020100300506032b657004220420";

// Yields [name, computed, expected].
function* checks(vectors) {
  const keys = {};
  for (const v of vectors.keys) {
    const key = createPrivateKey({ key: Buffer.from(PKCS8_PREFIX + v.ed25519_seed, "hex"), format: "der", type: "pkcs8" });
    keys[v.edge_id] = key;
    yield [v.edge_id, hex(Buffer.from(key.export({ format: "jwk" }).x, "base64url")), v.ed25519_public_key];
  }
  for (const v of vectors.canonicalization) yield [v.name, hex(canonical(parse(v.json_text))), v.canonical_hex];
  for (const v of vectors.examples) {
    const signature = sign(null, signedBytes(v.wire), keys[v.wire.origin_edge]);
    yield [v.name, hex(canonical(v.wire.event_body)), v.event_body_canonical_hex];
    yield [v.name, hex(signedBytes(v.wire)), v.signing_input_hex];
    yield [v.name, hex(signature), v.signature_hex];
    yield [v.name, signature.toString("base64"), v.signature_base64];
    yield [v.name, verdict(JSON.stringify(v.wire), keys), "valid"];
  }
  for (const v of [...vectors.accept, ...vectors.reject]) yield [v.name, verdict(v.wire_text, keys), v.code ?? "valid"];
  const v = vectors.handshake;
  for (const [role, signer] of [["edge", v.edge_id], ["hub", v.hub_edge]]) {
    const transcript = hex(`federation-hub-auth-v1\0${role}\0${v.hub_edge}\0${v.edge_id}\0`) + v.hub_nonce + v.edge_nonce;
    yield [`${role} transcript`, transcript, v[`${role}_transcript_hex`]];
    yield [`${role} signature`, hex(sign(null, Buffer.from(transcript, "hex"), keys[signer])), v[`${role}_signature`]];
  }
}

const results = [...checks(JSON.parse(readFileSync(process.argv[2] ?? new URL("envelope.json", import.meta.url))))];
const failures = results.filter(([, got, expected]) => got !== expected);
for (const [name, got, expected] of failures) console.log(`${name}: got ${got}, expected ${expected}`);
console.log(`${results.length - failures.length} of ${results.length} checks passed`);
process.exitCode = failures.length ? 1 : 0;
