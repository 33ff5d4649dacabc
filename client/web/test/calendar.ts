// A world in which days pass: the clocks of the relay and of this process move together, and the collector runs on
// request. The relay's clock is moved by libfaketime.

import assert from "node:assert/strict";
import { existsSync, readdirSync } from "node:fs";
import { mkdtemp, readdir, rename, rm, utimes, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { basename, join } from "node:path";
import type { TestContext } from "node:test";
import { fromUtf8, unhex } from "../src/bytes.js";
import { Identity, random } from "../src/crypto.js";
import { DAY_MS } from "../src/format/order.js";
import type { Attachment, Conversation, Room } from "../src/index.js";
import { asArray, asBytes, type Value } from "../src/relay/cbor.js";
import { Connection } from "../src/relay/connection.js";
import { signed } from "../src/relay/records.js";
import { clockOf, deviceOf, SLOW, until, World } from "./support.js";

const TOKEN = "the-operator-token-of-a-test-0123456789";
const DROP = 19;

const libraries = existsSync("/usr/lib") ? readdirSync("/usr/lib") : [];
const faketime = libraries.map((folder) => `/usr/lib/${folder}/faketime/libfaketimeMT.so.1`).find(existsSync);

/** The options of a test in which days pass. */
export const DAYS_PASS = { ...SLOW, skip: !faketime && "needs libfaketime" };

export class Calendar {
  private aheadMs = 0;

  private constructor(
    readonly world: World,
    private readonly offsetFile: string,
    private readonly clock: { advance: (ms: number) => void },
  ) {}

  static async start(t: TestContext, settings: Record<string, string> = {}): Promise<Calendar> {
    const folder = await mkdtemp(join(tmpdir(), "drover-clock-"));
    const offsetFile = join(folder, "offset");
    await writeFile(offsetFile, "+0");
    const world = await World.start(t, {
      WEALD_RELAY_OPERATOR_TOKEN: TOKEN,
      LD_PRELOAD: faketime ?? "",
      FAKETIME_TIMESTAMP_FILE: offsetFile,
      FAKETIME_NO_CACHE: "1",
      FAKETIME_DONT_FAKE_MONOTONIC: "1",
      NO_FAKE_STAT: "1",
      ...settings,
    });
    t.after(() => Promise.all([rm(folder, { recursive: true }), removeSharedMemory(world.relay.pid)]));
    return new Calendar(world, offsetFile, clockOf(t));
  }

  /** Lets the days pass, and runs the collector. No device may be connecting meanwhile. */
  async pass(days: number): Promise<void> {
    const ms = Math.round((days * DAY_MS) / 1000) * 1000;
    this.aheadMs += ms;
    await writeFile(`${this.offsetFile}.new`, `+${this.aheadMs / 1000}`);
    await rename(`${this.offsetFile}.new`, this.offsetFile);
    this.clock.advance(ms);

    // After a restore, the marker would spare the files that are newer than the backup for some more passes.
    await this.operate("DELETE", "/gc/restore-marker");
    await this.operate("POST", "/gc/sweep");
  }

  /** Like `World.backUp`. The files that the restore writes get the moved time, which the kernel does not know. */
  async backUp(): Promise<() => Promise<void>> {
    const restore = await this.world.backUp();
    const archived = await this.storedFiles();
    return async () => {
      const { pid } = this.world.relay;
      await restore();
      await removeSharedMemory(pid);
      for (const path of archived.values()) await touch(path);
    };
  }

  /** Sends a small file. Its copy at the relay gets the moved time too. */
  async send(conversation: Conversation, bytes = 100): Promise<Attachment> {
    const { file } = await conversation.sendFile(new File([new Uint8Array(random(bytes))], "a file"));
    assert.ok(file);
    await touch((await this.storedFiles()).get(file.hash) ?? "");
    return file;
  }

  /** The paths of the files that the relay has, by their hashes. */
  async storedFiles(): Promise<Map<string, string>> {
    const folder = join(this.world.relay.folder, "data", "blobs");
    const paths = await readdir(folder, { recursive: true });
    const files = paths.filter((path) => /^[0-9a-f]{64}$/.test(basename(path)));
    return new Map(files.map((path) => [basename(path), join(folder, path)]));
  }

  /** For each of these files, whether the relay has it. */
  async has(...files: Attachment[]): Promise<boolean[]> {
    const stored = await this.storedFiles();
    return files.map(({ hash }) => stored.has(hash));
  }

  /** The causes of the requests that the relay has refused since its start. */
  async refusals(): Promise<string[]> {
    const { recent } = (await this.operate("GET", "/failures")) as { recent: { cause: string; frame: unknown }[] };
    return [...new Set(recent.filter(({ frame }) => frame !== null).map(({ cause }) => cause))];
  }

  /** Asks for a DROP in a group as any member could, by a policy and by each destruction. Returns why each is refused. */
  tryToDrop(member: Room, group: string, destroyed: Attachment[] = []): Promise<string[]> {
    const { self, state } = deviceOf(member);
    const version = Uint8Array.of(0, 0, 0, 0, 0, 0, 0, 1);
    const permits: Value[][] = [[version, null], ...destroyed.map(({ hash }) => [null, unhex(hash)])];

    return Connection.during(this.world.relay.url, {}, async (connection) => {
      await connection.authenticate(self.identity, state.group);
      const shared = await Identity.fromSeed(state.retentionSeed);
      const reasons = [];
      for (const permit of permits) {
        const drop = await signed(shared, [unhex(group), random(32), [random(32)], 0, ...permit]);
        const [, answer] = await connection.ask(DROP, [1, drop]);
        reasons.push(fromUtf8(asBytes(asArray(answer)[0])));
      }
      return reasons;
    });
  }

  async operate(method: string, path: string): Promise<unknown> {
    const headers = { authorization: `Bearer ${TOKEN}` };
    const response = await fetch(this.world.relay.privateUrl + path, { method, headers });
    const text = await response.text();
    assert.ok(response.ok, `${method} ${path}: ${text}`);
    return /^[[{]/.test(text) ? JSON.parse(text) : text;
  }
}

/** Waits until these devices are online and know the same orders, and the hosts among them have done all that they can. */
export async function atRest(...rooms: Room[]): Promise<void> {
  const viewOf = (room: Room) => {
    const { orders } = deviceOf(room);
    const views = orders.all.map((order) => [order.subject, orders.hostsOf(order).sort(), order.stored]);
    return views.map((view) => JSON.stringify(view)).sort();
  };
  const isAtRest = (room: Room) => {
    const { orders, roster } = deviceOf(room);
    return room.status === "online" && (!roster.isHost || !orders.all.some(({ subject }) => orders.isOpen(subject)));
  };
  await until("all orders are carried out", () => {
    return rooms.every(isAtRest) && new Set(rooms.map((room) => viewOf(room).join())).size === 1;
  }).catch((cause: unknown) => {
    const states = rooms.map((room) => [room.status, room.problem?.message, deviceOf(room).orders.open]);
    throw new Error(`The devices and their open orders: ${JSON.stringify(states)}`, { cause });
  });
}

function touch(path: string): Promise<void> {
  return utimes(path, Date.now() / 1000, Date.now() / 1000);
}

/** libfaketime removes a process's shared memory only at an orderly exit. */
async function removeSharedMemory(pid: number | undefined): Promise<void> {
  for (const name of ["faketime_shm", "sem.faketime_sem"]) await rm(`/dev/shm/${name}_${pid ?? ""}`, { force: true });
}
