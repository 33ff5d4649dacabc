// A download fails once no transfer has progressed for ten minutes, but not while it may be waiting behind another.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { setImmediate } from "node:timers/promises";
import type { RoomError } from "../src/index.js";
import { SLOW, until, World } from "./support.js";

const MINUTE_MS = 60_000;

/** A request that gets its response only when the test says so. */
interface Held {
  /** Lets the request through to the relay. */
  release(): void;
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
    download,
    upload: () => begin(alice.sendFile(picture)),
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

test("stalled downloads fail after ten minutes each, however many there are", SLOW, async (t) => {
  const { download, downloads, pass } = await withHeldTransfers(t);
  const stalled = await downloads(8);
  await pass(9);
  const later = await download();
  assert.deepEqual(outcomesOf(stalled), [undefined]);

  await pass(1);
  assert.deepEqual([outcomesOf(stalled), later.outcome], [["unreachable"], undefined]);
  await pass(9);
  assert.equal(later.outcome, "unreachable");
});

test("downloads wait for as long as another one gets bytes, and for ten minutes more", SLOW, async (t) => {
  const { download, downloads, pass } = await withHeldTransfers(t);
  const slow = await download();
  const all = [slow, ...(await downloads(7))];
  const body = slow.answer();
  for (let chunk = 0; chunk < 4; chunk++) {
    await pass(9);
    body.enqueue(new Uint8Array(1));
  }

  await pass(10);
  assert.deepEqual(outcomesOf(all), [undefined]);
  await pass(1);
  assert.deepEqual(outcomesOf(all), ["unreachable"]);
});

test("a download waits behind uploads, whose progress cannot be seen", SLOW, async (t) => {
  const { download, upload, pass } = await withHeldTransfers(t);
  const uploads = [await upload(), await upload(), await upload()];
  const queued = await download();
  await pass(25);
  for (const held of uploads) held.release();
  await Promise.all(uploads.map(({ ended }) => ended));

  await pass(5);
  queued.release();
  await queued.ended;
  assert.deepEqual(outcomesOf([...uploads, queued]), ["done"]);
});

test("stalled downloads and a stalled upload do not keep each other waiting", SLOW, async (t) => {
  const { downloads, upload, pass } = await withHeldTransfers(t);
  const all = [...(await downloads(8)), await upload()];
  await pass(21);
  assert.deepEqual(outcomesOf(all), ["unreachable"]);
});

test("a download that trickles fails when its time is over", SLOW, async (t) => {
  const { download, pass } = await withHeldTransfers(t);
  const trickling = await download();
  const body = trickling.answer();
  await pass(5);
  body.enqueue(new Uint8Array(1));
  await pass(5);
  assert.equal(trickling.outcome, "unreachable");
});
