// A transfer in the app stops when the user cancels it or when it has become pointless, and only then, in Chromium.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test, type TestContext } from "node:test";
import type { Conversation } from "../src/index.js";
import { Tag } from "../src/relay/frames.js";
import { App, launchFor, serve } from "./browser.js";
import { FilePath } from "./file-path.js";
import { SLOW, texts, until } from "./support.js";

/** Ana runs in Node. Ben has a page, whose frames go through `link` and `proxy`, and whose files through `path`. */
async function start(t: TestContext) {
  const { world, path } = await FilePath.start(t);
  const proxy = await world.proxy();
  const link = await world.link(proxy.url);
  const site = await serve(world, { relay: link.url });
  const context = await (await launchFor(world)).newContext({ viewport: { width: 360, height: 700 } });
  const ana = await world.found("Ana");
  const ben = await App.join(context, site, ana, "Ben");
  const { page } = ben;

  const choose = (...names: string[]) => page.locator("#picture").setInputFiles(names.map(document));
  /** Chooses files, and waits until the first is held up on its way. */
  const beginUploads = async (...names: string[]) => {
    const before = path.uploaded.size;
    path.allow(0);
    await choose(...names);
    await until("the upload is under way", () => path.uploaded.size > before);
  };
  const buttonOf = (file: string, name: string) =>
    page.locator("#transfers li", { hasText: file }).getByRole("button", { name });
  const bensKey = ana.members[1]?.device ?? "";
  return { world, path, proxy, link, site, context, ana, ben, page, bensKey, choose, beginUploads, buttonOf };
}

const document = (name: string) => ({ name, mimeType: "application/pdf", buffer: randomBytes(200_000) });

async function filesIn(conversation: Conversation): Promise<string[]> {
  return (await conversation.page()).flatMap((entry) => (entry.type === "message" && entry.file?.name) || []);
}

/** Waits until the way for files has no request left, which a request that is held up would prevent. */
function requestsEnd(path: FilePath): Promise<void> {
  return until("the requests have ended", () => path.open === 0);
}

test("Cancel stops one upload, online or offline, and Cancel all the rest", SLOW, async (t) => {
  const { path, link, ana, ben, page, choose, beginUploads, buttonOf } = await start(t);
  await beginUploads("a.pdf", "b.pdf", "c.pdf");

  // The next file's button comes under the pointer.
  await buttonOf("a.pdf", "Cancel").dblclick({ delay: 50 });
  await until("the next is under way", () => path.uploaded.size === 2 && path.open === 1);
  await ben.shows("#uploading", "Sending 2 files");
  await page.locator("#cancel-all").click();
  await page.locator("#transfers").waitFor({ state: "hidden" });
  await requestsEnd(path);

  path.allow(Infinity);
  link.isDown = true;
  link.cut();
  await ben.shows("#status", "connecting");
  await choose("d.pdf", "e.pdf");
  await buttonOf("d.pdf", "Cancel").click();
  await ben.shows("#transfers li", /e.pdf.*Waiting for the network/);
  link.isDown = false;
  await until("Ana has a file", async () => (await filesIn(ana)).length > 0);
  assert.deepEqual([await filesIn(ana), path.uploaded.size, ben.errors], [["e.pdf"], 3, []]);
});

test("an upload whose message is in the outbox does not offer to be cancelled", SLOW, async (t) => {
  const { proxy, ana, ben, choose, buttonOf } = await start(t);
  proxy.toRelay = (frame) => (frame.tag === Tag.SEND ? [] : [frame]);
  await choose("a.pdf");
  await ben.shows(".message.pending", "a.pdf");
  assert.ok(await buttonOf("a.pdf", "Cancel").isDisabled());

  proxy.toRelay = (frame) => [frame];
  proxy.cut();
  await until("Ana has it", async () => (await filesIn(ana)).includes("a.pdf"));
});

