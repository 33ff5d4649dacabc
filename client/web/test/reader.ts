// Follows a page of docs/clients as its reader would. Every command comes from the page, and runs in a shell that has
// none of Drover's settings. Only the ports differ, because a test may use no fixed one.

import assert from "node:assert/strict";
import { spawn } from "node:child_process";
import { once } from "node:events";
import { mkdir, mkdtemp, readFile, rm, symlink, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { delimiter, join } from "node:path";
import type { TestContext } from "node:test";
import { program, reserveAddress } from "../tools/relay.js";
import { until } from "./support.js";

const relayProgram = program("RELAY_PROGRAM", [], "drover");

export interface Invite {
  link: string;
  code: string;
}

/** The invite that a relay or `drover workspace new` has printed. */
export function inviteIn(output: string): Invite {
  const [, link = "", code = ""] = /invite link +(\S+).*invite code +(\S+)/s.exec(output) ?? assert.fail(output);
  return { link, code };
}

/** A command that has been started, with all processes that it starts. */
export class Terminal {
  output = "";
  private readonly child;
  private readonly closed: Promise<unknown>;
  private isClosed = false;

  constructor(command: string, cwd: string, env: NodeJS.ProcessEnv) {
    this.child = spawn("sh", ["-ec", command], { cwd, env, detached: true, stdio: ["ignore", "pipe", "pipe"] });
    this.closed = once(this.child, "close").then(() => (this.isClosed = true));
    for (const stream of [this.child.stdout, this.child.stderr]) {
      stream.on("data", (chunk: Buffer) => (this.output += chunk.toString()));
    }
  }

  async prints(text: RegExp): Promise<void> {
    await until(`${text.source} is printed`, () => this.isClosed || text.test(this.output));
    assert.match(this.output, text);
  }

  /** Waits for the command to end without an error, and returns its output. */
  async succeeds(): Promise<string> {
    await this.closed;
    assert.equal(this.child.exitCode, 0, this.output);
    return this.output;
  }

  async stop(signal: NodeJS.Signals = "SIGINT"): Promise<void> {
    if (!this.isClosed && this.child.pid) process.kill(-this.child.pid, signal);
    await this.closed;
  }
}

export class Reader {
  private readonly terminals: Terminal[] = [];

  private constructor(
    readonly page: string,
    readonly relayFolder: string,
    private readonly env: NodeJS.ProcessEnv,
  ) {}

  static async of(t: TestContext, pageName: string): Promise<Reader> {
    const folder = await mkdtemp(join(tmpdir(), "drover-reader-"));
    const relayFolder = join(folder, "relay");
    await mkdir(relayFolder);
    await symlink(relayProgram, join(folder, "drover"));

    const publicListener = await reserveAddress();
    const privateListener = await reserveAddress();
    const inherited = Object.entries(process.env).filter(([name]) => !/^(DROVER|WEALD)_/.test(name));
    const env = {
      ...Object.fromEntries(inherited),
      PATH: [folder, process.env.PATH].join(delimiter),
      WEALD_RELAY_LISTEN: publicListener.address,
      WEALD_RELAY_OBSERVABILITY_LISTEN: privateListener.address,
    };

    const page = (await readFile(new URL(`../../../docs/clients/${pageName}`, import.meta.url), "utf8"))
      .replaceAll(":8443", `:${new URL(`http://${publicListener.address}`).port}`)
      .replaceAll("path/to/drover-data", join(relayFolder, "drover-data"));
    const reader = new Reader(page, relayFolder, env);

    t.after(async () => {
      await Promise.all(reader.terminals.map((terminal) => terminal.stop("SIGKILL")));
      publicListener.release();
      privateListener.release();
      await rm(folder, { recursive: true });
    });
    return reader;
  }

  /** The page's first `sh` block or inline code that has these words, with an invite in place of LINK and CODE. */
  command(words: string, invite?: Invite): string {
    const pieces = [...this.page.matchAll(/```(\w+)\n(.*?)```|`([^`]+)`/gs)];
    const commands = pieces.map(([, language, block = "", inline = ""]) => (language === "sh" ? block : inline));
    const command = commands.find((text) => text.includes(words)) ?? assert.fail(`The page has no ${words}`);
    return invite ? command.replace("LINK", invite.link).replace(" CODE", ` ${invite.code}`) : command;
  }

  /** Saves each program whose first line names its file, and returns those names. */
  async savePrograms(folder: string): Promise<string[]> {
    const names = [];
    for (const [, source = "", name = ""] of this.page.matchAll(/```ts\n(\/\/ (\w+\.ts)\n.*?)```/gs)) {
      await writeFile(join(folder, name), source);
      names.push(name);
    }
    return names;
  }

  start(command: string, folder: string): Terminal {
    const terminal = new Terminal(command, folder, this.env);
    this.terminals.push(terminal);
    return terminal;
  }

  run(command: string, folder: string): Promise<string> {
    return this.start(command, folder).succeeds();
  }

  /** Starts the relay with the page's command that has these words. */
  async startRelay(words: string): Promise<Terminal> {
    const relay = this.start(this.command(words), this.relayFolder);
    await relay.prints(/invite code +\S+\n|genesis key already exists/);
    return relay;
  }
}
