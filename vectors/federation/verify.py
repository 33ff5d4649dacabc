#!/usr/bin/env python3
"""Reproduces the federation vectors with the standard library alone: verify.py [FILE].

The Ed25519 here is not constant-time. Use it for test keys only.
"""
import base64
import calendar
import hashlib
import json
import pathlib
import re
import sys

P = 2**255 - 19
ORDER = 2**252 + 27742317777372353535851937790883648493
D = -121665 * pow(121666, -1, P) % P
NEUTRAL = (0, 1)


def add(a, b):
    t = D * a[0] * a[1] * b[0] * b[1] % P
    inverse = pow(1 - t * t, -1, P)
    return ((a[0] * b[1] + a[1] * b[0]) * (1 - t) * inverse % P, (a[0] * b[0] + a[1] * b[1]) * (1 + t) * inverse % P)


def multiply(scalar, point):
    total = NEUTRAL
    for bit in bin(scalar)[2:]:
        total = add(total, total)
        if bit == "1":
            total = add(total, point)
    return total


def number(data):
    return int.from_bytes(data, "little")


def compress(point):
    return (point[1] + (point[0] % 2 << 255)).to_bytes(32, "little")


def decompress(data):
    """The point with exactly this encoding, or None."""
    y = number(data) % 2**255 % P
    square = (y * y - 1) * pow(D * y * y + 1, -1, P) % P
    x = pow(square, (P + 3) // 8, P)
    for _ in range(4):
        if x * x % P == square and compress((x, y)) == data:
            return x, y
        x = x * pow(2, (P - 1) // 4, P) % P
    return None


BASE = decompress((4 * pow(5, -1, P) % P).to_bytes(32, "little"))


def challenge(data):
    return number(hashlib.sha512(data).digest()) % ORDER


class Key:
    def __init__(self, seed):
        digest = hashlib.sha512(seed).digest()
        self.scalar, self.prefix = number(digest[:32]) % 2**254 // 8 * 8 + 2**254, digest[32:]
        self.public = compress(multiply(self.scalar, BASE))

    def sign(self, message):
        nonce = challenge(self.prefix + message)
        r = compress(multiply(nonce, BASE))
        return r + ((nonce + challenge(r + self.public + message) * self.scalar) % ORDER).to_bytes(32, "little")


def verifies(public, message, signature):
    r, s = decompress(signature[:32]), number(signature[32:])
    if r is None or s >= ORDER or multiply(8, r) == NEUTRAL:
        return False
    return multiply(s, BASE) == add(r, multiply(challenge(signature[:32] + public + message), decompress(public)))


class Refused(Exception):
    pass


def need(condition, code):
    if not condition:
        raise Refused(code)


def parse(text):
    def integer(digits):
        need(re.fullmatch(r"0|-?[1-9][0-9]{0,15}", digits) and abs(int(digits)) < 2**53, "BAD_JSON")
        return int(digits)

    def members(pairs):
        need(len(dict(pairs)) == len(pairs), "BAD_JSON")
        return dict(pairs)

    try:
        value = json.loads(text, object_pairs_hook=members, parse_int=integer, parse_float=integer, parse_constant=integer)
        canonical(value).encode()  # Fails on nesting and on lone surrogates.
    except ValueError:
        raise Refused("BAD_JSON") from None
    return value


def canonical(value, level=1):
    if not isinstance(value, (dict, list)):
        return json.dumps(value, ensure_ascii=False)
    need(level <= 32, "BAD_JSON")
    if isinstance(value, list):
        return "[%s]" % ",".join(canonical(item, level + 1) for item in value)
    keys = sorted(value, key=lambda key: key.encode("utf-16-be"))
    return "{%s}" % ",".join(f"{canonical(key)}:{canonical(value[key], level + 1)}" for key in keys)


def signed_bytes(envelope):
    fields = dict(envelope, event_body=canonical(envelope["event_body"]))
    fields.pop("signature", None)
    return canonical(fields).encode()


def is_id(text):
    return isinstance(text, str) and re.fullmatch("x{8}-x{4}-7x{3}-[89ab]x{3}-x{12}".replace("x", "[0-9a-f]"), text)


def is_time(text):
    found = re.fullmatch(r"(\d{4})-(0[1-9]|1[0-2])-(\d\d)T([01]\d|2[0-3])(:[0-5]\d){2}(\.\d{1,9})?Z", text, re.ASCII)
    return found and 1 <= int(found[3]) <= calendar.monthrange(int(found[1]), int(found[2]))[1]


SIZES = {"origin_edge": 128, "target_edge": 128, "sender_agent": 128, "recipient_agent": 128, "event_type": 64}
STRINGS = {*SIZES, "event_id", "signature", "created_at", "protocol_version"}


def verdict(text, keys):
    """The error code of an envelope, or "valid"."""
    try:
        e = parse(text)
        need(isinstance(e, dict), "BAD_JSON")
        version, body, refs = e.get("protocol_version"), e.get("event_body"), e.get("causal_refs", [])
        need(not isinstance(version, str) or re.fullmatch(r"1|1\.0|1\.[1-9][0-9]*", version), "UNSUPPORTED_VERSION")
        need(e.keys() <= STRINGS | {"event_body", "causal_refs"}, "UNKNOWN_FIELD")
        need(e.keys() >= STRINGS | {"event_body"}, "MISSING_FIELD")
        need(all(isinstance(e[key], str) for key in STRINGS) and isinstance(refs, list), "BAD_FIELD")
        need(all(0 < len(e[key].encode()) <= size for key, size in SIZES.items()), "BAD_FIELD")
        need(canonical(body).startswith(("{", '"e2e:')), "BAD_FIELD")
        need(is_id(e["event_id"]), "BAD_EVENT_ID")
        need(len(refs) <= 64 and all(map(is_id, refs)) and is_time(e["created_at"]), "BAD_FIELD")
        need(re.fullmatch("[0-9a-fA-F]{128}|[0-9A-Za-z+/]{85}[AQgw]==", e["signature"]), "BAD_SIGNATURE_ENCODING")
        signature = (bytes.fromhex if len(e["signature"]) == 128 else base64.b64decode)(e["signature"])
        need(verifies(keys[e["origin_edge"]].public, signed_bytes(e), signature), "BAD_SIGNATURE")
    except Refused as refusal:
        return str(refusal)
    return "valid"


def checks(vectors):
    """Yields (name, computed, expected)."""
    keys = {v["edge_id"]: Key(bytes.fromhex(v["ed25519_seed"])) for v in vectors["keys"]}
    for v in vectors["keys"]:
        yield v["edge_id"], keys[v["edge_id"]].public.hex(), v["ed25519_public_key"]
    for v in vectors["canonicalization"]:
        yield v["name"], canonical(parse(v["json_text"])).encode().hex(), v["canonical_hex"]
    for v in vectors["examples"]:
        e = v["wire"]
        signature = keys[e["origin_edge"]].sign(signed_bytes(e))
        yield v["name"], canonical(e["event_body"]).encode().hex(), v["event_body_canonical_hex"]
        yield v["name"], signed_bytes(e).hex(), v["signing_input_hex"]
        yield v["name"], signature.hex(), v["signature_hex"]
        yield v["name"], base64.b64encode(signature).decode(), v["signature_base64"]
        yield v["name"], verdict(json.dumps(e), keys), "valid"
    for v in vectors["accept"] + vectors["reject"]:
        yield v["name"], verdict(v["wire_text"], keys), v.get("code", "valid")
    v = vectors["handshake"]
    for role, signer in ("edge", v["edge_id"]), ("hub", v["hub_edge"]):
        names = f"federation-hub-auth-v1\0{role}\0{v['hub_edge']}\0{v['edge_id']}\0"
        transcript = names.encode() + bytes.fromhex(v["hub_nonce"] + v["edge_nonce"])
        yield f"{role} transcript", transcript.hex(), v[f"{role}_transcript_hex"]
        yield f"{role} signature", keys[signer].sign(transcript).hex(), v[f"{role}_signature"]


if __name__ == "__main__":
    path = pathlib.Path(sys.argv[1]) if sys.argv[1:] else pathlib.Path(__file__).with_name("envelope.json")
    results = list(checks(json.loads(path.read_bytes())))
    failures = [f"{name}: got {got}, expected {expected}" for name, got, expected in results if got != expected]
    print(*failures, f"{len(results) - len(failures)} of {len(results)} checks passed", sep="\n")
    sys.exit(bool(failures))
