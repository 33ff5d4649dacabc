// What the app shows around a removal that meets an outage, and around a full room, in Chromium.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { readFile } from "node:fs/promises";
import { test, type TestContext } from "node:test";
import { NOT_ADMITTED, Tag } from "../src/relay/frames.js";
import { App, launchFor, serve } from "./browser.js";
import { errorFrame, FilePath } from "./file-path.js";
import { reads, SLOW, until } from "./support.js";

const ICON = await readFile(new URL("../app/icon-192.png", import.meta.url));

/** Ana is the host, and runs in Node. Ben has a page, whose frames go through `link`, and whose files through `path`. */
async function start(t: TestContext) {
  const { world, path } = await FilePath.start(t);
  const link = await world.link();
  const site = await serve(world, { relay: link.url });
  const ana = await world.found("Ana");
  const ben = await App.join(await (await launchFor(world)).newContext(), site, ana, "Ben");
  const goOffline = async () => {
    link.isDown = true;
    link.cut();
    await ben.shows("#status", "connecting");
  };
  const comeBack = () => (link.isDown = false);
  return { world, path, link, ana, ben, page: ben.page, bensKey: ana.members[1]?.device ?? "", goOffline, comeBack };
}

test("a line that has waited until nobody was left to read it is shown as not delivered", SLOW, async (t) => {
  const { world, link, ana, ben, page, bensKey, goOffline, comeBack } = await start(t);
  const cleo = await world.add(ana, "Cleo");
  const direct = await cleo.startConversation([bensKey]);
  const plans = await cleo.startConversation([bensKey, ana.device], "Plans");
  const open = (name: string) => page.locator("#conversations button", { hasText: name }).click();
  await ben.shows("#conversations", "Plans");
  await open("Cleo");
  await ben.say("in time");
  await reads(cleo, direct, "in time");
  await ben.shows(".message:not(.pending)", "in time");

  // The first line is sealed and goes into a connection that has died. The others wait as drafts.
  link.kill();
  await ben.say("too late");
  await ben.shows(".message", /too late.*Not sent yet/);
  await goOffline();
  await page.getByRole("button", { name: "Reply", exact: true }).first().click();
  await ben.say("a reply");
  await open("Plans");
  await ben.say("to both");
  await open("Cleo");
  await ana.remove(cleo.device);
  comeBack();
  await reads(ana, plans, "to both");

  for (const isReloaded of [false, true]) {
    if (isReloaded) await page.reload();
    await ben.shows(".message", /a reply.*Not delivered/);
    const marked = page.locator(".message", { hasText: "Not delivered" }).locator(".text");
    assert.deepEqual(await marked.allTextContents(), ["too late", "a reply"]);
  }
  await open("Plans");
  await ben.shows(".message:not(.pending)", "to both");
  assert.deepEqual([await page.locator(".unsent").count(), ben.errors], [0, []]);
});

test("a removal or a promotion that is ordered offline shows until it is carried out", SLOW, async (t) => {
  const { world, ana, ben, page, bensKey, goOffline, comeBack } = await start(t);
  await ana.makeHost(bensKey);
  await world.add(ana, "Cleo");
  await world.add(ana, "Dan");
  await ben.shows("#members", "Dan");
  await goOffline();
  await page.getByLabel("Remove Cleo").click();
  await page.locator("#confirm-removal").click();
  await page.getByLabel("Make host: Dan").click();

  const members = page.locator("#members");
  for (const isReloaded of [false, true]) {
    if (isReloaded) await page.reload();
    await ben.shows("#members li", /Cleo.*To be removed/);
    await ben.shows("#members li", /Dan.*To be made a host/);
    assert.equal(await members.getByLabel(/Remove Cleo|Make host/).count(), 0);
  }
  comeBack();
  await ben.shows(".notice", "Dan was made a host");
  assert.doesNotMatch(await members.innerText(), /Cleo|To be/);
  assert.deepEqual(ben.errors, []);
});

test("a removed member is told once, and is promised nothing that cannot happen", SLOW, async (t) => {
  const { path, ana, ben, page, bensKey, goOffline, comeBack } = await start(t);
  const refusal = { status: 410, headers: { "access-control-allow-origin": "*" } };
  path.faultOf = (line) => (line.startsWith("GET") ? refusal : undefined);
  await ana.sendFile(new File([ICON], "icon.png", { type: "image/png" }));
  await ben.shows(".message button:visible", "Try again");
  await goOffline();
  await ben.say("still there?");
  await ben.shows(".message", "Not sent yet");
  await ana.remove(bensKey);
  comeBack();

  for (const isReloaded of [false, true]) {
    if (isReloaded) await page.reload();
    await ben.shows("#status", "removed");
    await ben.shows(".message .unsent", /^Not sent$/);
    await ben.shows(".message", /icon.png.*Not fetched. This device is no longer in the room/);
    const shown = await page.locator("body").innerText();
    assert.equal(shown.match(/has been removed/g)?.length, 1);
    assert.doesNotMatch(shown, /Not sent yet|Try again/);
    assert.equal(await page.locator("#text").inputValue(), "");
  }
  assert.deepEqual(ben.errors, []);
});

test("a full room explains a cancelled upload, in words and sizes for people", SLOW, async (t) => {
  const { world, path, ben, page } = await start(t);
  await world.relay.command("workspace", "set", "localhost", "--media-bytes", "4000000");
  const choose = (name: string) =>
    page.locator("#picture").setInputFiles({ name, mimeType: "application/pdf", buffer: randomBytes(3_000_000) });
  path.allow(0);
  await choose("a.pdf");
  await until("the upload is under way", () => path.uploaded.size > 0);
  await page.locator("#transfers li").getByRole("button", { name: "Cancel" }).click();

  await choose("b.pdf");
  await ben.shows("#transfers li", /b.pdf.* is full/);
  const refusal = await page.locator("#transfers li").innerText();
  assert.match(refusal, /^b.pdf \(2.9 MiB\).*Unfinished uploads count for a day/s);
  assert.doesNotMatch(refusal, /\w\/\w/);

  for (const [state, words] of Object.entries({ read_only: "is read-only", suspended: "may be suspended" })) {
    await world.relay.command("workspace", "set", "localhost", "--state", state);
    await ben.say("hello");
    await ben.shows("#problem", words);
    assert.doesNotMatch(await page.locator("#problem").innerText(), /\w\/\w/);
  }
  assert.deepEqual(ben.errors, []);
});

test("a picture loads once a device is back that has seemed removed, as after a restore", SLOW, async (t) => {
  const { world, path } = await FilePath.start(t);
  const proxy = await world.proxy();
  const ana = await world.found("Ana");
  const site = await serve(world, { relay: proxy.url });
  const ben = await App.join(await (await launchFor(world)).newContext(), site, ana, "Ben");
  path.faultOf = (line) => (line.startsWith("GET") ? { status: 410 } : undefined);
  await ana.sendFile(new File([ICON], "icon.png", { type: "image/png" }));
  await ben.shows(".message", "icon.png");

  proxy.toClient = (frame) => [frame.tag === Tag.AUTH_ACK ? errorFrame(NOT_ADMITTED, 0) : frame];
  await ben.page.reload();
  await ben.shows(".message", "This device is no longer in the room");

  path.faultOf = () => undefined;
  proxy.toClient = (frame) => [frame];
  await ben.page.locator(".file img").waitFor();
});
