// A double click, a hasty line or a look-alike name reaches no wrong people, in Chromium.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test, type TestContext } from "node:test";
import type { Page } from "playwright-core";
import type { Room } from "../src/index.js";
import { App, HOLD_STORE, launchFor, microphoneWithTone, serve } from "./browser.js";
import { reads, SLOW, texts, textsIn, until, World } from "./support.js";

const ICON = await readFile(new URL("../app/icon-192.png", import.meta.url));

/** Runs in the page, and counts how often it has asked for the microphone. */
const COUNT_MICROPHONES = `{
  const open = MediaDevices.prototype.getUserMedia;
  window.microphones = 0;
  MediaDevices.prototype.getUserMedia = function (wishes) {
    microphones++;
    return open.call(this, wishes);
  };
}`;

/** Ana is the host, and runs in Node. Ben has a page. */
async function start(t: TestContext) {
  const world = await World.start(t);
  const site = await serve(world);
  const browser = await launchFor(world, await microphoneWithTone(world.relay.folder));
  const context = await browser.newContext();
  await context.addInitScript(COUNT_MICROPHONES);
  const ana = await world.found("Ana");
  const ben = await App.join(context, site, ana, "Ben");
  return { world, site, context, ana, ben, page: ben.page, bensKey: ana.members[1]?.device ?? "" };
}

async function tabsOf(page: Page): Promise<string> {
  return (await page.locator("#conversations button").allTextContents()).join();
}

async function firstConversationOf(room: Room) {
  await until("the conversation has arrived", () => room.conversations.length > 0);
  return room.conversations[0] ?? assert.fail();
}

test("neither a second press nor a typed line undoes Mute or Hang up", SLOW, async (t) => {
  const { ana, ben, page } = await start(t);
  const mute = page.locator("#mute");
  const toggle = page.locator("#toggle-call");
  await ben.call();
  await mute.dblclick();
  await page.keyboard.type("one moment\n");
  await until("the line has gone to the box", () => texts(ana).includes("one moment"));
  await ben.shows("#mute", "Unmute");

  // Whoever has unmuted by mistake clicks again at once.
  await mute.dblclick();
  assert.equal(await mute.innerText(), "Unmute");

  const hangUps = [() => toggle.dblclick(), () => toggle.press("Enter").then(() => page.keyboard.press("Enter"))];
  for (const [index, hangUp] of hangUps.entries()) {
    if (index > 0) await ben.call();
    await hangUp();
    await page.keyboard.type(`good bye ${index}\n`);
    assert.equal(await page.evaluate("microphones"), index + 1);
    await until("the line has gone to the box", () => texts(ana).includes(`good bye ${index}`));
    assert.notEqual(await toggle.innerText(), "Hang up");
  }
  assert.deepEqual(ben.errors, []);
});

test("a line that is typed after Silence does not join the call", SLOW, async (t) => {
  const { ana, ben, page } = await start(t);
  await ana.joinCall(() => undefined);
  await ana.sendData("call", new Uint8Array());
  await page.getByRole("button", { name: "Silence" }).click();
  await page.keyboard.type("not now\n");
  assert.equal(await page.evaluate("microphones"), 0);
  await until("Ana has the line", () => texts(ana).includes("not now"));
  assert.deepEqual(ben.errors, []);
});

test("a double click on any other button that switches acts once", SLOW, async (t) => {
  const { ana, ben, page } = await start(t);
  await ana.sendFile(new File([ICON], "icon.png", { type: "image/png" }));
  await page.locator(".picture").click();
  await page.locator("#zoom").dblclick();
  assert.equal(await page.locator("#zoom").innerText(), "Fit");
  await page.keyboard.press("Escape");

  await page.setViewportSize({ width: 360, height: 700 });
  await page.locator("#toggle-panels").dblclick();
  assert.ok(await page.locator("#people").isVisible());
  assert.deepEqual(ben.errors, []);
});

