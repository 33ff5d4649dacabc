// Drives the app in Chromium, the way a person would.

import { existsSync } from "node:fs";
import { delimiter, join } from "node:path";
import { chromium, type Browser, type BrowserContext, type Page } from "playwright-core";
import { buildSite, serveSite } from "../tools/site.js";
import type { World } from "./support.js";

const QUIET = [
  "--disable-gpu",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];

/** Starts the browser in the variable CHROMIUM, or else the `chromium` on the path. */
export async function launch(flags: string[] = []): Promise<Browser> {
  const candidates = (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, "chromium"));
  const executablePath = process.env.CHROMIUM ?? candidates.find((path) => existsSync(path));
  if (!executablePath) throw new Error("Install chromium, or set CHROMIUM to its path.");

  // The browser can resolve no name but localhost. QUIC stays on, because WebTransport needs it.
  const localOnly = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1";
  return chromium.launch({ executablePath, args: [...QUIET, localOnly, ...flags] });
}

/** Serves the app for a world's relay, and returns its address. */
export async function serve(world: World, settings: object = {}): Promise<string> {
  const { url, server } = await serveSite(await buildSite(), settings, 0);
  world.atEnd(() => server.close().closeAllConnections());
  return url;
}

export class App {
  /** Uncaught errors and violations of the content security policy. */
  readonly errors: string[] = [];

  private constructor(readonly page: Page) {
    page.setDefaultTimeout(60_000);
    page.on("pageerror", (error) => this.errors.push(error.message));
    page.on(
      "console",
      (message) => message.text().includes("Content Security Policy") && this.errors.push(message.text()),
    );
  }

  static async open(context: BrowserContext, address: string): Promise<App> {
    const app = new App(await context.newPage());
    await app.page.goto(address);
    return app;
  }

  async submit(name: string, code?: string): Promise<void> {
    await this.page.getByLabel("Your name").fill(name);
    if (code) await this.page.locator("#code").fill(code);
    await this.page.keyboard.press("Enter");
  }

  async enter(name: string, code?: string): Promise<this> {
    await this.submit(name, code);
    await this.shows("#status", "online");
    return this;
  }

  async invite(): Promise<{ link: string; code: string }> {
    await this.page.locator("#invite").click();
    await this.page.locator("#invitation").waitFor();
    const link = await this.page.locator("#invite-link").inputValue();
    const code = await this.page.locator("#invite-code").inputValue();
    await this.page.keyboard.press("Escape");
    return { link, code };
  }

  async say(text: string): Promise<void> {
    await this.page.locator("#text").fill(text);
    await this.page.keyboard.press("Enter");
  }

  async shows(selector: string, text: string | RegExp): Promise<void> {
    await this.page.locator(selector, { hasText: text }).first().waitFor();
  }

  /** The messages on the page, each as `name: text`. */
  lines(): Promise<string[]> {
    return this.page.$$eval(".message", (rows) =>
      rows.map(
        (row) => `${row.querySelector(".name")?.textContent ?? ""}: ${row.querySelector(".text")?.textContent ?? ""}`,
      ),
    );
  }
}
