// The app in WebKitGTK, which is as close to Safari as Linux gets.

import assert from "node:assert/strict";
import { writeFile } from "node:fs/promises";
import { join } from "node:path";
import { test } from "node:test";
import { buildSite, serveSite, type Site } from "../tools/site.js";
import { startServing } from "./browser.js";
import { SLOW, texts, until, warnings, World } from "./support.js";
import { AVOID_UNUSABLE_KEYS, openUndriven, WebKit, whyNoWebKit } from "./webkit.js";

const OPTIONS = { ...SLOW, skip: whyNoWebKit() };

/** Builds the app with a script that runs before it. */
async function siteWith(script: string): Promise<Site> {
  const site = await buildSite();
  return site.set("main.js", Buffer.concat([Buffer.from(`{${script}}`), site.get("main.js") as Uint8Array]));
}

test("WebKit warns on the form, joins, chats, exchanges files, and keeps it all over a reload", OPTIONS, async (t) => {
  const world = await World.start(t);
  const ana = await world.found("Ana");
  const { link, code } = await ana.invite();
  const site = await siteWith(AVOID_UNUSABLE_KEYS);
  const { url, server } = await serveSite(site, {}, 0);
  world.atEnd(() => server.close().closeAllConnections());
  const ben = await WebKit.start(world);
  await ben.open(`${url}#${link}`);
  await ben.until("!$('#entrance').hidden");
  assert.match(String(await ben.run("$('#entrance').innerText")), /seven days.*Home Screen.*storage/s);

  await ben.type("#name", "Ben");
  await ben.type("#code", `${code}\n`);
  await ben.until("$('#status').textContent === 'online'");
  await ben.type("#text", "from WebKit\n");
  await until("Ana has the message", () => texts(ana).includes("from WebKit"));

  const path = join(world.relay.folder, "notes.txt");
  await writeFile(path, "some notes");
  await ben.type("#picture", path);
  const sent = () => ana.history.flatMap((entry) => (entry.type === "message" && entry.file) || [])[0];
  await until("Ana has the file", sent);
  assert.equal(Buffer.from(await ana.download(sent() ?? assert.fail())).toString(), "some notes");

  const icon = site.get("icon-192.png") as Uint8Array<ArrayBuffer>;
  await ana.sendFile(new File([icon], "icon.png", { type: "image/png" }));
  await ben.until("$('.message img')?.naturalWidth === 192");

  // The next transaction finds its connection closed.
  await ben.run(`void (({ transaction }) => (IDBDatabase.prototype.transaction = function (...given) {
    this.close();
    IDBDatabase.prototype.transaction = transaction;
    window.wasCut = true;
    return this.transaction(...given);
  }))(IDBDatabase.prototype)`);
  await ana.send("after the cut");
  await ben.until("window.wasCut && $('#log').innerText.includes('after the cut')");

  await ben.reload();
  await ben.until("$('#status').textContent === 'online' && /from WebKit.*after the cut/s.test($('#log').innerText)");
  await ben.type("#text", "after the reload\n");
  await until("Ana has the message", () => texts(ana).includes("after the reload"));
  assert.deepEqual(warnings(ana), []);
});

/** Runs in the page. It fills in the form, and answers each "ping" with a "pong" that names this loading of the page. */
const MEMBER = `
  const $ = (selector) => document.querySelector(selector);
  const loading = Math.random();
  let answered = 0;
  setInterval(() => {
    if (!$("#entrance").hidden && !$("#name").value) {
      $("#name").value = "Ben";
      $("#enter").click();
    }
    if ($("#log").textContent.split("ping").length - 1 > answered) {
      $("#text").value = "pong " + ++answered + " " + loading;
      $("#send").click();
    }
  }, 50);`;

test("the room goes on, without a reload, when WebKit's storage process is killed", OPTIONS, async (t) => {
  const site = await siteWith(AVOID_UNUSABLE_KEYS + MEMBER);

  // The relay serves the page, so that the way back to the storage is tried under the relay's policy against frames.
  const { world } = await startServing(t, site);
  const ana = await world.found("Ana");
  const { link, code } = await ana.invite();
  const { url, publicUrl } = world.relay;
  const killStorage = await openUndriven(world, `${publicUrl}/app/#${link.replace(url, publicUrl)}&code=${code}`);
  await until("Ben is in", () => ana.members.length === 2);
  for (const round of [1, 2, 3]) {
    await ana.send("ping");
    if (round > 1) await killStorage();
    await until(`Ben has answered ${round} times`, () => texts(ana, "Ben").length === round);
  }

  const loading = texts(ana, "Ben")[0]?.split(" ")[2] ?? "";
  assert.deepEqual(
    texts(ana, "Ben"),
    [1, 2, 3].map((round) => `pong ${round} ${loading}`),
  );
  assert.deepEqual(warnings(ana), []);
});