test("a second click on Send counts if something was written since the first", SLOW, async (t) => {
  const { ben, page } = await start(t);
  await page.locator("#text").focus();
  await page.locator("#send").hover();
  for (const clickCount of [1, 2]) {
    await page.keyboard.insertText(`pasted ${clickCount}`);
    await page.mouse.down({ clickCount });
    await page.mouse.up({ clickCount });
    assert.equal(await page.locator("#text").inputValue(), "");
  }
  await ben.shows(".message", "pasted 2");
});

test("lines that are typed right after Start go to the new conversation, however slow the store", SLOW, async (t) => {
  const { world, ana, ben, page } = await start(t);
  const cleo = await world.add(ana, "Cleo");
  await ben.shows("#members", "Cleo");
  await page.locator("#text").fill("to everyone");

  await page.locator("#new-conversation").click();
  await page.getByRole("checkbox", { name: "Cleo" }).check();
  await page.evaluate(HOLD_STORE);
  await page.locator("#start").dblclick();
  await page.keyboard.type("I am leaving soon\nand so");
  assert.equal(await page.locator("#conversations [aria-current]").innerText(), "Everyone");
  await page.evaluate("release()");
  await ben.shows("#conversations [aria-current]", "Cleo");
  assert.equal(await page.locator("#text").inputValue(), "and so");
  await page.keyboard.type(" is Dan\n");

  const direct = await reads(cleo, await firstConversationOf(cleo), "and so is Dan");
  assert.deepEqual(await textsIn(direct), ["I am leaving soon", "and so is Dan"]);

  // A dialog that is cancelled leaves the focus in the box too, and the draft has waited there.
  await page.getByRole("button", { name: "Everyone" }).click();
  await page.locator("#new-conversation").click();
  await page.keyboard.press("Escape");
  await page.keyboard.type(" a line\n");
  await until("Ana has a line", () => texts(ana).length > 0);
  assert.deepEqual([texts(ana), ana.conversations, ben.errors], [["to everyone a line"], [], []]);
});

test("an empty box takes what is typed after the dialog for a new conversation, however that ends", SLOW, async (t) => {
  const { page } = await start(t);
  const endings = {
    cancel: () => page.locator("#cancel-start").click(),
    escape: () => page.keyboard.press("Escape"),
    start: () => page.locator("#start").click(),
    enter: () => page.keyboard.press("Enter"),
  };

  const typed = [];
  for (const [name, end] of Object.entries(endings)) {
    await page.locator("#text").fill("");
    await page.locator("#new-conversation").click();
    await page.locator("#conversation-name").click();
    await page.keyboard.type(name);
    await end();
    await page.keyboard.type(name);
    typed.push(await page.locator("#text").inputValue());
  }
  assert.deepEqual(typed, Object.keys(endings));
});

test("a box that waits for its conversation takes no files, and keeps its draft if it is left", SLOW, async (t) => {
  const { world, ana, ben, page } = await start(t);
  await world.add(ana, "Cleo");
  await ben.shows("#members", "Cleo");
  await page.locator("#new-conversation").click();
  await page.getByRole("checkbox", { name: "Cleo" }).check();
  await page.evaluate(HOLD_STORE);
  await page.locator("#start").click();
  await page.keyboard.type("half a line");
  assert.ok(await page.locator("#attach").isDisabled());

  await page.getByRole("button", { name: "Everyone" }).click();
  await page.evaluate("release()");
  await page.locator("#conversations button", { hasText: "Cleo" }).click();
  await until("the draft is there", async () => (await page.locator("#text").inputValue()) === "half a line");
  assert.ok(await page.locator("#attach").isEnabled());
  assert.deepEqual(ben.errors, []);
});

test("a line that fails goes back into its own box, or is set aside if that has been left", SLOW, async (t) => {
  const { ana, ben, page } = await start(t);
  const tooLong = "long ".repeat(400_000);
  await page.locator("#new-conversation").click();
  await page.getByRole("checkbox", { name: "Ana" }).check();
  await page.evaluate(HOLD_STORE);
  await page.locator("#start").click();
  await ben.say(tooLong);
  await page.evaluate("release()");
  await page.locator("#error:not(:empty)").waitFor();
  assert.ok((await page.locator("#text").inputValue()) === tooLong, "it is back in the box");

  await page.evaluate(`{
    document.querySelector("#send").click();
    document.querySelector("#conversations button").click();
  }`);
  await ben.shows("#error", "Not sent to Ana");
  assert.ok((await page.locator("#unsent-text").inputValue()) === tooLong, "it is set aside");
  assert.deepEqual([await page.locator("#text").inputValue(), texts(ana), ben.errors], ["", [], []]);
});

