// Files in the app survive ordinary trouble, and the page shows what has become of each, in Chromium.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { readFile } from "node:fs/promises";
import { test, type TestContext } from "node:test";
import type { Attachment, Room } from "../src/index.js";
import { App, launchFor, serve } from "./browser.js";
import { FilePath } from "./file-path.js";
import { SLOW, until } from "./support.js";

const ICON = await readFile(new URL("../app/icon-192.png", import.meta.url));
const PHONE = { viewport: { width: 360, height: 700 } };

/** Ana runs in Node. Ben has a page, whose connection goes through `link` and whose files through `path`. */
async function start(t: TestContext) {
  const { world, path } = await FilePath.start(t);
  const link = await world.link();
  const site = await serve(world, { relay: link.url });
  const browser = await launchFor(world);
  const ana = await world.found("Ana");
  const ben = await App.join(await browser.newContext(PHONE), site, ana, "Ben");

  const goOffline = async () => {
    link.isDown = true;
    link.cut();
    await ben.shows("#status", "connecting");
  };
  const goOnline = () => (link.isDown = false);
  const choose = (...files: { name: string; mimeType: string; buffer: Buffer }[]) =>
    ben.page.locator("#picture").setInputFiles(files);
  return { ana, ben, page: ben.page, path, goOffline, goOnline, choose };
}

const document = (name: string, buffer = Buffer.from(name)) => ({ name, mimeType: "application/pdf", buffer });

function filesOf(room: Room): Attachment[] {
  return room.history.flatMap((entry) => (entry.type === "message" && entry.file) || []);
}

test("an upload shows its progress and outlives an outage, and one chosen offline waits", SLOW, async (t) => {
  const { ana, ben, page, path, goOffline, goOnline, choose } = await start(t);
  const report = document("report.pdf", randomBytes(24_000_000));
  path.allow(4_000_000);
  await choose(report);
  await ben.shows("#transfers li", /report.pdf.*Sending to Everyone · [1-8]\d %/);

  await goOffline();
  path.allow(Infinity);
  await ben.shows("#transfers li", /report.pdf.*Waiting for the network/);
  await choose(document("later.pdf"));
  await ben.shows("#transfers li", /later.pdf.*Waiting for the network/);
  await ben.shows("#uploading", "Sending 2 files");

  goOnline();
  await page.locator("#transfers").waitFor({ state: "hidden" });
  await until("Ana has both", () => filesOf(ana).length === 2);
  const received = filesOf(ana).find(({ name }) => name === report.name) ?? assert.fail();
  assert.ok(report.buffer.equals(await ana.download(received)));
  assert.deepEqual([path.count("PUT"), ben.errors], [2, []]);
});

test("an upload goes on where an outage or a silent break has stopped it", SLOW, async (t) => {
  const { ana, ben, page, path, goOffline, goOnline, choose } = await start(t);
  const report = document("report.pdf", randomBytes(2_000_000));
  path.allow(500_000);
  await choose(report);
  for (const [index, stop] of [() => path.cut(), () => path.kill()].entries()) {
    const bytes = 500_000 * (index + 1);
    await until("a part has arrived", () => path.hasArrived(bytes));
    await goOffline();
    stop();
    goOnline();
    const rest = `PUT bytes ${bytes}-2000015/2000016`;
    await until("the rest is offered", () => path.requests.includes(rest));
    path.allow(500_000);
  }

  path.allow(Infinity);
  await page.locator("#transfers").waitFor({ state: "hidden" });
  await until("Ana has it", () => filesOf(ana).length === 1);
  assert.ok(report.buffer.equals(await ana.download(filesOf(ana)[0] ?? assert.fail())));
  assert.deepEqual([path.uploaded.size, ben.errors], [1, []]);
});

test("an upload that gains nothing between outages fails, and all attempts share a reservation", SLOW, async (t) => {
  const { ana, ben, page, path, goOffline, goOnline, choose } = await start(t);
  path.isForgetful = true;
  path.allow(0);
  await choose(document("report.pdf"));
  const attempts = () => path.requests.filter((line) => line === "PUT").length;
  for (let attempt = 1; attempt <= 5; attempt++) {
    await until("the upload is under way", () => attempts() >= attempt);
    await goOffline();
    path.cut();
    await ben.shows("#transfers li", /Waiting for the network|Not sent/);
    goOnline();
    await ben.shows("#status", "online");
  }
  await ben.shows("#transfers li", /report.pdf.*Not sent/);
  assert.equal(attempts(), 5);

  path.allow(Infinity);
  await page.getByRole("button", { name: "Try again" }).click();
  await until("Ana has it", () => filesOf(ana).length === 1);
  assert.deepEqual([path.uploaded.size, ben.errors], [1, []]);
});

test("the page asks before a reload while a failed upload can be tried again", SLOW, async (t) => {
  const { ben, page, path, choose } = await start(t);
  const wouldAsk = () => page.evaluate(`!dispatchEvent(new Event("beforeunload", { cancelable: true }))`);
  path.isBroken = true;
  await choose(document("report.pdf"));
  await ben.shows("#transfers li", /report.pdf.*Not sent/);
  assert.equal(await wouldAsk(), true);

  await page.getByRole("button", { name: "Dismiss" }).click();
  assert.equal(await wouldAsk(), false);
});

