// In Chromium: nothing goes to the wrong people, and no message goes unseen.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import type { Conversation, Room } from "../src/index.js";
import { App, launchFor, serve } from "./browser.js";
import { SLOW, texts, textsIn, until, World } from "./support.js";

const PICTURE = fileURLToPath(new URL("../app/icon-192.png", import.meta.url));

/** Ana is the host, and runs in Node. Ben has a browser, whose window lacks the focus while `isAway` is set. */
async function start(t: TestContext) {
  const world = await World.start(t);
  const site = await serve(world);
  const ana = await world.found("Ana");
  const context = await (await launchFor(world)).newContext({ permissions: ["notifications"] });
  await context.addInitScript("document.hasFocus = () => !window.isAway");
  return { world, site, ana, context, ben: await App.join(context, site, ana, "Ben") };
}

function keyOf(room: Room, name: string): string {
  return room.members.find((member) => member.name === name)?.device ?? assert.fail(`${name} is no member`);
}

function write(conversation: Conversation, word: string, count: number) {
  return Promise.all(Array.from({ length: count }, (_, n) => conversation.send(`${word} ${n + 1}.`)));
}

/** A text that is higher than the window. */
function tall(word: string): string {
  return Array.from({ length: 90 }, (_, n) => `${word} ${n + 1}.`).join("\n");
}

function hasUnread({ page }: App, count: number): Promise<void> {
  const title = count === 0 ? "Drover chat" : `(${count}) Drover chat`;
  return until(`${count} are unread`, async () => (await page.title()) === title);
}

/** The texts that are wholly in the view, and those that are at least partly. */
function textsInView({ page }: App): Promise<{ wholly: string[]; partly: string[] }> {
  return page.evaluate(`{
    const view = document.querySelector("#scroller").getBoundingClientRect();
    const where = (test) => [...document.querySelectorAll("#log .text")]
      .filter((text) => test(text.getBoundingClientRect())).map((text) => text.textContent);
    ({
      wholly: where(({ top, bottom }) => top > view.top + 30 && bottom < view.bottom - 5),
      partly: where(({ top, bottom }) => bottom > view.top && top < view.bottom),
    });
  }`);
}

function hasInView(app: App, text: string): Promise<void> {
  return until(`"${text}" is in the view`, async () => (await textsInView(app)).partly.includes(text));
}

/** Runs in the service worker, and clicks a notification. A browser lets only a real click focus or open a window. */
const CLICK = `async (body) => {
  const shown = await navigator.locks.request("drover-notifications", () => registration.getNotifications());
  const notification = shown.find((one) => one.body === body);
  const acted = new Promise((resolve) => {
    WindowClient.prototype.focus = async () => resolve("focused");
    clients.openWindow = async (address) => resolve(address);
  });
  ExtendableEvent.prototype.waitUntil = () => undefined;
  dispatchEvent(new NotificationEvent("notificationclick", { notification }));
  return acted;
}`;

/** Makes it an error of the page to show or list notifications while another such call runs. Chromium may then lose one. */
const FORBID_OVERLAPS = `let running = 0;
for (const name of ["showNotification", "getNotifications"]) {
  const call = ServiceWorkerRegistration.prototype[name];
  ServiceWorkerRegistration.prototype[name] = function (...given) {
    if (running++ > 0) reportError(new Error(name + " overlaps another call"));
    return call.apply(this, given).finally(() => running--);
  };
}`;

