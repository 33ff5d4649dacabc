// The app's conversations, replies and "is typing", in Chromium.

import assert from "node:assert/strict";
import { test } from "node:test";
import { App, launchFor, serve } from "./browser.js";
import { names, SLOW, texts, until, World } from "./support.js";

test("two pages have a direct message with a reply, and one leaves a conversation and the room", SLOW, async (t) => {
  const world = await World.start(t);
  const site = await serve(world);
  const browser = await launchFor(world);
  const ana = await world.found("Ana");
  const enter = async (name: string) => App.join(await browser.newContext(), site, ana, name);
  const ben = await enter("Ben");
  const cleo = await enter("Cleo");
  await ben.shows(".notice", "Cleo joined, invited by Ana");

  await ben.page.locator("#new-conversation").click();
  await ben.page.getByRole("checkbox", { name: "Cleo" }).check();
  await ben.page.locator("#start").click();
  await ben.shows("#readers", "Ben, Cleo");
  await ben.say("Lunch?");

  // What Cleo has begun to write to everyone does not follow her into the direct message.
  await cleo.page.locator("#text").fill("to everyone");
  await cleo.shows("#conversations button", "Ben1");
  assert.deepEqual(await cleo.lines(), []);
  await cleo.page.locator("#conversations button", { hasText: "Ben" }).click();
  await cleo.shows(".message", "Lunch?");
  assert.equal(await cleo.page.locator("#text").inputValue(), "");

  await cleo.page.getByRole("button", { name: "Reply", exact: true }).click();
  await until("Ben sees her type", async () => {
    await cleo.page.keyboard.type("x");
    return (await ben.page.locator("#typing").textContent()) === "Cleo is typing…";
  });
  await cleo.say("Gladly.");
  await ben.shows(".message blockquote", "Ben Lunch?");
  await ben.page.reload();
  await ben.page.locator("#conversations button", { hasText: "Cleo" }).click();
  await ben.shows(".message", "Gladly.");
  assert.deepEqual(await ben.lines(), ["Ben: Lunch?", "Cleo: Gladly."]);
  assert.deepEqual([texts(ana), ana.conversations], [[], []]);

  const devices = ana.members.map(({ device }) => device);
  const plans = await ana.startConversation(devices, "Plans");
  await plans.sendData("reply", Uint8Array.of(255));
  await plans.send("after bytes that are no reply");
  await cleo.page.locator("#conversations button", { hasText: "Plans" }).click();
  await cleo.shows(".message", "after bytes");
  await cleo.page.locator("#leave-conversation").click();
  await cleo.shows("#conversations [aria-current]", "Everyone");
  await until("Ana knows", () => names(plans).join() === "Ana,Ben");

  await ana.makeHost(devices[1] ?? "");
  await ben.page.locator("#conversations button", { hasText: "Everyone" }).click();
  await ben.page.getByLabel("Make host: Cleo").click();
  await ben.shows(".notice", "Cleo was made a host by Ben");
  await cleo.openSettings();
  await cleo.page.locator("#leave-room").click();
  await ben.shows(".notice", "Cleo left");
  assert.deepEqual([ben.errors, cleo.errors], [[], []]);
});