test("the page asks before a reload drops a download, which can be cancelled and begun again", SLOW, async (t) => {
  const { path, ana, ben, page, buttonOf } = await start(t);
  const wouldAsk = () => page.evaluate(`!dispatchEvent(new Event("beforeunload", { cancelable: true }))`);
  await ana.sendFile(new File([randomBytes(200_000)], "plan.pdf"));
  path.allow(101_000);
  await page.getByRole("button", { name: "plan.pdf" }).click();
  await ben.shows("#transfers li", /plan.pdf.*Fetching · 50 %/);
  assert.equal(await wouldAsk(), true);

  await buttonOf("plan.pdf", "Cancel").click();
  await requestsEnd(path);
  assert.equal(await wouldAsk(), false);

  path.allow(Infinity);
  await Promise.all([page.waitForEvent("download"), page.getByRole("button", { name: "plan.pdf" }).click()]);
  assert.deepEqual(ben.errors, []);
});

test("no failed, running or queued file goes to a direct message with a removed member", SLOW, async (t) => {
  const { world, path, ana, ben, page, bensKey, choose, beginUploads } = await start(t);
  const cleo = await world.add(ana, "Cleo");
  await cleo.startConversation([bensKey]);
  await page.locator("#conversations button", { hasText: "Cleo" }).click();
  path.isBroken = true;
  await choose("failed.pdf");
  await ben.shows("#transfers li", /failed.pdf.*Not sent/);
  path.isBroken = false;
  await beginUploads("running.pdf", "queued.pdf");

  await ana.remove(cleo.device);
  for (const name of ["failed", "running", "queued"]) {
    await ben.shows("#transfers li", new RegExp(`${name}.pdf.*Not sent to Cleo. Nobody is left to read it`));
  }
  await requestsEnd(path);
  assert.equal(await page.getByRole("button", { name: /Try.* again/ }).count(), 0);
  assert.deepEqual([await ben.lines(), ben.errors], [[], []]);
});

test("leaving a conversation stops its uploads, and no others", SLOW, async (t) => {
  const { path, ana, ben, page, bensKey, beginUploads } = await start(t);
  await beginUploads("public.pdf");
  await ana.startConversation([bensKey], "Plans");
  await page.getByRole("button", { name: "Plans" }).click();
  await beginUploads("running.pdf", "queued.pdf");

  await page.locator("#leave-conversation").click();
  for (const name of ["running", "queued"]) {
    await ben.shows("#transfers li", new RegExp(`${name}.pdf.*Not sent to Plans. You have left`));
  }
  await until("one request is left", () => path.open === 1);
  path.allow(Infinity);
  await until("Ana has the other", async () => (await filesIn(ana)).includes("public.pdf"));
  assert.deepEqual([path.uploaded.size, ben.errors], [2, []]);
});

test("a tab that is taken over stops its uploads, and goes without asking", SLOW, async (t) => {
  const { path, site, context, ana, ben, beginUploads } = await start(t);
  ben.agrees = false;
  await ben.page.locator("#text").click();
  await beginUploads("running.pdf", "queued.pdf");

  const second = await App.open(context, site);
  await second.page.getByRole("button", { name: "Use it here" }).click();
  await ben.shows("#saved", "Continue as Ben");
  await requestsEnd(path);
  await second.say("last");
  await until("Ana has the last", () => texts(ana).includes("last"));
  assert.deepEqual([await filesIn(ana), ben.asked, ben.errors], [[], [], []]);
});

test("a file that is being sent outlasts a graceful restart of the relay", SLOW, async (t) => {
  const { world, proxy, ana, ben, page, choose } = await start(t);

  // The relay's farewell comes while the page is waiting for an answer about its file.
  const asked = new Promise<void>((resolve) => {
    proxy.toRelay = (frame) => {
      if (frame.tag !== Tag.BLOB) return [frame];
      resolve();
      return [];
    };
  });
  await choose("a.pdf");
  await asked;
  await world.relay.kill("SIGTERM");
  proxy.toRelay = (frame) => [frame];
  await world.relay.run();

  await page.locator("#uploading").waitFor({ state: "hidden" });
  assert.equal(await page.locator("#transfer-rows").textContent(), "");
  await until("Ana has it", async () => (await filesIn(ana)).length > 0);
  assert.deepEqual([await filesIn(ana), ben.errors], [["a.pdf"], []]);
});
