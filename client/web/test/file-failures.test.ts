// What a transfer does about each kind of answer that a proxy or a bucket gives.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test, type TestContext } from "node:test";
import { Tally } from "../src/device/file-loop.js";
import type { RoomError } from "../src/index.js";
import { asFromBucket, Form, formOf, poseAs, skipPauses, startWithFile, type Fault } from "./file-path.js";
import { clockOf, SLOW, until } from "./support.js";

const CONTENTS = randomBytes(300_000);
const FILE = new File([CONTENTS], "report.bin");
const PART_BYTES = 100_000;
const QUESTION = "PUT bytes */300016";

/** Starts a room whose transfers do not pause, and counts the addresses that it gets for downloads. */
async function start(t: TestContext) {
  const started = await startWithFile(t, FILE);
  const { alice, path, proxy } = started;
  const addresses = { count: 0 };
  proxy.toRelay = (frame) => {
    if (formOf(frame) === Form.GET) addresses.count++;
    return [frame];
  };
  const pausesMs = skipPauses(alice);

  /** Gives the next requests these faults, and forgets what has been counted so far. */
  const script = (...faults: (Fault | undefined)[]) => {
    path.faultOf = () => faults.shift();
    path.requests.length = pausesMs.length = addresses.count = 0;
  };

  /** Makes a call, and cuts its connection once `hasPart` says that `PART_BYTES` have arrived. */
  const withCut = async <T>(call: () => Promise<T>, hasPart: () => unknown = () => path.hasArrived(PART_BYTES)) => {
    path.allow(PART_BYTES);
    const calling = call();
    await Promise.race([calling, until("a part has arrived", hasPart)]);
    path.cut();
    path.allow(Infinity);
    return calling;
  };
  return { ...started, addresses, pausesMs, script, withCut };
}

const times = (count: number, fault: Fault) => Array<Fault>(count).fill(fault);

test("a status that time cures is followed by the rest of the file", SLOW, async (t) => {
  const { alice, file, path, addresses, script, withCut } = await start(t);
  for (const status of [408, 429, 499, 500, 502, 503, 504]) {
    script(undefined, { status });
    let bytes = 0;
    const download = () => alice.download(file, { onProgress: (progress) => (bytes = progress.bytes) });
    assert.ok(CONTENTS.equals(await withCut(download, () => bytes === PART_BYTES)));
    assert.deepEqual([path.requests, addresses.count], [["GET", "GET bytes=100000-", "GET bytes=100000-"], 1]);

    // A question that fails must not be taken for the answer that nothing was kept.
    script(undefined, { status });
    await withCut(() => alice.sendFile(FILE));
    assert.deepEqual(path.requests.slice(0, 3), ["PUT", QUESTION, QUESTION]);
    assert.match(path.requests.at(-1) ?? "", /^PUT bytes [1-9]/);
  }
});

test("a transfer that gains nothing makes five attempts, with growing pauses", SLOW, async (t) => {
  const { alice, file, path, pausesMs, script } = await start(t);
  for (const call of [() => alice.download(file), () => alice.sendFile(FILE)]) {
    script(...times(9, { status: 502 }));
    await assert.rejects(call(), { code: "unreachable", retryable: true, message: /HTTP status 502/ });
    assert.deepEqual([path.requests.length, pausesMs.length], [5, 4]);
    assert.ok(pausesMs.every((pauseMs, at) => pauseMs > (pausesMs[at - 1] ?? 0)));
  }
});

test("an upload goes on if only its last attempt has gained bytes", SLOW, async (t) => {
  const { alice, path, script, withCut } = await start(t);
  script(...times(4, { status: 502 }));
  await withCut(() => alice.sendFile(FILE));
  assert.match(path.requests.at(-1) ?? "", /^PUT bytes [1-9]/);
});

test("attempts that regain lost bytes are not counted, but a transfer that keeps losing them ends", () => {
  const tally = new Tally();
  const attempt = (offset: number) => {
    tally.noteOffset(offset);
    tally.noteFailure("passing");
    return tally.isHopeless;
  };
  assert.ok(![90, 0, 10, 20, 30, 40, 50, 60, 70].some(attempt));
  assert.ok([0, 10, 0, 10, 0, 10].some(attempt));
});

test("a pause is as long as Retry-After says, and a very long one is left to the caller", SLOW, async (t) => {
  const { alice, file, pausesMs, script } = await start(t);
  const busy = (retryAfter: string) => ({ status: 503, headers: { "retry-after": retryAfter } });

  script(busy("40"), busy(new Date(Date.now() + 200_000).toUTCString()), busy("soon"));
  await alice.sendFile(FILE);
  const [seconds = 0, date = 0, unreadable = 0] = pausesMs;
  assert.ok(seconds === 40_000 && date > 100_000 && date <= 200_000 && unreadable < 10_000, pausesMs.join());

  script(busy("3600"));
  await assert.rejects(alice.download(file), { code: "unreachable", retryable: true, retryAfterMs: 3_600_000 });
});

