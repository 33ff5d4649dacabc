// In Chromium: the app can be read on a small screen and with weak eyes, and operated by voice.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { App, launchFor, serve } from "./browser.js";
import { SLOW, World } from "./support.js";

async function start(t: TestContext) {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const context = await (await launchFor(world)).newContext();
  return { world, ana, ben: await App.join(context, await serve(world), ana, "Ben") };
}

test("above a phone's keyboard, the call's card takes room only while there is a call", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  const { page } = ben;
  const card = page.locator("#call");
  await page.setViewportSize({ width: 390, height: 664 });
  assert.ok(await card.isVisible());
  await page.setViewportSize({ width: 390, height: 380 });
  assert.ok(await card.isHidden());

  // A screen that is always this low can still start a call.
  await page.locator("#toggle-panels").click();
  assert.ok(await card.isVisible());
  await page.locator("#toggle-panels").click();

  const call = await ana.joinCall(() => undefined);
  await ben.shows("#toggle-call", "Join call");
  await call.leave();
  await card.waitFor({ state: "hidden" });
});

test("a button's name for assistive technology contains the words that it shows", SLOW, async (t) => {
  const { world, ana, ben } = await start(t);
  await ana.makeHost(ana.members.find(({ name }) => name === "Ben")?.device ?? "");
  await world.add(ana, "Cleo");
  await ben.shows("button", "Make host");
  const differing = await ben.page.$$eval("button[aria-label]", (buttons) =>
    buttons.filter((one) => !one.ariaLabel?.includes(one.textContent)).map((one) => one.ariaLabel),
  );
  assert.deepEqual(differing, []);
});

test("a message that waits for the relay says so in words, until it is sent", SLOW, async (t) => {
  const { world, ben } = await start(t);
  const log = ben.page.getByRole("log");
  const marks = log.getByText("Not sent yet");
  await world.relay.kill();

  // The second message shares the first one's heading, and still needs a mark of its own.
  await ben.say("first");
  await ben.say("second");
  await marks.nth(1).waitFor();
  assert.match(await log.ariaSnapshot(), /first.*Not sent yet.*second.*Not sent yet/s);

  await world.relay.run();
  await ben.shows(".message:not(.pending)", "second");
  assert.equal(await marks.count(), 0);
});

/** Runs in the page, and lists the texts whose contrast is below the 4.5 that WCAG's level AA asks for. */
const FAINT_TEXTS = `{
  const canvas = new OffscreenCanvas(1, 1).getContext("2d");
  const paint = (colour, opacity = 1) => {
    Object.assign(canvas, { fillStyle: colour, globalAlpha: opacity }).fillRect(0, 0, 1, 1);
    const [red, green, blue] = [...canvas.getImageData(0, 0, 1, 1).data].map((byte) => ((byte / 255 + 0.055) / 1.055) ** 2.4);
    return 0.2126 * red + 0.7152 * green + 0.0722 * blue + 0.05;
  };
  const paintBackground = (element) => {
    if (element.parentElement) paintBackground(element.parentElement);
    return paint(getComputedStyle(element).backgroundColor);
  };
  [...document.querySelectorAll("body :not(:disabled)")].filter((element) => {
    const hasText = [...element.childNodes].some((node) => node.nodeValue?.trim());
    if (!hasText || !element.checkVisibility({ opacityProperty: true })) return false;
    const { color, opacity } = getComputedStyle(element);
    const ratio = paintBackground(element) / paint(color, opacity);
    return Math.max(ratio, 1 / ratio) < 4.5;
  }).map((element) => element.textContent);
}`;

test("text has enough contrast in both colour schemes, online and offline", SLOW, async (t) => {
  const { world, ana, ben } = await start(t);
  const { page } = ben;
  const check = async () => {
    for (const colorScheme of ["light", "dark"] as const) {
      await page.emulateMedia({ colorScheme });
      assert.deepEqual(await page.evaluate(FAINT_TEXTS), [], colorScheme);
    }
  };

  await page.evaluate("document.hasFocus = () => false");
  await ana.send("Where?");
  await ben.shows("#conversations .badge", "1");
  await check();

  await world.relay.kill();
  await ben.shows("#problem", "cannot be reached");
  await page.getByRole("button", { name: "Reply", exact: true }).click();
  await ben.say("At https://relay.example");
  await ben.shows(".pending", /At.*Not sent yet/);
  await check();
});
