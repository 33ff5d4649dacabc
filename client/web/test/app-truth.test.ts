// What the app says and does after a reload, an outage or a removal is true, in Chromium.

import assert from "node:assert/strict";
import { test, type TestContext } from "node:test";
import { Tag } from "../src/relay/frames.js";
import { App, launchFor, microphoneWithTone, serve } from "./browser.js";
import { reads, SLOW, texts, until, World } from "./support.js";

/** Ana is the host, and runs in Node. Ben has a page, whose frames go through `proxy`, and that through `link`. */
async function start(t: TestContext) {
  const world = await World.start(t);
  const proxy = await world.proxy();
  const link = await world.link(proxy.url);
  const site = await serve(world, { relay: link.url });
  const browser = await launchFor(world, await microphoneWithTone(world.relay.folder));
  const ana = await world.found("Ana");
  const ben = await App.join(await browser.newContext(), site, ana, "Ben");
  return { world, link, proxy, ana, ben, page: ben.page, bensKey: ana.members[1]?.device ?? "" };
}

test("a reload opens the conversation that was open in that tab", SLOW, async (t) => {
  const { ana, ben, page, bensKey } = await start(t);
  const direct = await ana.startConversation([bensKey]);
  await page.locator("#conversations button", { hasText: "Ana" }).click();

  await page.reload();
  await ben.shows("#status", "online");
  assert.equal(await page.locator("#conversations [aria-current]").innerText(), "Ana");
  await ben.type("a secret\n");
  await reads(ana, direct, "a secret");
  assert.deepEqual(texts(ana), []);

  await page.getByRole("button", { name: "Everyone" }).click();
  await page.reload();
  await ben.shows("#conversations [aria-current]", "Everyone");
  assert.deepEqual(ben.errors, []);
});

test("a caller who is cut off, and a removed member, are shown no callers", SLOW, async (t) => {
  const { link, ana, ben, page, bensKey } = await start(t);
  await ana.joinCall(() => undefined);
  await ben.shows("#toggle-call", "Join call");
  await ben.call();
  await ben.shows("#callers", "2 in it");

  link.isSilent = true;
  link.kill();
  await ben.shows("#status", "connecting");
  assert.equal(await page.locator("#callers").innerText(), "Reconnecting…");
  assert.doesNotMatch(await page.locator("#members").innerText(), /in call/);
  link.isSilent = false;
  await ben.shows("#callers", "2 in it");

  await ana.remove(bensKey);
  await ben.shows("#status", "removed");
  assert.doesNotMatch(await page.locator("#room").innerText(), /in it|in call/);
  assert.deepEqual(ben.errors, []);
});

test("a page that has not heard of a running call yet neither offers to start it nor says so", SLOW, async (t) => {
  const { proxy, ana, ben, page } = await start(t);
  await ana.joinCall(() => undefined);

  // Ben hears nothing of the call until he has joined it.
  proxy.toClient = (frame) => (frame.tag === Tag.CALL ? [] : [frame]);
  proxy.toRelay = (frame) => {
    if (frame.tag === Tag.CALL) proxy.toClient = (next) => [next];
    return [frame];
  };
  // The page's time stands still, so that a slow machine does not use up the seconds in which it listens.
  await page.clock.install();
  await page.reload();
  await page.locator("#toggle-call:enabled").waitFor();
  await page.clock.pauseAt((await page.evaluate<number>("Date.now()")) + 1000);
  assert.equal(await page.locator("#toggle-call").innerText(), "Call");
  await page.locator("#toggle-call").dispatchEvent("click");
  await ben.shows("#callers", "2 in it");
  await page.clock.resume();

  await ben.shows("#toggle-call", "Hang up");
  await page.clock.runFor(4000);
  await ben.say("I am back");
  await until("Ana has it", () => texts(ana).includes("I am back"));
  assert.deepEqual([ana.history.filter(({ type }) => type === "data"), ben.errors], [[], []]);
});

test("a direct message with a removed member keeps its name, says so, and takes no messages", SLOW, async (t) => {
  const { world, ana, ben, page, bensKey } = await start(t);
  const cleo = await world.add(ana, "Cleo");
  await (await cleo.startConversation([bensKey])).send("Lunch?");
  await page.locator("#conversations button", { hasText: "Cleo" }).click();
  await ben.shows(".message", "Lunch?");

  await ana.remove(cleo.device);
  await ben.shows("#readers", /^Ben$/);
  for (const isReloaded of [false, true]) {
    if (isReloaded) await page.reload();
    await ben.shows("#conversations [aria-current]", "Cleo");
    await ben.shows("#deserted", "Cleo has gone");
    for (const id of ["#text", "#send", "#attach"]) assert.ok(await page.locator(id).isDisabled());
  }

  await page.getByRole("button", { name: "Everyone" }).click();
  assert.deepEqual(
    [await page.locator("#text").isDisabled(), await page.locator("#deserted").isVisible()],
    [false, false],
  );
  assert.deepEqual(ben.errors, []);
});