test("seventy pictures are all sent and all shown, and their sender fetches none", SLOW, async (t) => {
  const { ana, ben, page, path, choose } = await start(t);
  const names = Array.from({ length: 70 }, (_, number) => `${number}.png`);
  const showAll = async () => {
    for (const row of await page.locator(".file").all()) {
      await row.scrollIntoViewIfNeeded();
      await row.locator("img, .transfer").first().waitFor();
    }
    await page
      .locator(".file img")
      .nth(names.length - 1)
      .waitFor(SLOW);
  };

  await choose(...names.map((name) => ({ name, mimeType: "image/png", buffer: ICON })));
  await page.locator("#uploading").waitFor();
  await page.locator("#uploading").waitFor({ state: "hidden", timeout: SLOW.timeout });
  assert.equal(await page.locator("#error").textContent(), "");
  await until("Ana has all", () => filesOf(ana).length === names.length);
  assert.deepEqual(
    filesOf(ana).map(({ name }) => name),
    names,
  );
  await showAll();
  assert.equal(path.count("GET"), 0);

  // After a reload, Ben is a reader like any other.
  await page.reload();
  await ben.shows("#status", "online");
  await page
    .locator(".file")
    .nth(names.length - 1)
    .waitFor();
  await showAll();
  assert.deepEqual([path.count("GET"), ben.errors], [70, []]);
});

test("failed uploads stay in sight until they are tried again or dismissed", SLOW, async (t) => {
  const { ana, ben, page, path, choose } = await start(t);
  path.isBroken = true;
  await choose(...["a", "b", "c", "d"].map((name) => document(`${name}.pdf`)));
  await ben.shows("#failures", "4 files have failed");
  await ben.say("Did you get them?");
  await ben.shows(".message:not(.pending)", "Did you get them?");
  await ben.shows("#transfers li", /a.pdf.*Not sent to Everyone\. The file could not be transferred/);
  assert.doesNotMatch(await page.locator("body").innerText(), /DROVER_/);

  path.isBroken = false;
  const press = (file: string, name: string) =>
    page.locator("#transfers li", { hasText: file }).getByRole("button", { name }).click();
  await press("a.pdf", "Dismiss");
  await press("b.pdf", "Try again");
  await page.locator("#retry-all").click();
  await page.locator("#transfers").waitFor({ state: "hidden" });
  await until("Ana has the three", () => filesOf(ana).length === 3);
  assert.deepEqual([filesOf(ana).map(({ name }) => name), ben.errors], [["b.pdf", "c.pdf", "d.pdf"], []]);
});

test("an upload that has been redirected counts as failed", SLOW, async (t) => {
  const { ben, path, choose } = await start(t);
  path.isRedirecting = true;
  await choose(document("report.pdf"));
  await ben.shows("#transfers li", /report.pdf.*Not sent/);
});

test("a download shows its progress and its failure in any conversation, and is saved once", SLOW, async (t) => {
  const { ana, ben, page, path } = await start(t);
  const contents = randomBytes(200_000);
  await ana.sendFile(new File([contents], "plan.pdf"));
  await ana.sendFile(new File(["last"], "last.pdf"));
  await ana.startConversation([ana.members[1]?.device ?? ""], "Plans");
  const saved: string[] = [];
  page.on("download", (download) => saved.push(download.suggestedFilename()));
  const button = (name: string) => page.getByRole("button", { name });

  path.allow(101_000);
  await button("plan.pdf").click();
  await ben.shows("#transfers li", /plan.pdf.*Fetching · 50 %/);
  await button("plan.pdf").click();
  await button("Plans").click();
  path.isBroken = true;
  path.cut();
  await ben.shows("#transfers li", /plan.pdf.*Not fetched/);

  path.isBroken = false;
  path.allow(Infinity);
  const [download] = await Promise.all([page.waitForEvent("download"), button("Try again").click()]);
  assert.ok(contents.equals(await readFile(await download.path())));

  // The file is in memory now, so the first half of a double click saves it at once.
  await button("Everyone").click();
  await button("plan.pdf").dblclick();
  await button("last.pdf").click();
  await until("the last is saved", () => saved.includes("last.pdf"));
  assert.deepEqual([saved, ben.errors], [["plan.pdf", "plan.pdf", "last.pdf"], []]);
});

test("a picture that has failed, or that came into view offline, loads after the reconnection", SLOW, async (t) => {
  const { ana, ben, page, path, goOffline, goOnline } = await start(t);
  const plans = await ana.startConversation([ana.members[1]?.device ?? ""], "Plans");
  await plans.sendFile(new File([ICON], "offline.png", { type: "image/png" }));
  await ben.shows("#conversations button", "Plans1");
  const isShown = (name: string) => page.getByAltText(name).waitFor();

  await goOffline();
  await page.getByRole("button", { name: "Plans" }).click();
  await ben.shows(".file", "Waiting for the network");
  goOnline();
  await isShown("offline.png");

  path.allow(0);
  const sending = plans.sendFile(new File([ICON], "failed.png", { type: "image/png" }));
  await until("the upload is under way", () => path.count("PUT") === 2);
  path.isBroken = true;
  path.allow(Infinity);
  await sending;
  await ben.shows(".file", /Not fetched.*Try again/);

  await goOffline();
  path.isBroken = false;
  goOnline();
  await isShown("failed.png");
  assert.deepEqual([await page.locator(".transfer:visible").count(), ben.errors], [0, []]);
});
