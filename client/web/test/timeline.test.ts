// The app with a long history. It also prints how long things take, and `MESSAGES` sets the history's length.

import assert from "node:assert/strict";
import { test } from "node:test";
import { App, launchFor, serve } from "./browser.js";
import { OLD, Release } from "./release.js";
import { until, World } from "./support.js";

const MESSAGES = Number(process.env.MESSAGES ?? 5000);
const ROWS_MAX = 200;

/** Runs in the page. It saves a device as release 0.3.0 did, with further messages of `author` in its journal. */
const SAVE_DEVICE = `async ({ state, journal, firstId, author, count }) => {
  const request = indexedDB.open("drover-long");
  request.onupgradeneeded = () => {
    request.result.createObjectStore("state").put(state, "state");
    const records = request.result.createObjectStore("journal", { autoIncrement: true });
    for (const record of journal) records.add(record);
    for (let n = 0; n < count; n++) {
      const text = "message " + n + " of a history that has grown over the years";
      records.add(JSON.stringify({ type: "message", id: firstId + n, ...author, at: 1.7e12 + n * 6e4, text }));
    }
  };
  await new Promise((resolve) => (request.onsuccess = resolve));
  request.result.close();
  localStorage.setItem("drover-device-long", "Ben");
}`;

/** Runs in the page, and notes when a message was last sent, and when the rows last changed. */
const NOTE_TIMES = `
  addEventListener("submit", () => (window.actedAt = performance.now()), true);
  addEventListener("DOMContentLoaded", () => new MutationObserver(() => (window.changedAt = performance.now()))
    .observe(document.querySelector("#log") ?? document, { childList: true, subtree: true, attributeFilter: ["class"] }));`;

/** The numbers of the messages on the page, their distances from the top, and the first one in sight. */
interface View {
  numbers: number[];
  tops: number[];
  inSight: number;
}

/** Scrolls if asked to, and looks at the page before the app can react to that. */
function look(app: App, scrollTop?: number): Promise<View> {
  return app.page.$eval(
    "#scroller",
    (scroller, scrollTop) => {
      if (scrollTop !== undefined) {
        Object.assign(window, { actedAt: performance.now() });
        scroller.scrollTop = scrollTop;
      }
      const texts = [...scroller.querySelectorAll(".message .text")];
      const numbers = texts.map((text) => Number(text.textContent.split(" ")[1]));
      const tops = texts.map((text) => text.getBoundingClientRect().top);
      const belowDayLine = scroller.getBoundingClientRect().top + 40;
      const place = tops.findIndex((top) => top > belowDayLine);
      return { numbers, tops, inSight: numbers[place] ?? NaN };
    },
    scrollTop,
  );
}

/** Browsers scroll by whole pixels, whereas rows have fractions of one. */
function assertUnmoved(before: View, after: View): void {
  const [from = NaN, to = NaN] = [before, after].map(({ numbers, tops }) => tops[numbers.indexOf(before.inSight)]);
  assert.ok(Math.abs(to - from) < 2, `a jump from ${from} to ${to}`);
}

test("the page holds a window of a long history, which follows the reader without a jump", OLD, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const old = await (await Release.load(world)).join("Ben", await ana.invite());
  await old.close();
  const store = world.store("Ben");
  const saved = { ...(await store.open()), firstId: old.history.length, count: MESSAGES };
  await store.close();

  const site = await serve(world);
  const ben = await App.open(await (await launchFor(world)).newContext(), site);
  const { page } = ben;
  await page.evaluate(`(${SAVE_DEVICE})(${JSON.stringify({ ...saved, author: { device: ana.device, name: "Ana" } })})`);
  await page.addInitScript(NOTE_TIMES);
  const report = async (what: string, start: string) =>
    t.diagnostic(`${what}: ${(await page.evaluate<number>(`changedAt - ${start}`)).toFixed()} ms`);
  const showsLast = () => ben.shows(".message", `message ${MESSAGES - 1} `);
  await page.goto(`${site}#device=long`);
  await showsLast();

  // The first opening converts the store, which is saved by the time that the device is online.
  await ben.shows("#status", "online");
  await report("converting", "0");
  await page.goto("about:blank");
  await page.goto(`${site}#device=long`);
  await showsLast();
  await report("opening", "0");
  await ben.shows("#status", "online");
  const devTools = await page.context().newCDPSession(page);
  await devTools.send("HeapProfiler.collectGarbage");
  t.diagnostic(`memory: ${((await devTools.send("Runtime.getHeapUsage")).usedSize / 1e6).toFixed()} MB`);

  // Each move is to an edge of the window. The rows stay in order, and the one in sight stays where it is.
  const move = async (top: number) => {
    const before = await look(ben, top);
    await until("the window has moved", async () => (await look(ben)).numbers[0] !== before.numbers[0]);
    const after = await look(ben);
    assertUnmoved(before, after);
    assert.ok(after.numbers.length <= ROWS_MAX);
    assert.ok(after.numbers.every((number, place) => number === (after.numbers[0] ?? 0) + place));
  };
  for (let moves = 0; moves < 6; moves++) await move(0);
  await report("moving the window", "actedAt");
  for (let moves = 0; moves < 3; moves++) await move(1e6);

  // More messages than the window holds arrive while an old one is being read. Scrolling down then skips none.
  const reading = await look(ben);
  const total = MESSAGES + ROWS_MAX + 20;
  await Promise.all(Array.from({ length: total - MESSAGES }, (_, n) => ana.send(`message ${MESSAGES + n} is new`)));
  await ben.shows("#to-unread", `${total - MESSAGES} new`);
  assertUnmoved(reading, await look(ben));
  while (((await look(ben)).numbers.at(-1) ?? total) < MESSAGES) await move(1e6);

  // The app opens at the first unread message, although that is more than a window away from the end.
  await page.reload();
  await ben.shows(".unread + .message", `message ${MESSAGES} `);
  await ben.shows("#to-unread", /^2[01]\d new/);

  // The old messages are from another day than the new ones.
  await ben.shows(".day:first-child", /202[34]/);
  assert.equal(await page.locator(".message + .day + .unread").count(), 1);
  assert.ok((await page.locator(".day").count()) <= 4, "only a change of the day gets a line");

  await page.locator("#latest").click();
  await ben.shows(".message", `message ${total - 1} `);
  await ben.shows("#to-unread", /^1[89]\d new/);
  await ben.say("from Ben");
  await ben.shows(".message:not(.pending)", "from Ben");
  await report("sending, until the relay has stored it", "actedAt");
  assert.deepEqual(ben.errors, []);
});
