// A signal ends a transfer wherever that waits, and ends nothing else.

import assert from "node:assert/strict";
import { getEventListeners } from "node:events";
import { test, type TestContext } from "node:test";
import type { Room } from "../src/index.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { errorFrame, Form, formOf, startWithFile } from "./file-path.js";
import { deviceOf, SLOW, texts, until, type Proxy } from "./support.js";
import { gate } from "./timing.js";

const ABORTED = { name: "RoomError", code: "aborted", retryable: false };

const named = (name: string) => new File([new Uint8Array(100_000)], name);
const start = (t: TestContext) => startWithFile(t, named("first"));
const posted = (room: Room) => room.history.flatMap((entry) => (entry.type === "message" && entry.file?.name) || []);

/** Holds up the first frame to the relay that matches, and all behind it. */
function hold(proxy: Proxy, matches: (frame: Frame) => boolean) {
  const { opened, open } = gate();
  const held = { hasBegun: false, release: open };
  proxy.toRelay = async (frame) => {
    held.hasBegun ||= matches(frame);
    if (held.hasBegun) await opened;
    return [frame];
  };
  return held;
}

test("a call whose signal is aborted already makes no request, and gives the reason", SLOW, async (t) => {
  const { alice, file, path } = await start(t);
  const signal = AbortSignal.abort("too late");
  await assert.rejects(alice.sendFile(named("second"), { signal }), { ...ABORTED, cause: "too late" });
  await assert.rejects(alice.download(file, { signal }), ABORTED);
  assert.deepEqual(path.requests, []);
});

test("an abort ends a running request, and the same file then goes on and is posted once", SLOW, async (t) => {
  const { alice, file, path } = await start(t);
  const controller = new AbortController();
  const second = named("second");
  path.allow(1000);
  const sending = alice.sendFile(second, controller);
  await until("a part has arrived", () => path.hasArrived(1000));
  const calls = [sending, alice.download(file, controller)];
  await until("the download is under way", () => path.count("GET") === 1);

  controller.abort();
  await Promise.all(calls.map((call) => assert.rejects(call, ABORTED)));
  path.allow(Infinity);
  await until("the requests have ended", () => path.open === 0);
  await alice.sendFile(second);
  assert.deepEqual([posted(alice), path.uploaded.size], [["first", "second"], 2]);
});

test("an abort ends a pause, a wait for the rate limit and a wait for a connection", SLOW, async (t) => {
  const { alice, file, path, proxy } = await start(t);
  const abortWhile = async (wait: string) => {
    const controller = new AbortController();
    const downloading = alice.download(file, {
      signal: controller.signal,
      onProgress: ({ waitingFor }) => waitingFor === wait && controller.abort(),
    });
    await assert.rejects(downloading, ABORTED);
  };

  path.faultOf = () => ({ status: 429, headers: { "retry-after": "300" } });
  await abortWhile("rate-limit");

  proxy.toClient = (frame) => [frame.tag === Tag.BLOB ? errorFrame("quota/rate_limited", 300) : frame];
  await abortWhile("rate-limit");

  proxy.toClient = () => (proxy.cut(), []);
  await abortWhile("connection");

  // This call has not begun yet, because the device is offline.
  const controller = new AbortController();
  const sending = alice.sendFile(named("second"), controller);
  controller.abort();
  await assert.rejects(sending, ABORTED);
});

const SHARED = {
  search: (frame: Frame) => frame.tag === Tag.BLOB,
  claim: (frame: Frame) => formOf(frame) === Form.MANIFEST,
};

for (const [what, matches] of Object.entries(SHARED)) {
  test(`an abort does not end a ${what} that another file waits for`, SLOW, async (t) => {
    const { alice, proxy } = await start(t);
    const held = hold(proxy, matches);
    const controller = new AbortController();
    const [cancelled, other] = [alice.sendFile(named("cancelled"), controller), alice.sendFile(named("other"))];
    await until("the request is made", () => held.hasBegun);

    controller.abort();
    await assert.rejects(cancelled, ABORTED);
    held.release();
    await other;
    await alice.send("last");
    assert.deepEqual(posted(alice), ["first", "other"]);
  });
}

test("a file that is uploaded is not posted if the abort comes while the store is busy", SLOW, async (t) => {
  const { world, alice } = await start(t);
  const { opened, open } = gate();
  world.atEnd(open);
  const controller = new AbortController();
  let isUploaded = false;
  const sending = alice.sendFile(named("second"), { signal: controller.signal, onUploaded: () => (isUploaded = true) });
  void deviceOf(alice).turns.read(() => opened);
  await until("the file is uploaded", () => isUploaded);
  const last = alice.send("last");

  controller.abort();
  await assert.rejects(sending, ABORTED);
  open();
  assert.equal((await last).text, "last");
  assert.deepEqual(posted(alice), ["first"]);
});

test("a store that stays busy never lets a message into the outbox after its abort", SLOW, async (t) => {
  const { world, alice } = await start(t);
  const { turns } = deviceOf(alice);
  const [earlier, later] = [gate(), gate()];
  world.atEnd(() => (earlier.open(), later.open()));

  // The store is busy when the upload ends, and has got more to do by the time that this is done.
  const controller = new AbortController();
  let isUploaded = false;
  const sending = alice.sendFile(named("second"), { signal: controller.signal, onUploaded: () => (isUploaded = true) });
  void turns.read(() => earlier.opened);
  await until("the file is uploaded", () => isUploaded);
  const text = alice.send("text");
  void turns.read(() => later.opened);
  earlier.open();
  await until("the text is in the outbox", () => texts(alice).includes("text"));

  const isInOutbox = posted(alice).includes("second");
  controller.abort();
  later.open();
  await (isInOutbox ? sending : assert.rejects(sending, ABORTED));
  await text;
  assert.equal(posted(alice).includes("second"), isInOutbox);
});

test("once the message is in the outbox, an abort resolves with it, and it is still sent", SLOW, async (t) => {
  const { alice, proxy } = await start(t);
  const held = hold(proxy, ({ tag }) => tag === Tag.SEND && posted(alice).includes("second"));
  const controller = new AbortController();
  const sending = alice.sendFile(named("second"), controller);
  await until("the message is on its way", () => held.hasBegun);

  controller.abort();
  const message = await sending;
  assert.equal(message.pending, true);
  held.release();
  await until("the message is sent", () => !message.pending);
  assert.deepEqual(posted(alice), ["first", "second"]);
});

test("a message in the outbox waits out a suspension", SLOW, async (t) => {
  const { alice, proxy } = await start(t);
  const held = hold(proxy, ({ tag }) => tag === Tag.SEND && posted(alice).includes("second"));
  const sending = alice.sendFile(named("second"));
  await until("the message is on its way", () => held.hasBegun);

  proxy.toRelay = (frame) => [frame];
  proxy.toClient = (frame) => [frame.tag === Tag.AUTH_ACK ? errorFrame("quota/rate_limited", 900) : frame];
  proxy.cut();
  await until("the login is refused", () => alice.problem?.relayCode === "quota/rate_limited");
  proxy.toClient = (frame) => [frame];
  // This ends the pause that the relay has asked for.
  alice.useTransport(undefined);
  assert.equal((await sending).pending, false);
});

test("calls that have ended leave no listener on their signal", SLOW, async (t) => {
  const { alice } = await start(t);
  const { signal } = new AbortController();
  const { file = assert.fail() } = await alice.sendFile(named("second"), { signal });
  await alice.download(file, { signal });
  assert.deepEqual(getEventListeners(signal, "abort"), []);
});