test("a notification names its conversation, and a click opens that in the device's own window", SLOW, async (t) => {
  const { ana, ben, context, site } = await start(t);
  const { page } = ben;
  const click = (body: string) => context.serviceWorkers()[0]?.evaluate<string>(`(${CLICK})("${body}")`);
  const isOpen = (app: App, name: string) => app.shows("#conversations [aria-current]", name);
  await App.open(context, `${site}#rooms`);

  await page.evaluate(FORBID_OVERLAPS);
  await page.evaluate("window.isAway = true");
  const direct = await ana.startConversation([keyOf(ana, "Ben")]);
  await direct.send("How much?");
  await (await ana.startConversation([keyOf(ana, "Ben")], "Plans")).send("When?");
  await ana.sendData("call", new Uint8Array());
  const all = "Ana in Everyone: Started a call,Ana in Plans: When?,Ana in a direct message: How much?";
  await until("each conversation has a notification", async () => (await ben.notifications()) === all);

  assert.equal(await click("How much?"), "focused");
  await isOpen(ben, "Ana");
  await page.keyboard.type("Fifty\n");
  await until("Ana has the answer", async () => (await textsIn(direct)).includes("Fifty"));
  assert.deepEqual(texts(ana), []);

  await click("Started a call");
  await isOpen(ben, "Everyone");

  // The conversation is open already, but the reader has scrolled up.
  await page.evaluate("window.isAway = false");
  await ben.say(tall("Notes"));
  await ben.shows(".message:not(.pending)", "Notes 90.");
  await page.evaluate("document.querySelector('#scroller').scrollTop = 0");
  await page.locator("#latest").waitFor();
  await page.evaluate("window.isAway = true");
  await ana.send("Urgent");
  await until("it has a notification", async () => (await ben.notifications()).includes("Urgent"));
  await click("Urgent");
  await until("it is in the view", async () => (await textsInView(ben)).wholly.includes("Urgent"));

  // The other window does not have the device, so it is not the one to bring to the front.
  await page.close();
  const reopened = await App.open(context, (await click("When?")) ?? "");
  await isOpen(reopened, "Plans");
  await until("what has been read has no notification", async () => (await reopened.notifications()) === "");
  assert.deepEqual([...ben.errors, ...reopened.errors], []);
});

test("a message is unread until its row has been in sight, and the count leads to it", SLOW, async (t) => {
  const { world, site, ana, ben } = await start(t);
  const { page } = ben;
  const link = await world.link();
  const cleo = await world.add(ana, "Cleo", { relay: link.url });

  // Cleo's message arrives late, and is sorted in above thirty messages that Ben has already seen.
  link.isDown = true;
  cleo.useTransport("websocket");
  const sent = cleo.send("Do not deploy today");
  for (let n = 1; n <= 3; n++) {
    await write(ana, `line ${n}`, 10);
    await ben.shows(".message", `line ${n} 10.`);
  }
  await hasUnread(ben, 0);
  link.isDown = false;
  await sent;
  await ben.shows("#to-unread", "1 new ↑");
  await ben.say("Deploying");
  await ben.shows(".message:not(.pending)", "Deploying");
  await hasUnread(ben, 1);

  // Latest skips only what is below the view.
  await page.evaluate("document.querySelector('#scroller').scrollTop -= 100");
  await page.locator("#latest").waitFor();
  await write(ana, "skipped", 30);
  await hasUnread(ben, 31);
  await page.locator("#latest").click();
  await hasUnread(ben, 1);

  await page.locator("#to-unread").click();
  await hasUnread(ben, 0);
  assert.ok((await textsInView(ben)).wholly.includes("Do not deploy today"));

  // The count leaves out what is in sight, and each click brings the next ones until none is left.
  await page.goto("about:blank");
  await write(ana, "missed", 40);
  await page.goto(site);
  await ben.shows(".message", "missed 40.");
  const seen = new Set<string>();
  while (seen.size < 40) {
    const { wholly, partly } = await textsInView(ben);
    for (const text of partly) if (text.startsWith("missed")) seen.add(text);
    if (await page.locator("#to-unread").isHidden()) break;

    const count = parseInt(await page.locator("#to-unread").innerText());
    const lastWhole = parseInt(wholly.at(-1)?.split(" ")[1] ?? "");
    assert.ok(count >= 40 - seen.size && count <= 40 - lastWhole, `${count} new below ${lastWhole}`);
    await page.locator("#to-unread").click();
    await ben.shows(".message:focus", `missed ${41 - count}.`);
  }
  assert.equal(seen.size, 40);
  await hasUnread(ben, 0);

  // Release 0.6.0 saved only a count and the first id, and 0.5.0 only the count.
  await page.goto(`${site}#rooms`);
  await page.locator("#saved").waitFor();
  await page.evaluate(`localStorage.setItem("drover-unread-" + localStorage.getItem("drover-last-device"),
    JSON.stringify({ "${ana.id}": 30 }))`);
  await page.addInitScript("window.isAway = true");
  await page.goto(site);
  await hasUnread(ben, 30);
  await ben.shows(".unread + .message", "missed 11.");
  assert.deepEqual(ben.errors, []);
});

