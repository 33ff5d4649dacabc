// The library of an earlier release, taken from the repository's history, for tests of what it has saved and sends.

import { execFileSync, spawnSync } from "node:child_process";
import { mkdir, symlink } from "node:fs/promises";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import type * as Library from "../src/index.js";
import type * as NodeLibrary from "../src/node.js";
import { SLOW, type World } from "./support.js";

const RELEASES = {
  "0.3.0": "88130aa7",
  "0.4.0": "114a0efe",
  "0.5.0": "df087b25",
  "0.6.0": "842224eb",
  "0.13.0": "edc0aae9",
} as const;
export type Version = keyof typeof RELEASES;

const FOLDER = fileURLToPath(new URL("..", import.meta.url));

const hasHistory = spawnSync("git", ["cat-file", "-e", RELEASES["0.3.0"]], { cwd: FOLDER }).status === 0;

/** The options of a test that loads a release. It is skipped in a shallow clone or a tarball. */
export const OLD = { ...SLOW, skip: !hasHistory && "needs the git history" };

/** Puts the release into a new folder, and returns the path of its sources. */
async function unpackRelease(folder: string, version: Version = "0.3.0"): Promise<string> {
  await mkdir(folder);
  const archive = execFileSync("git", ["archive", RELEASES[version], "src", "package.json"], { cwd: FOLDER });
  execFileSync("tar", ["-x"], { cwd: folder, input: archive });
  await symlink(join(FOLDER, "node_modules"), join(folder, "node_modules"));
  return join(folder, "src");
}

async function importLibrary(sources: string): Promise<typeof Library & typeof NodeLibrary> {
  const main = (await import(join(sources, "index.ts"))) as typeof Library;
  return { ...main, ...((await import(join(sources, "node.ts"))) as typeof NodeLibrary) };
}

export class Release {
  private constructor(
    private readonly world: World,
    readonly library: typeof Library & typeof NodeLibrary,
  ) {}

  static async load(world: World, version?: Version): Promise<Release> {
    const sources = await unpackRelease(join(world.relay.folder, `release ${version ?? ""}`.trim()), version);
    return new Release(world, await importLibrary(sources));
  }

  async join(name: string, { link, code }: { link: string; code: string }): Promise<Library.Room> {
    const { world } = this;
    const room = await this.library.Room.join({ link, code, name, relay: world.relay.url, store: this.store(name) });
    world.atEnd(() => room.close());
    await room.ready();
    return room;
  }

  async reopen(name: string, relay = this.world.relay.url): Promise<Library.Room> {
    const room = await this.library.Room.open({ store: this.store(name), relay });
    this.world.atEnd(() => room.close());
    return room;
  }

  private store(name: string): Library.Store {
    return this.library.fileStore(join(this.world.relay.folder, "devices", name));
  }
}