test(
  "a double click makes one invite, Enter starts a conversation, and a removal mentions pictures",
  SLOW,
  async (t) => {
    const { ana, ben, page, bensKey } = await start(t);
    await ana.makeHost(bensKey);
    await page.locator("#invite").dblclick();
    await page.locator("#invitation").waitFor();
    await page.keyboard.press("Escape");
    await ben.say("Invited");
    await until("Ana has it", () => texts(ana).includes("Invited"));
    assert.equal(await page.locator("#invites li").count(), 1);

    await page.locator("#new-conversation").click();
    await page.locator("#starting").getByRole("button", { name: "Cancel" }).click();
    await page.locator("#new-conversation").click();
    await page.getByRole("checkbox", { name: "Ana" }).check();
    await page.locator("#conversation-name").pressSequentially("Plans\n");
    await ben.shows("#conversations [aria-current]", "Plans");
    assert.equal(await page.locator("#conversations button").count(), 2);

    await page.getByLabel("Remove Ana").click();
    await ben.shows("#removal", /no longer fetch any picture/);
    assert.deepEqual(ben.errors, []);
  },
);

test("an error ends with its outage, and stays behind in its conversation", SLOW, async (t) => {
  const { link, ana, ben, page, bensKey } = await start(t);
  await ana.makeHost(bensKey);
  await ana.startConversation([bensKey], "Plans");
  await page.getByRole("button", { name: "Plans" }).click();

  await ben.say("x".repeat(70_000));
  await ben.shows("#error", /64 KiB/);
  await page.getByRole("button", { name: "Everyone" }).click();
  assert.equal(await page.locator("#error").textContent(), "");

  // An error that comes after the user has gone on names its conversation.
  await page.locator("#text").fill("x".repeat(70_000));
  await page.evaluate(
    `["#send", "#conversations button:last-child"].forEach((one) => document.querySelector(one).click())`,
  );
  await ben.shows("#error", /^Not sent to Everyone\. .*64 KiB/);

  link.isDown = true;
  link.cut();
  await ben.shows("#status", "connecting");
  await page.locator("#invite").click();
  await ben.shows("#error", "cannot be reached");
  link.isDown = false;
  await ben.shows("#status", "online");
  assert.doesNotMatch(await page.locator("body").innerText(), /cannot be reached/);
  assert.deepEqual(ben.errors, []);
});

test("a suspended room says so, and its button brings it back as soon as it is resumed", SLOW, async (t) => {
  const { world, ben, page } = await start(t);
  const button = page.getByRole("button", { name: "Reconnect" });
  assert.equal(await button.isVisible(), false);
  await world.relay.command("workspace", "set", "localhost", "--state", "suspended");
  await ben.shows("#problem", "may be suspended");

  await world.relay.command("workspace", "set", "localhost", "--state", "active");
  await button.click();
  await ben.shows("#status", "online");
  assert.deepEqual([await page.locator("#reconnect").isVisible(), ben.errors], [false, []]);
});

test("a host and a guest are both told that the room has no place for another device", SLOW, async (t) => {
  const { world, ana, ben, page, bensKey } = await start(t);
  await ana.makeHost(bensKey);
  const { link, code } = await ben.invite();
  await world.relay.command("workspace", "set", "localhost", "--devices", "2");

  await page.locator("#invite").click();
  await ben.shows("#error", "limit on devices");
  assert.equal(await page.locator("#invite").innerText(), "Invite");
  assert.equal(await page.locator("#invites li").count(), 1);

  const guest = await App.open(page.context(), link);
  await guest.submit("Carl", code);
  await guest.shows("#join-error", "The room may be full");
  assert.deepEqual([...ben.errors, ...guest.errors], []);
});

test("a member who has left is told so, and not that the device was removed", SLOW, async (t) => {
  const { ben, page } = await start(t);
  await ben.openSettings();
  await page.locator("#leave-room").click();
  for (const isReloaded of [false, true]) {
    if (isReloaded) await page.reload();
    await ben.shows("#problem", "You have left the room");
    assert.doesNotMatch(await page.locator("body").innerText(), /removed/);
  }
  assert.deepEqual(ben.errors, []);
});