test("a status that a stale address or offset can cause gets three attempts", SLOW, async (t) => {
  const { alice, file, path, proxy, addresses, script } = await start(t);
  proxy.toClient = (frame) => [asFromBucket(frame)];
  for (const status of [400, 401, 403, 404, 409]) {
    script(...times(2, { status }));
    await alice.download(file);
    assert.equal(addresses.count, 3);

    script(...times(3, { status }));
    await assert.rejects(alice.download(file), { message: status === 404 ? /is lost/ : /HTTP status 40/ });

    script(...times(3, { status }));
    await assert.rejects(alice.sendFile(FILE), { code: "unreachable" });
    assert.deepEqual(path.requests, ["PUT", "PUT", "PUT"]);
  }
});

test("an upload whose question a proxy refuses is sent whole", SLOW, async (t) => {
  const { alice, path, script } = await start(t);
  for (const status of [400, 403, 405, 406, 411, 416]) {
    script({ cutAfter: 100_000 }, { status });
    await alice.sendFile(FILE);
    assert.deepEqual(path.requests, ["PUT", QUESTION, "PUT"], `${status}`);
  }
});

test("any other refusal ends a transfer at once, with an error that names the cause", SLOW, async (t) => {
  const { alice, file, path, script } = await start(t);
  const names = (pattern: RegExp) => (error: RoomError) =>
    error.code === "refused" && !error.retryable && pattern.test(error.message);

  script({ status: 413 });
  await assert.rejects(alice.sendFile(FILE), names(/293 KiB is over the limit on request bodies.*413/));
  assert.deepEqual(path.requests, ["PUT"]);

  script({ status: 451 });
  await assert.rejects(alice.download(file), names(/HTTP status 451/));
  assert.deepEqual(path.requests, ["GET"]);
});

test("a download gets a new address once its own has expired, although it sees no refusal", SLOW, async (t) => {
  const { alice, file, path, addresses } = await start(t);
  const clock = clockOf(t);
  path.allow(1000);
  const downloading = alice.download(file);
  await until("the download is under way", () => path.count("GET") === 1);

  clock.advance(15 * 60_000);
  path.cut();
  path.allow(Infinity);
  await downloading;
  assert.equal(addresses.count, 2);
});

test("a download uses up no attempts in an outage that has not been noticed yet", SLOW, async (t) => {
  const { alice, file, path, proxy } = await start(t);
  let isOffline = false;
  path.faultOf = () => {
    isOffline ||= path.requests.length === 1;
    return isOffline ? { status: 502 } : undefined;
  };
  proxy.toClient = (frame) => (isOffline ? [] : [frame]);

  const downloading = alice.download(file);
  await Promise.race([downloading, until("the outage is noticed", () => alice.status === "connecting")]);
  isOffline = false;
  proxy.cut();
  await downloading;
  assert.equal(path.count("GET"), 2);
});

test("a download goes on if a response without a length ends early", SLOW, async (t) => {
  const { alice, file, script } = await start(t);
  script({ status: 200, headers: { "transfer-encoding": "chunked" } });
  assert.ok(CONTENTS.equals(await alice.download(file)));
});

test("only Node streams an upload, and it states the length", SLOW, async (t) => {
  const { alice } = await start(t);
  const fetches = t.mock.method(globalThis, "fetch");
  const send = async () => {
    const progress = new Set<number>();
    await alice.sendFile(FILE, { onProgress: ({ bytes }) => progress.add(bytes) });
    const { body, headers } = fetches.mock.calls.at(-1)?.arguments[1] ?? {};
    const length = new Headers(headers).get("content-length");
    return { isStream: body instanceof ReadableStream, length, showsProgress: progress.size > 2 };
  };

  assert.deepEqual(await send(), { isStream: true, length: "300016", showsProgress: true });
  poseAs(t, "Bun/1.1.0");
  assert.deepEqual(await send(), { isStream: false, length: null, showsProgress: false });
});

test("an upload that breaks reports no progress beyond the break", SLOW, async (t) => {
  const { alice, path } = await start(t);
  // The file is larger than what the system's buffers take.
  const large = new File([new Uint8Array(30_000_000)], "large.bin");
  const reported: number[] = [];
  path.faultOf = () => ({ cutAfter: 1000 });
  path.isForgetful = true;

  await assert.rejects(alice.sendFile(large, { onProgress: ({ bytes }) => reported.push(bytes) }), {
    code: "unreachable",
  });
  assert.ok(reported.length > 0);
  assert.ok(!reported.includes(large.size));
});
