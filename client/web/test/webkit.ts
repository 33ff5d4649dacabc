// Drives WebKitGTK over classic WebDriver, on a display of its own. Playwright needs a WebKit of its own making.

import { spawn, type ChildProcess } from "node:child_process";
import { once } from "node:events";
import { existsSync } from "node:fs";
import { mkdir, readdir, readFile } from "node:fs/promises";
import { createServer, type AddressInfo } from "node:net";
import { join } from "node:path";
import { findProgram } from "./browser.js";
import { until, type World } from "./support.js";

const driverProgram = () => findProgram("WEBKIT_DRIVER", "WebKitWebDriver");
const displayProgram = () => findProgram("XVFB", "Xvfb");

/**
 * Runs in the page, and steers around a fault of WebKitGTK that would fail tests at random. It cannot import an Ed25519
 * or X25519 private key that begins with a zero byte, and fails to generate about one key in a hundred.
 */
export const AVOID_UNUSABLE_KEYS = `{
  const { subtle } = crypto;
  const generateKey = subtle.generateKey.bind(subtle);
  const generate = (given, tries) => generateKey(...given).catch((error) => tries > 1 ? generate(given, tries - 1) : Promise.reject(error));
  SubtleCrypto.prototype.generateKey = (...given) => generate(given, 5);

  // X25519 ignores the lowest bits of a key's first byte, so setting one gives the same key.
  const importKey = subtle.importKey.bind(subtle);
  SubtleCrypto.prototype.importKey = (format, data, algorithm, ...rest) => {
    if (format === "pkcs8" && algorithm.name === "X25519") {
      data = new Uint8Array(data).slice();
      data[data.length - 32] ||= 1;
    }
    return importKey(format, data, algorithm, ...rest);
  };

  // The seeds of Ed25519 keys come from here.
  const getRandomValues = crypto.getRandomValues.bind(crypto);
  Crypto.prototype.getRandomValues = (bytes) => {
    getRandomValues(bytes)[0] ||= 1;
    return bytes;
  };
}`;

/** The reason for skipping a test in WebKit, or `false` if it can run. */
export function whyNoWebKit(): string | false {
  try {
    driverProgram();
    displayProgram();
    return false;
  } catch {
    return "needs webkit2gtk-driver and xvfb";
  }
}

/** Starts a program with a display and a home of its own. It ends with the world, and so do the processes that it starts. */
async function startOnDisplay(world: World, program: string, flags: string[]): Promise<ChildProcess> {
  const display = spawn(displayProgram(), ["-displayfd", "1", "-nolisten", "tcp"], {
    stdio: ["ignore", "pipe", "ignore"],
  });
  world.atEnd(() => display.kill());
  const [number] = (await once(display.stdout, "data")) as [Buffer];

  const home = join(world.relay.folder, "webkit");
  await mkdir(home);
  const env = {
    PATH: process.env.PATH,
    HOME: home,
    DISPLAY: `:${number.toString().trim()}`,
    NO_AT_BRIDGE: "1",
    WEBKIT_DISABLE_COMPOSITING_MODE: "1",
  };
  const child = spawn(program, flags, { env, detached: true, stdio: ["ignore", "ignore", "pipe"] });
  child.stderr.resume();

  // Its other processes hold the pipe too, so this waits until none of them writes to the home any more.
  const closed = once(child, "close");
  world.atEnd(() => {
    if (child.pid) process.kill(-child.pid, "SIGKILL");
    return closed;
  });
  return child;
}

/** The driver cannot choose a port itself. */
async function freePort(): Promise<number> {
  const server = createServer().listen(0, "127.0.0.1");
  await once(server, "listening");
  const { port } = server.address() as AddressInfo;
  await once(server.close(), "close");
  return port;
}

export class WebKit {
  private constructor(private address: string) {}

  static async start(world: World): Promise<WebKit> {
    const port = await freePort();
    await startOnDisplay(world, driverProgram(), [`--port=${port}`]);
    const webkit = new WebKit(`http://127.0.0.1:${port}`);
    await until("the driver listens", () => fetch(`${webkit.address}/status`).catch(() => undefined));

    const { sessionId } = (await webkit.command("session", { capabilities: {} })) as { sessionId: string };
    webkit.address += `/session/${sessionId}`;
    return webkit;
  }

  async open(url: string): Promise<void> {
    await this.command("url", { url });
  }

  async reload(): Promise<void> {
    await this.command("refresh", {});
  }

  /** Presses keys in an element. A line break is Enter. For a chooser of files, the text is a file's path. */
  async type(selector: string, text: string): Promise<void> {
    const found = (await this.command("element", { using: "css selector", value: selector })) as object;
    await this.command(`element/${String(Object.values(found)[0])}/value`, { text: text.replaceAll("\n", "\uE007") });
  }

  /** Returns the value of an expression, in which `$` finds an element. */
  run(expression: string): Promise<unknown> {
    const script = `const $ = (selector) => document.querySelector(selector); return ${expression}`;
    return this.command("execute/sync", { script, args: [] });
  }

  /** Waits until an expression is true. */
  until(expression: string): Promise<void> {
    return until(`WebKit has ${expression}`, () => this.run(`Boolean(${expression})`));
  }

  private async command(path: string, body: object): Promise<unknown> {
    const response = await fetch(`${this.address}/${path}`, { method: "POST", body: JSON.stringify(body) });
    const { value } = (await response.json()) as { value: unknown };
    if (!response.ok) throw new Error(`${path}: ${JSON.stringify(value)}`);
    return value;
  }
}

/**
 * Opens a page in the driver's browser, but without the driver, under which storage is only in memory. Returns the
 * function that kills the browser's process for the network and the storage, as iOS may in the background.
 */
export async function openUndriven(world: World, url: string): Promise<() => Promise<void>> {
  const paths = (await readdir("/usr/lib")).map((folder) => `/usr/lib/${folder}/webkit2gtk-4.1/MiniBrowser`);
  const program = process.env.MINIBROWSER ?? paths.find((path) => existsSync(path));
  if (!program) throw new Error("Set MINIBROWSER to the path of WebKitGTK's MiniBrowser.");
  const { pid = 0 } = await startOnDisplay(world, program, [url]);

  return async () => {
    const children = await readFile(`/proc/${pid}/task/${pid}/children`, "utf8");
    for (const child of children.trim().split(" ")) {
      const command = await readFile(`/proc/${child}/cmdline`, "utf8").catch(() => "");
      if (command.includes("WebKitNetworkProcess")) return void process.kill(Number(child), "SIGKILL");
    }
    throw new Error("WebKit has no network process");
  };
}