test("lines for a conversation that cannot be started go nowhere, and stay to be copied", SLOW, async (t) => {
  const { world, ana, ben, page } = await start(t);
  const cleo = await world.add(ana, "Cleo");
  await ben.shows("#members", "Cleo");
  await page.locator("#new-conversation").click();
  await page.getByRole("checkbox", { name: "Cleo" }).check();
  await ana.remove(cleo.device);
  await ben.shows(".notice", "Cleo was removed");

  await page.evaluate(HOLD_STORE);
  await page.locator("#start").click();
  await page.keyboard.type("I am leaving soon\nand so");
  await page.evaluate("release()");
  await page.locator("#error:not(:empty)").waitFor();
  await page.keyboard.type(" is Dan\n");
  await ben.say("last");
  await until("Ana has the last", () => texts(ana).includes("last"));
  assert.deepEqual([texts(ana), ana.conversations, ben.errors], [["last"], [], []]);

  assert.equal(await page.locator("#unsent-text").inputValue(), "I am leaving soon\nand so is Dan\n");
  await page.locator("#dismiss-unsent").click();
  assert.ok(await page.locator("#unsent").isHidden());
});

test("a new tab opens the last conversation, and so does the reload that brings this release", SLOW, async (t) => {
  const { site, context, ana, page, bensKey } = await start(t);
  const direct = await ana.startConversation([bensKey]);
  await page.locator("#conversations button", { hasText: "Ana" }).click();
  await page.close();

  const again = await App.open(context, site);
  await again.shows("#status", "online");
  assert.equal(await again.page.locator("#conversations [aria-current]").innerText(), "Ana");
  await again.type("a secret\n");
  await reads(ana, direct, "a secret");

  // Release 0.12.0 saved the conversation only for its tab.
  await again.page.evaluate(`{
    const key = "drover-open-" + localStorage.getItem("drover-last-device");
    sessionStorage.setItem(key, localStorage.getItem(key));
    localStorage.removeItem(key);
  }`);
  await again.page.reload();
  await again.shows("#conversations [aria-current]", "Ana");
  assert.deepEqual([texts(ana), again.errors], [[], []]);
});

test("no conversation passes for the room, and no two tabs have one title", SLOW, async (t) => {
  const { world, ana, ben, page, bensKey } = await start(t);
  const showsTabs = (tabs: string[]) =>
    until(`the tabs are ${tabs.join()}`, async () => (await tabsOf(page)) === tabs.join());

  await page.locator("#new-conversation").click();
  await page.locator("#conversation-name").pressSequentially(" everyone\n");
  assert.ok(await page.locator("#starting").isVisible());
  assert.match(await page.evaluate("document.querySelector('#conversation-name').validationMessage"), /whole room/);
  await page.keyboard.press("Escape");

  // Another program can choose any name.
  await ana.startConversation([bensKey], "Every\u200bone");
  const tabs = ["Everyone", "Every\u200bone (private)"];
  await showsTabs(tabs);

  const joinAsCleo = async (store: string) => {
    const cleo = await world.add(ana, "Cleo", { store: world.store(store) });
    await cleo.startConversation([bensKey]);
    return cleo.device;
  };
  const first = await joinAsCleo("first");
  await showsTabs([...tabs, "Cleo"]);
  await ana.remove(first);
  const second = await joinAsCleo("second");
  await showsTabs([...tabs, "Cleo (gone)", "Cleo"]);
  const third = await joinAsCleo("third");
  await showsTabs([...tabs, "Cleo (gone)", `Cleo ${second.slice(0, 8)}`, `Cleo ${third.slice(0, 8)}`]);
  assert.deepEqual(ben.errors, []);
});