test("pictures push no message out of the view that counts as read", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  const { page } = ben;
  const bytes = await readFile(PICTURE);
  const missPictures = async (name: string, count: number) => {
    const conversation = await ana.startConversation([keyOf(ana, "Ben")], name);
    for (let n = 1; n <= count; n++)
      await conversation.sendFile(new File([bytes], `${name}${n}.png`, { type: "image/png" }));
    await conversation.send(`Below the ${name}`);
    await page.locator("#conversations button", { hasText: `${name}${count + 1}` }).click();
  };

  await missPictures("icons", 4);
  for (const name of ["icons1.png", "icons2.png"])
    await page.getByAltText(name).evaluate((picture: HTMLImageElement) => picture.decode());
  assert.ok(!(await textsInView(ben)).partly.includes("Below the icons"));
  assert.match(await page.title(), /^\([23]\)/);
  await page.locator("#to-unread").click();
  await page.getByText("Below the icons").scrollIntoViewIfNeeded();
  await hasUnread(ben, 0);

  // A picture that fails to load gives up the height reserved for it, and the reader can move past pictures that never
  // load.
  await page.evaluate("window.fetch = () => Promise.reject(new Error('no network')); undefined");
  await missPictures("failures", 3);
  await hasUnread(ben, 0);
  await page.locator("#latest").waitFor({ state: "hidden" });
  await page.evaluate("window.fetch = () => new Promise(() => undefined); undefined");
  await missPictures("delays", 4);
  await ben.shows("#to-unread", "3 new ↓");
  await page.locator("#to-unread").click();
  await ben.shows("#to-unread", "1 new ↓");
  await page.locator("#to-unread").click();
  await hasUnread(ben, 0);
  assert.deepEqual(ben.errors, []);
});

test("Latest and an answer mark what they skip as read, also beyond the rows on the page", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  const { page } = ben;
  const miss = async (count: number) => {
    await page.evaluate("window.isAway = true");
    await write(ana, `one of ${count}:`, count);
    await hasUnread(ben, count);
    await page.evaluate("window.isAway = false; dispatchEvent(new Event('focus'))");
    await ben.shows("#to-unread", "new ↓");
  };

  await miss(40);
  await ben.say("I am back");
  await hasUnread(ben, 0);

  await miss(250);
  await page.locator("#latest").click();
  await hasUnread(ben, 0);
  await page.reload();
  await hasInView(ben, "one of 250: 250.");
  assert.deepEqual(ben.errors, []);
});

test("the view follows pictures, a burst and a high message, which then count as read", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  await ben.page.setViewportSize({ width: 390, height: 500 });
  const picture = new File([await readFile(PICTURE)], "icon.png", { type: "image/png" });
  const arrivals = {
    pictures: () => Promise.all([ana.sendFile(picture), ana.sendFile(picture)]),
    burst: () => write(ana, "burst", 40),
    "high message": () => ana.send(tall("high")),
  };
  for (const [name, send] of Object.entries(arrivals)) {
    await send();
    await ana.send(`After the ${name}`);
    await hasInView(ben, `After the ${name}`);
    await hasUnread(ben, 0);
  }

  // What arrives behind a dialog has not passed before the reader's eyes.
  await ben.page.locator("#new-conversation").click();
  await write(ana, "covered", 20);
  await hasUnread(ben, 20);
  await ben.page.keyboard.press("Escape");
  await hasInView(ben, "covered 1.");
  assert.deepEqual(ben.errors, []);
});

test("the view still follows when a keyboard opens below missed messages that have been read", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  const { page } = ben;
  await page.evaluate("window.isAway = true");
  await write(ana, "missed", 8);
  await ben.shows(".message", "missed 8.");
  await page.evaluate("window.isAway = false; dispatchEvent(new Event('focus'))");
  await hasUnread(ben, 0);

  await page.setViewportSize({ width: 390, height: 380 });
  await page.evaluate("new Promise(requestAnimationFrame)");
  await ana.send("Still there?");
  await hasInView(ben, "Still there?");
});

test("a draft keeps its quotation through a change of conversation and a reload", SLOW, async (t) => {
  const { ana, ben } = await start(t);
  const { page } = ben;
  await ana.startConversation([keyOf(ana, "Ben")], "Plans");
  await ana.send("When?");
  await page.getByRole("button", { name: "Reply", exact: true }).click();
  await page.keyboard.type("At noon");
  await page.getByRole("button", { name: "Plans" }).click();
  assert.ok(await page.locator("#replying").isHidden());
  await page.getByRole("button", { name: "Everyone" }).click();
  assert.ok(await page.locator("#replying").isVisible());

  await page.reload();
  await ben.shows("#answered", "Ana When?");
  await page.locator("#send").click();
  await ben.shows(".message:has-text('At noon') blockquote", "Ana When?");
  for (const name of ["Plans", "Everyone"]) await page.getByRole("button", { name }).click();
  assert.ok(await page.locator("#replying").isHidden());
  assert.deepEqual(ben.errors, []);
});

