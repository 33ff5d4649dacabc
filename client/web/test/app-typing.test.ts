// What is typed in the app is neither lost, nor sent twice or in part, in Chromium.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { App, HOLD_STORE, launchFor, serve } from "./browser.js";
import { reads, SLOW, texts, until, World } from "./support.js";

/** Ana is the host, and runs in Node. Ben has a page, whose frames go through `link`. */
async function start(t: TestContext) {
  const world = await World.start(t);
  const link = await world.link();
  const site = await serve(world, { relay: link.url });
  // A test can hold up only those requests that no service worker answers.
  const context = await (await launchFor(world)).newContext({ serviceWorkers: "block" });
  const ana = await world.found("Ana");
  const ben = await App.join(context, site, ana, "Ben");
  const { page } = ben;

  const holds = async (selector: string, text: string) => {
    await until(`${selector} holds ${text}`, async () => (await page.locator(selector).inputValue()) === text);
  };
  /** Returns all that Ana has got, once a last line shows that nothing is on its way. */
  const allSent = async () => {
    await ben.say("last");
    await until("Ana has the last", () => texts(ana).includes("last"));
    assert.deepEqual(ben.errors, []);
    return texts(ana).slice(0, -1);
  };
  return { link, site, ana, ben, page, bensKey: ana.members[1]?.device ?? "", holds, allSent };
}

test("after a reload, a line is either sent once or back in the box", SLOW, async (t) => {
  const { link, ana, ben, page, holds, allSent } = await start(t);
  await ana.send("Coming?");
  await ben.shows(".message", "Coming?");
  link.isDown = true;
  link.cut();

  // The store has the first line, but not the second, which is like it, nor the third.
  await ben.type("yes\n");
  await ben.shows(".pending", "yes");
  await page.evaluate(HOLD_STORE);
  await page.getByRole("button", { name: "Reply", exact: true }).first().click();
  await ben.type("yes\nat noon\nand th");
  await page.reload();
  await holds("#text", "yes\nat noon\nand th");
  await ben.shows("#answered", "Coming?");

  await page.reload();
  await ben.shows(".pending", "yes");
  await holds("#text", "yes\nat noon\nand th");
  await page.locator("#cancel-reply").click();
  link.isDown = false;
  assert.deepEqual(await allSent(), ["Coming?", "yes"]);
});

test("a reload right after Enter neither loses nor repeats the line, whenever it comes", SLOW, async (t) => {
  const { ben, page, allSent } = await start(t);
  const delays = [0, 2, 10, 40];
  const inBox: string[] = [];
  for (const delayMs of delays) {
    await page.locator("#text").fill(`after ${delayMs} ms`);
    await page.evaluate(`document.querySelector("#text").addEventListener("keydown", () => {
      setTimeout(() => location.reload(), ${delayMs});
    })`);
    await Promise.all([page.waitForEvent("load"), page.keyboard.press("Enter")]);
    // The history is drawn after the page has searched it for the line.
    await ben.shows(".notice", "Ben joined");
    inBox.push(await page.locator("#text").inputValue());
  }

  const found = [...inBox.filter(Boolean), ...(await allSent())];
  assert.deepEqual(found.sort(), delays.map((delayMs) => `after ${delayMs} ms`).sort());
});

test("a line for a conversation that was still being started is set aside, across reloads", SLOW, async (t) => {
  const { ben, page, holds, allSent } = await start(t);
  await page.locator("#new-conversation").click();
  await page.getByRole("checkbox", { name: "Ana" }).check();
  await page.evaluate(HOLD_STORE);
  await page.locator("#start").click();
  await ben.type("a secret\n");
  for (let reloads = 0; reloads < 2; reloads++) {
    await page.reload();
    await holds("#unsent-text", "a secret");
  }

  await page.locator("#dismiss-unsent").click();
  await page.reload();
  assert.deepEqual([await allSent(), await page.locator("#unsent").isVisible()], [[], false]);
});

