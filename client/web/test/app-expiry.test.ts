// The app's period for files, their deletion and the room that is left, in Chromium.

import assert from "node:assert/strict";
import { readFile } from "node:fs/promises";
import { test } from "node:test";
import { DAY_MS } from "../src/format/order.js";
import { App, launchFor, serve } from "./browser.js";
import { SLOW, until, World } from "./support.js";

test(
  "a host sets the period and deletes a file, and a member sees the room left and what has expired",
  SLOW,
  async (t) => {
    const world = await World.start(t, { WEALD_RELAY_MAX_STORAGE_GB: "1" });
    const site = await serve(world);
    const browser = await launchFor(world);
    const ana = await world.found("Ana");
    const ben = await App.join(await browser.newContext(), site, ana, "Ben");
    const { page } = ben;
    await ana.sendFile(new File([new Uint8Array(3 << 20)], "plan.pdf"));

    await page.locator("#files summary").click();
    await ben.shows("#room-left", /^9\d\d(\.\d)? MiB of 953.7 MiB left$/);
    await ben.shows("#period", "Are kept for ever");
    await ben.shows(".message", "plan.pdf");
    const deleteButton = page.getByRole("button", { name: "Delete" });
    assert.deepEqual([await page.locator("#set-period").isVisible(), await deleteButton.count()], [false, 0]);

    await ana.makeHost(ana.members.find(({ name }) => name === "Ben")?.device ?? "");
    await page.getByLabel("Keep new files for").selectOption("30");
    await page.locator("#set-period").click();
    await ben.shows("#period", /^Expire after 30 days$/);
    await until("Ana has the period", () => ana.fileExpiry.days === 30);
    const icon = await readFile(new URL("../app/icon-192.png", import.meta.url));
    await ana.sendFile(new File([icon], "icon.png", { type: "image/png" }));
    await ben.shows(".message:has(img) .expiry", "Expires on");

    // The deletion waits for the other host.
    await ana.close();
    await deleteButton.first().click();
    await ben.shows(".expiry", "a second host");
    assert.match(ben.asked.at(-1) ?? "", /Delete plan.pdf.*seven days/);
    assert.equal(await deleteButton.count(), 1);
    await world.reopen("Ana");
    await ben.shows(".message:has-text('plan.pdf') .expiry", "Expires on");

    // An expired picture is not fetched unasked, and its row says why.
    await page.clock.setSystemTime(Date.now() + 31 * DAY_MS);
    await page.reload();
    await ben.shows(".message:has-text('icon.png') .expiry", "Expired on");
    await ben.shows("#status", "online");
    assert.equal(await page.locator(".message :is(img, .transfer, .awaited)").count(), 0);
    assert.deepEqual(ben.errors, []);
  },
);
