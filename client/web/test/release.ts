// The library of release 0.3.0, taken from the repository's history, for tests of what it has saved and sends.

import { execFileSync } from "node:child_process";
import { mkdir, symlink } from "node:fs/promises";
import { join } from "node:path";
import { fileURLToPath } from "node:url";
import type * as Library from "../src/index.js";
import type { World } from "./support.js";

const RELEASE = "88130aa7";
const FOLDER = fileURLToPath(new URL("..", import.meta.url));

export class Release {
  private constructor(
    private readonly world: World,
    private readonly library: typeof Library,
  ) {}

  static async load(world: World): Promise<Release> {
    const folder = join(world.relay.folder, "release");
    await mkdir(folder);
    const archive = execFileSync("git", ["archive", RELEASE, "src", "package.json"], { cwd: FOLDER });
    execFileSync("tar", ["-x"], { cwd: folder, input: archive });
    await symlink(join(FOLDER, "node_modules"), join(folder, "node_modules"));
    return new Release(world, (await import(join(folder, "src/index.ts"))) as typeof Library);
  }

  async join(name: string, { link, code }: { link: string; code: string }): Promise<Library.Room> {
    const { world } = this;
    const room = await this.library.Room.join({ link, code, name, relay: world.relay.url, store: world.store(name) });
    world.atEnd(() => room.close());
    await room.ready();
    return room;
  }

  async reopen(name: string, relay = this.world.relay.url): Promise<Library.Room> {
    const room = await this.library.Room.open({ store: this.world.store(name), relay });
    this.world.atEnd(() => room.close());
    return room;
  }
}