test("a line whose conversation has gone by the next page is set aside", SLOW, async (t) => {
  const { ben, page, holds, allSent } = await start(t);
  await page.evaluate(HOLD_STORE);
  await ben.type("a secret\n");
  await page.evaluate(`{
    const key = Object.keys(localStorage).find((key) => key.startsWith("drover-drafts-"));
    const drafts = JSON.parse(localStorage[key]);
    const lines = JSON.parse(drafts.entered).map((line) => ({ ...line, conversationId: "gone" }));
    localStorage[key] = JSON.stringify({ ...drafts, entered: JSON.stringify(lines) });
  }`);
  await page.reload();
  await holds("#unsent-text", "a secret");
  assert.deepEqual(await allSent(), []);
});

test("a line that is begun while the page or the room loads is kept whole, and is not sent", SLOW, async (t) => {
  const { site, ben, page, holds, allSent } = await start(t);
  const typeAcross = async (finishLoading: () => unknown) => {
    await page.keyboard.type("do not ");
    await finishLoading();
    await page.locator("#room :focus").waitFor();
    await page.keyboard.type("send the money\n");
    await holds("#unsent-text", "do not send the money\n");
    await page.locator("#dismiss-unsent").click();
  };

  const request = new Promise<() => Promise<void>>((resolve) => {
    void page.route("**/main.js", (route) => resolve(() => route.continue()), { times: 1 });
  });
  await page.reload({ waitUntil: "commit" });
  await page.locator("header").waitFor();
  await page.evaluate("new Promise((drawn) => requestAnimationFrame(() => requestAnimationFrame(drawn)))");
  await typeAcross(await request);

  await Promise.all([page.waitForEvent("load"), page.goto(`${site}#rooms`)]);
  await ben.shows("#saved", "Continue as Ben");
  await page.evaluate(HOLD_STORE);
  await page.getByRole("button", { name: "Continue as Ben" }).click();
  await typeAcross(() => page.evaluate("release()"));
  assert.deepEqual(await allSent(), []);
});

test("a click returns the focus to the box, and a key leaves it where it is", SLOW, async (t) => {
  const { ana, ben, page, bensKey } = await start(t);
  const plans = await ana.startConversation([bensKey], "Plans");
  await ana.makeHost(bensKey);
  const file = { name: "a.txt", mimeType: "text/plain", buffer: Buffer.from("a") };
  let choosers = 0;
  page.on("filechooser", (chooser) => {
    choosers++;
    void chooser.setFiles(file);
  });

  const clicks = {
    "a conversation": () => page.getByRole("button", { name: "Plans" }).click(),
    "a chosen file": async () => {
      await page.locator("#attach").click();
      await ben.shows(".message", "a.txt");
    },
    "a saved file": () => page.getByRole("button", { name: "a.txt" }).click(),
    "a panel": () => ben.openSettings(),
    "a dialog": async () => {
      await page.getByLabel("Remove Ana").click();
      await page.locator("#removal").getByRole("button", { name: "Cancel" }).click();
    },
  };
  for (const [what, click] of Object.entries(clicks)) {
    await page.locator("#scroller").focus();
    await click();
    await page.keyboard.type(`after ${what}\n`);
    await reads(ana, plans, `after ${what}`);
  }
  assert.equal(choosers, 1);

  await page.locator("#attach").press("Enter");
  await until("a second file is sent", async () => (await page.locator(".file").count()) === 2);
  assert.equal(await page.evaluate("document.activeElement.id"), "attach");
  await page.getByRole("button", { name: "Everyone" }).press("Space");
  await ben.shows("#conversations [aria-current]:focus", "Everyone");

  await page.getByRole("button", { name: "Plans" }).click();
  await page.locator("#leave-conversation").click();
  await ben.shows("#conversations [aria-current]", "Everyone");
  assert.deepEqual([await page.evaluate("document.activeElement.id"), ben.errors], ["text", []]);
});

test("a line is sent although another page of the origin has filled localStorage", SLOW, async (t) => {
  const { ben, page, allSent } = await start(t);
  await ben.type("still here");
  await page.evaluate(`for (let length = 2 ** 22; length >= 1; length /= 2) {
    try { localStorage.other = (localStorage.other ?? "") + "x".repeat(length); } catch {}
  }`);
  await page.keyboard.press("Enter");
  await ben.shows(".message", "still here");
  await page.evaluate("delete localStorage.other");
  assert.deepEqual(await allSent(), ["still here"]);
});