test("a picture goes to those whom its dialog names, and keeps its quotation", SLOW, async (t) => {
  const { world, ana, ben } = await start(t);
  const { page } = ben;
  await world.add(ana, "Cleo");
  const plans = await ana.startConversation([keyOf(ana, "Ben")], "Plans");
  await plans.send("Which icon?");
  await ben.shows("#members", "Cleo");
  const paste = () =>
    page.evaluate(`{
      const clipboardData = new DataTransfer();
      clipboardData.items.add(new File(["bytes"], "pasted.txt"));
      document.querySelector("#text").dispatchEvent(new ClipboardEvent("paste", { clipboardData }));
    }`);
  await paste();
  await ben.shows("#preview", /Send to Everyone\?\s+It goes to Ana, Cleo\./);
  await world.add(ana, "Dan");
  await ben.shows("#members", "Dan");
  assert.equal(await page.locator("#recipients").innerText(), "It goes to Ana, Cleo, Dan.");
  await page.keyboard.press("Escape");
  await page.getByRole("button", { name: "Plans" }).click();
  await paste();
  await ben.shows("#preview", /Send to Plans\?\s+It goes to Ana\./);
  await page.keyboard.press("Escape");

  await page.getByRole("button", { name: "Reply", exact: true }).click();
  await page.locator("#picture").setInputFiles(PICTURE);
  await ben.shows(".message:has(.picture) blockquote", "Ana Which icon?");
  await ben.say("Something else");
  await ben.shows(".message:not(.pending)", "Something else");

  // Only its author can make a file a reply.
  const { messageId } = await plans.sendFile(new File(["bytes"], "notes.txt"));
  const [question, picture] = (await plans.page()).flatMap((entry) =>
    entry.type === "message" ? entry.messageId : [],
  );
  await page.locator("#picture").setInputFiles({ name: "plain.txt", mimeType: "text/plain", buffer: Buffer.from("a") });
  await until("Ana has Ben's file", async () => (await textsIn(plans)).length === 5);
  const bens = (await plans.page()).findLast((entry) => entry.type === "message")?.messageId;
  for (const reply of [
    { replyTo: question, fileId: bens },
    { replyTo: picture, fileId: messageId },
  ])
    await plans.sendData("reply", Buffer.from(JSON.stringify({ ...reply, text: "" })));
  await ben.shows(".message:has-text('notes.txt') blockquote", "Ben Sent icon-192.png");
  assert.equal(await page.locator(".message blockquote").count(), 2);
  assert.equal(await page.locator(".message").count(), 5);
  assert.deepEqual(ben.errors, []);
});

test("an author's messages share a heading, one's own stand apart, and the settings are folded", SLOW, async (t) => {
  const { world, ana, ben } = await start(t);
  const { page } = ben;
  await write(ana, "Ana", 2);
  await ben.shows(".message", "Ana 2.");
  for (const text of ["Ben 1.", "Ben 2."]) await ben.say(text);
  await until("Ana has both", () => texts(ana, "Ben").length === 2);
  await ana.send("Ana 3.");
  await ben.shows(".message", "Ana 3.");
  await world.add(ana, "Cleo");
  await ana.send("Ana 4.");
  await ben.shows(".message", "Ana 4.");

  const looks = await page.$$eval(".message", (rows) =>
    rows.map((row) => {
      const hasHeading = (row.querySelector(".bar")?.clientHeight ?? 0) > 1;
      const isRight = (row.querySelector(".text")?.getBoundingClientRect().left ?? 0) > row.clientWidth / 2;
      return `${hasHeading ? "heading" : "none"} ${isRight ? "right" : "left"}`;
    }),
  );
  assert.deepEqual(looks, ["heading left", "none left", "heading right", "none right", "heading left", "heading left"]);
  assert.ok(await page.locator("#erase").isHidden());
  await ben.openSettings();
  assert.ok(await page.locator("#erase").isVisible());
});
