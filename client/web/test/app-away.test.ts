// What the app does for a reader who was away, in Chromium: it keeps the place in the history, and rings for a call.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Conversation } from "../src/index.js";
import { App, launchFor, serve, TAP_SPEAKERS } from "./browser.js";
import { SLOW, until, World } from "./support.js";

/** More messages than fit the window. */
const MANY = 20;

test("the history stops at the first message that the reader has missed, under a line", SLOW, async (t) => {
  const world = await World.start(t);
  const site = await serve(world);
  const ana = await world.found("Ana");
  const context = await (await launchFor(world)).newContext();
  await context.addInitScript("document.hasFocus = () => !window.isAway");
  const ben = await App.join(context, site, ana, "Ben");
  const { page } = ben;

  const write = (conversation: Conversation, word: string) =>
    Promise.all(Array.from({ length: MANY }, (_, n) => conversation.send(`${word} ${n + 1}.`)));
  const allIsRead = () => until("nothing is unread", async () => (await page.title()) === "Drover chat");
  const readFromLine = async (word: string) => {
    await ben.shows(".message", `${word} ${MANY}.`);
    await ben.shows(".unread + .message", `${word} 1.`);
    await ben.shows("#to-unread", /\d+ new ↓/);
    const topOf = async (selector: string) => (await page.locator(selector).boundingBox())?.y ?? NaN;
    const distance = (await topOf(".unread")) - (await topOf("#scroller"));
    assert.ok(distance > 0 && distance < 100, `the line is ${distance} pixels below the top`);

    await page.locator("#scroller").evaluate((scroller) => (scroller.scrollTop = scroller.scrollHeight));
    await allIsRead();
  };

  // The view follows messages that come while the reader is watching.
  for (let n = 1; n <= MANY; n++) {
    await ana.send(`watched ${n}.`);
    await ben.shows(".message", `watched ${n}.`);
  }
  await allIsRead();
  assert.equal(await page.locator(".unread").count(), 0);

  await page.goto("about:blank");
  await write(ana, "closed");
  await page.goto(site);
  await readFromLine("closed");

  await page.evaluate("window.isAway = true");
  await write(ana, "away");
  await until("all are unread", async () => (await page.title()) === `(${MANY}) Drover chat`);
  await page.evaluate("window.isAway = false; dispatchEvent(new Event('focus'))");
  await readFromLine("away");

  const devices = ana.members.map(({ device }) => device);
  await write(await ana.startConversation(devices, "Plans"), "elsewhere");
  await page.locator("#conversations button", { hasText: `Plans${MANY}` }).click();
  await readFromLine("elsewhere");
  assert.deepEqual(ben.errors, []);
});

test("a call rings while its starter waits, for 30 s at most, and blocked sound is pointed out", SLOW, async (t) => {
  const world = await World.start(t);
  const site = await serve(world);
  const ana = await world.found("Ana");
  const browser = await launchFor(world, ["--autoplay-policy=document-user-activation-required"]);
  const context = await browser.newContext();
  await (await App.join(context, site, ana, "Ben")).page.close();

  // Whatever Playwright evaluates counts as a click, so the untouched page has to report the warning by itself.
  const ben = await App.open(context, "about:blank");
  const { page } = ben;
  await page.addInitScript(`${TAP_SPEAKERS}
    setInterval(() => document.querySelector("#sound-blocked")?.checkVisibility() && console.log("blocked"), 100);
    const { setTimeout: later } = window;
    window.setTimeout = (action, ms) => later(action, ms === 30_000 && window.isHurried ? 1000 : ms);`);
  await Promise.all([page.waitForEvent("console", (line) => line.text() === "blocked"), page.goto(site)]);
  await page.locator("h1").click();
  await page.locator("#sound-blocked").waitFor({ state: "hidden" });
  await ben.shows("#status", "online");

  const ringUntil = async (end: (hangUp: () => Promise<void>) => unknown) => {
    await page.evaluate("window.tap = undefined");
    const call = await ana.joinCall(() => undefined);
    await ana.sendData("call", new Uint8Array());
    await until("it rings", () => page.evaluate("window.tap !== undefined"));
    await end(() => call.leave());
    await page.locator("#ringing").waitFor({ state: "hidden", timeout: 20_000 });
    await until("the speakers are released", () => page.evaluate("tap.context.state === 'suspended'"));
    await call.leave();
    await ben.shows("#toggle-call", "Start call");
  };

  await ringUntil(async (hangUp) => {
    const start = await page.evaluate<number>("tap.context.currentTime");
    await until("the first ring is over", () => page.evaluate(`tap.context.currentTime > ${start + 3}`));
    await until("it rings again", async () => (await ben.heard()) > 0);
    await hangUp();
  });
  await ringUntil(() => page.getByRole("button", { name: "Silence" }).click());
  await page.evaluate("window.isHurried = true");
  await ringUntil(() => undefined);
  assert.deepEqual(ben.errors, []);
});
