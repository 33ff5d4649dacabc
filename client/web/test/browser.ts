// Drives the app in Chromium, the way a person would.

import { existsSync } from "node:fs";
import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import type { TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { chromium, type Browser, type BrowserContext, type LaunchOptions, type Page } from "playwright-core";
import type { Room } from "../src/index.js";
import { buildSite, serveSite, writeSite, type Site } from "../tools/site.js";
import { World } from "./support.js";

const QUIET = [
  "--disable-gpu",
  "--no-first-run",
  "--disable-background-networking",
  "--disable-component-update",
  "--disable-sync",
];

/** The browser can resolve no name but localhost. QUIC stays on, because WebTransport needs it. */
const LOCAL_ONLY = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE localhost, EXCLUDE 127.0.0.1";

/** The program that the environment variable names, or else the one on the path. */
export function findProgram(variable: string, name: string): string {
  const candidates = (process.env.PATH ?? "").split(delimiter).map((folder) => join(folder, name));
  const found = process.env[variable] ?? candidates.find((path) => existsSync(path));
  if (!found) throw new Error(`Install ${name}, or set ${variable} to its path.`);
  return found;
}

/** How to start Chromium. A flag replaces an earlier one of the same name. */
export function chromiumOptions(flags: string[] = []): LaunchOptions {
  return { executablePath: findProgram("CHROMIUM", "chromium"), args: [...QUIET, LOCAL_ONLY, ...flags] };
}

export function launch(flags: string[] = []): Promise<Browser> {
  return chromium.launch(chromiumOptions(flags));
}

/** Starts a Chromium that ends with the world. */
export async function launchFor(world: World, flags: string[] = []): Promise<Browser> {
  const browser = await launch(flags);
  world.atEnd(() => browser.close());
  return browser;
}

/** Serves the app for a world's relay, and returns its address. */
export async function serve(world: World, settings: object = {}): Promise<string> {
  const { url, server } = await serveSite(await buildSite(), settings, 0);
  world.atEnd(() => server.close().closeAllConnections());
  return url;
}

/** A relay that serves the app from `folder`. `link` is its first invite, at the address that a browser accepts. */
export async function startServing(t: TestContext, site: Site) {
  const folder = await mkdtemp(join(tmpdir(), "drover-app-"));
  t.after(() => rm(folder, { recursive: true }));
  await writeSite(site, folder);

  const world = await World.start(t, { DROVER_APP: folder });
  const { link, code } = world.relay.firstInvite;
  return { world, folder, link: link.replace(world.relay.url, world.relay.publicUrl), code };
}

export const TONE_HZ = 880;

/** A second of a sine wave, as a WAV file. */
function tone(): Buffer {
  const rate = 48_000;
  const samples = Int16Array.from({ length: rate }, (_, at) => 12_000 * Math.sin((2 * Math.PI * TONE_HZ * at) / rate));
  const header = Buffer.from("RIFF____WAVEfmt ____________________data____");
  header.writeUInt32LE(36 + samples.byteLength, 4);
  // The format's length, PCM with one channel, the samples and bytes a second, and 2 bytes of 16 bits a sample.
  [16, 0x1_0001, rate, 2 * rate, 0x10_0002].forEach((field, at) => header.writeUInt32LE(field, 16 + 4 * at));
  header.writeUInt32LE(samples.byteLength, 40);
  return Buffer.concat([header, new Uint8Array(samples.buffer)]);
}

/** The flags that play that tone into Chromium's microphone, from a file in this folder. */
export async function microphoneWithTone(folder: string): Promise<string[]> {
  const wav = join(folder, "tone.wav");
  await writeFile(wav, tone());
  return [
    "--use-fake-ui-for-media-stream",
    "--use-fake-device-for-media-stream",
    `--use-file-for-fake-audio-capture=${wav}`,
  ];
}

/** Runs in the page, and notes the node that the app connects to the speakers. */
export const TAP_SPEAKERS = `{
  const connect = AudioNode.prototype.connect;
  AudioNode.prototype.connect = function (target) {
    if (target instanceof AudioDestinationNode) connect.call(this, (window.tap = new AnalyserNode(this.context)));
    return connect.call(this, target);
  };
}`;

/** Runs in the page, and gives the frequency that its speakers play loudest, or 0 if they are silent. */
export const HEARD = `{
  const decibels = new Float32Array(tap.frequencyBinCount);
  tap.getFloatFrequencyData(decibels);
  const peak = Math.max(...decibels);
  peak < -50 ? 0 : (decibels.indexOf(peak) * tap.context.sampleRate) / tap.fftSize;
}`;

/** Runs in the page, and holds up the saves of its store until `release` is called. */
export const HOLD_STORE = `(async () => {
  const [{ name }] = await indexedDB.databases();
  const opening = indexedDB.open(name);
  await new Promise((resolve) => (opening.onsuccess = resolve));
  const stores = [...opening.result.objectStoreNames];
  const store = opening.result.transaction(stores, "readwrite").objectStore(stores[0]);
  let isHeld = true;
  window.release = () => (isHeld = false);
  const keepBusy = () => isHeld ? (store.count().onsuccess = keepBusy) : opening.result.close();
  keepBusy();
})()`;

export class App {
  /** Uncaught errors and violations of the content security policy. */
  readonly errors: string[] = [];
  readonly asked: string[] = [];
  agrees = true;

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

  /** Joins with a new invite of `host`. The page's questions are answered as `agrees` says, and kept in `asked`. */
  static async join(context: BrowserContext, site: string, host: Room, name: string): Promise<App> {
    const { link, code } = await host.invite();
    const app = await App.open(context, `${site}#${link}`);
    app.page.on("dialog", (dialog) => {
      app.asked.push(dialog.message());
      void (app.agrees ? dialog.accept() : dialog.dismiss());
    });
    return app.enter(name, code);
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

  async invite({ host = false } = {}): Promise<{ link: string; code: string }> {
    await this.page.locator("#invite").click();
    if (host) {
      await this.page.getByRole("button", { name: "Make an invite for a host" }).click();
      await this.shows("#invitation-title", "Invite a host");
    }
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

  /** Types on the keyboard once the box for writing has the focus, which a new page gives it after a moment. */
  async type(keys: string): Promise<void> {
    await this.page.locator("#text:focus").waitFor();
    await this.page.keyboard.type(keys);
  }

  async shows(selector: string, text: string | RegExp): Promise<void> {
    await this.page.locator(selector, { hasText: text }).first().waitFor();
  }

  /** Unfolds the device's settings. */
  async openSettings(): Promise<void> {
    await this.page.locator("#device summary").click();
  }

  /** The notifications that are shown, each as `title: body`. */
  notifications(): Promise<string> {
    return this.page.evaluate(`navigator.serviceWorker.ready
      .then((worker) => navigator.locks.request("drover-notifications", () => worker.getNotifications()))
      .then((shown) => shown.map(({ title, body }) => title + ": " + body).sort().join())`);
  }

  /** Sends a picture, and waits until the other page shows it. */
  async showPictureTo(other: App): Promise<void> {
    const pictures = other.page.locator(".message img");
    const before = await pictures.count();
    await this.page.locator("#picture").setInputFiles(fileURLToPath(new URL("../app/icon-192.png", import.meta.url)));
    await pictures.nth(before).evaluate((picture: HTMLImageElement) => picture.decode());
  }

  /** Starts or joins the call, and listens to the page's speakers. */
  async call(): Promise<void> {
    await this.page.evaluate(TAP_SPEAKERS);
    await this.page.getByRole("button", { name: /(Start|Join) call/ }).click();
    await this.shows("#toggle-call", "Hang up");
  }

  heard(): Promise<number> {
    return this.page.evaluate<number>(HEARD);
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
