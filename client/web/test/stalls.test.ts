// A request for a file is ended when it has stalled, but not while it progresses or may be waiting behind others.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import { Transfers, type Kind, type Watch } from "../src/device/transfers.js";
import type { RoomError } from "../src/index.js";
import { poseAs } from "./file-path.js";
import { SLOW, until, World } from "./support.js";

const MINUTE_MS = 60_000;

/** A request that gets its response only when the test says so. */
interface Held {
  /** Lets the request through to the relay. */
  release(): void;
  /** Whether the library has given the request up. */
  isEnded(): boolean;
  /** Answers with a body to which the test adds the bytes. */
  answer(): ReadableStreamDefaultController<Uint8Array>;
}

/** Starts a room with one file, in which the test controls the transfers and the time that they take. */
async function withHeldTransfers(t: TestContext) {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  const picture = new File([new Uint8Array(1000)], "picture");
  const { file } = await alice.sendFile(picture);
  assert.ok(file);

  const requests: Held[] = [];
  const realFetch = fetch;
  const hold: typeof fetch = (url, options) =>
    new Promise((resolve, reject) => {
      let body: ReadableStreamDefaultController<Uint8Array>;
      const stream = new ReadableStream<Uint8Array>({ start: (controller) => void (body = controller) });
      options?.signal?.addEventListener("abort", () => {
        reject(new Error("aborted"));
        body.error(new Error("aborted"));
      });
      requests.push({
        isEnded: () => options?.signal?.aborted ?? false,
        release: () => resolve(realFetch(url, options)),
        answer: () => (resolve(new Response(stream)), body),
      });
    });
  t.mock.method(globalThis, "fetch", hold);
  t.mock.timers.enable({ apis: ["setInterval"] });
  world.atEnd(() => t.mock.timers.reset());

  /** Waits until a call has made its request. Its `outcome` is set when it ends. */
  const begin = async (call: Promise<unknown>) => {
    const position = requests.length;
    const state: { outcome?: string } = {};
    const ended = call.then(
      () => (state.outcome = "done"),
      (error: unknown) => (state.outcome = (error as RoomError).code),
    );
    await until("the request is made", () => requests.length > position);
    return Object.assign(state, requests[position] as Held, { ended });
  };
  const download = () => begin(alice.download(file));

  return {
    requests,
    download,
    upload: (contents = picture) => begin(alice.sendFile(contents)),
    downloads: async (count: number) => {
      const all = [];
      while (all.length < count) all.push(await download());
      return all;
    },
    pass: async (minutes: number) => {
      for (let minute = 0; minute < minutes; minute++) {
        await setImmediate();
        t.mock.timers.tick(MINUTE_MS);
      }
      await setImmediate();
    },
  };
}

const outcomesOf = (calls: { outcome?: string }[]) => [...new Set(calls.map(({ outcome }) => outcome))];

test("stalled downloads are tried every two minutes and fail after ten, however many there are", SLOW, async (t) => {
  const { requests, downloads, pass } = await withHeldTransfers(t);
  const stalled = await downloads(8);
  for (let attempt = 1; attempt <= 5; attempt++) {
    await until("all are tried", () => requests.length === 8 * attempt);
    await pass(1);
    assert.deepEqual([requests.filter((held) => !held.isEnded()).length, outcomesOf(stalled)], [8, [undefined]]);
    await pass(1);
  }

  await Promise.all(stalled.map(({ ended }) => ended));
  assert.deepEqual(outcomesOf(stalled), ["unreachable"]);
});

test("downloads go on for as long as they get bytes, and so does one that is queued behind them", SLOW, async (t) => {
  const { download, downloads, pass } = await withHeldTransfers(t);
  const slow = await downloads(6);
  const queued = await download();
  const bodies = slow.map((held) => held.answer());
  for (let minute = 0; minute < 100; minute++) {
    for (const body of bodies) body.enqueue(new Uint8Array(1));
    await pass(1);
  }

  assert.ok(![...slow, queued].some((held) => held.isEnded()));
  queued.release();
  assert.deepEqual([await queued.ended, outcomesOf(slow)], ["done", [undefined]]);
});

test("a download waits behind six uploads, whose progress cannot be seen", SLOW, async (t) => {
  const { download, upload, pass } = await withHeldTransfers(t);
  const uploads = [];
  while (uploads.length < 6) uploads.push(await upload());
  const queued = await download();
  await pass(25);

  const all = [...uploads, queued];
  assert.ok(!all.some((held) => held.isEnded()));
  for (const held of all) held.release();
  await Promise.all(all.map(({ ended }) => ended));
  assert.deepEqual(outcomesOf(all), ["done"]);
});

test("a stalled download does not wait for an upload beside it", SLOW, async (t) => {
  const { download, upload, pass } = await withHeldTransfers(t);
  const sending = await upload();
  const stalled = await download();
  await pass(2);
  assert.deepEqual([stalled.isEnded(), sending.isEnded()], [true, false]);

  await pass(8);
  assert.ok(sending.isEnded());
});

test("an upload whose progress cannot be seen has the time that a slow uplink needs", SLOW, async (t) => {
  const { upload, pass } = await withHeldTransfers(t);
  poseAs(t, "Mozilla/5.0");
  const large = await upload(new File([new Uint8Array(10_000_000)], "large"));
  await pass(20);
  assert.ok(!large.isEnded());
  large.release();
  assert.equal(await large.ended, "done");
});

test("after an outage, a short stall ends a request, unless it may be progressing unseen", (t) => {
  t.mock.timers.enable({ apis: ["setInterval"] });
  const transfers = new Transfers();
  const watches = new Map<string, Watch>();
  const begin = (name: string, kind: Partial<Kind> = {}) =>
    void transfers.run({ isUpload: true, canResume: true, isAfterOutage: () => true, ...kind }, (watch) => {
      watches.set(name, watch);
      return new Promise(() => undefined);
    });
  const endedAfter = (seconds: number) => {
    for (let second = 0; second < seconds; second++) {
      watches.get("progressing")?.noteProgress();
      t.mock.timers.tick(1000);
    }
    return [...watches].filter(([, { signal }]) => signal.aborted).map(([name]) => name);
  };

  begin("progressing");
  begin("stalled");
  begin("without an outage", { isAfterOutage: () => false });
  begin("to a bucket", { canResume: false });
  begin("to a bucket, unseen", { canResume: false, hiddenBytes: 1000 });
  assert.deepEqual(endedAfter(10), ["stalled"]);
  assert.deepEqual(endedAfter(110), ["stalled", "to a bucket"]);
});
