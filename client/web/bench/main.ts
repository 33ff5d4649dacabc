// Measures what the library costs, on real relays, and prints a table. Arguments choose some of the parts.

import { spawn } from "node:child_process";
import { stat } from "node:fs/promises";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { fileURLToPath } from "node:url";
import { Room } from "../src/index.js";
import { limits } from "../src/limits.js";
import { fileStore } from "../src/node.js";
import { Relay } from "../tools/relay.js";
import { addSilentMembers, flood, hasAddedAll, textOf, untilAttested } from "./crowd.js";
import type { Figures, Task } from "./device.js";

/** Each figure is the median of this many runs, in which the two sides alternate. */
const RUNS = Number(process.env.RUNS ?? 3);

/** A connection may publish 120 handshake messages and 30 access sets a minute, so the setup reconnects before that. */
const CHANGES_PER_CONNECTION = 12;

const UNLIMITED = {
  WEALD_RELAY_SEND_FRAMES_PER_MINUTE: "10000000",
  WEALD_RELAY_SEND_BYTES_PER_MINUTE: "10000000000",
  WEALD_RELAY_GROUP_INGRESS_BYTES_PER_MINUTE: "0",
  WEALD_RELAY_WORKSPACE_INGRESS_BYTES_PER_MINUTE: "0",
  WEALD_RELAY_GROUP_BACKLOG_BYTES: "0",
};

const relays: Relay[] = [];

/** A relay with a room, whose devices are closed unless they are being measured. The founder is `Host`. */
class Setup {
  private constructor(readonly relay: Relay) {}

  static async start(): Promise<Setup> {
    const setup = new Setup(await Relay.start(UNLIMITED));
    relays.push(setup.relay);
    const host = await Room.join({ ...setup.relay.firstInvite, name: "Host", store: fileStore(setup.path("Host")) });
    await host.ready();
    await host.close();
    return setup;
  }

  path(name: string): string {
    return join(this.relay.folder, "devices", name);
  }

  /** Opens a device, lets it catch up, and closes it after `work`. */
  async as(name: string, work?: (room: Room) => Promise<unknown>): Promise<void> {
    const room = await Room.open({ store: fileStore(this.path(name)), keepHistory: false });
    await room.ready();
    await work?.(room);
    await room.close();
  }

  async add(name: string): Promise<void> {
    await this.as("Host", async (host) => {
      const options = { ...(await host.invite()), name, relay: this.relay.url };
      const guest = await Room.join({ ...options, store: fileStore(this.path(name)) });
      await guest.ready();
      await guest.refreshKeys();
      await guest.close();
    });
  }

  async addSilent(count: number): Promise<void> {
    for (let left = count; left > 0; left -= CHANGES_PER_CONNECTION) {
      await addSilentMembers(fileStore(this.path("Host")), Math.min(left, CHANGES_PER_CONNECTION));
      await this.as(
        "Host",
        (host) => new Promise((resolve) => host.on("change", () => hasAddedAll(host) && resolve(0))),
      );
    }
  }

  async commit(count: number): Promise<void> {
    for (let left = count; left > 0; left -= 100) {
      await this.as("Host", async (host) => {
        for (let done = 0; done < Math.min(left, 100); done++) await host.refreshKeys();
      });
    }
  }

  flood(authors: string[], count: number): Promise<void> {
    const stores = authors.map((name) => fileStore(this.path(name)));
    return flood(this.relay.url, stores, count);
  }

  /** Measures in another process. `onReady` is called if that says that it waits for messages. */
  async measure(name: string, task: Omit<Task, "store">, onReady?: () => void): Promise<Figures> {
    const program = fileURLToPath(new URL("device.ts", import.meta.url));
    const words = ["--expose-gc", "--import", "tsx", program, JSON.stringify({ ...task, store: this.path(name) })];
    const child = spawn(process.execPath, words, { stdio: ["ignore", "pipe", "inherit"] });

    for await (const line of createInterface(child.stdout)) {
      if (line !== "ready") return JSON.parse(line) as Figures;
      onReady?.();
    }
    throw new Error(`the measurement "${task.action}" has failed`);
  }
}

/** Runs each of two sides `runs` times, in turn. */
async function alternate<Side, Result>(
  sides: Side[],
  measure: (side: Side, run: number) => Promise<Result>,
  runs = RUNS,
) {
  const results = sides.map((): Result[] => []);
  for (let run = 0; run < runs; run++) {
    for (const [at, side] of sides.entries()) results[at]?.push(await measure(side, run));
  }
  return results;
}

/** Prints the median of each side, and how many times the first's the second's is. */
function row<Result>(what: string, unit: string, sides: Result[][], pick: (result: Result) => number): void {
  const [first = 0, second] = sides.map((results) => results.map(pick).sort((a, b) => a - b)[results.length >> 1] ?? 0);
  const show = (value: number) => `${Number(value.toPrecision(3))} ${unit}`.trim();
  const cells = second === undefined ? ["", show(first), ""] : [show(first), show(second), (second / first).toFixed(2)];
  console.log(`| ${[what, ...cells].join(" | ")} |`);
}

async function messages(): Promise<void> {
  const count = 1500;
  const setups = [];
  for (const members of [3, 100]) {
    const setup = await Setup.start();
    await setup.add("Reader");
    await setup.addSilent(members - 2);
    await setup.commit(limits.pastEpochs);
    await setup.as("Reader");
    setups.push(setup);
  }

  const results = await alternate(setups, async (setup) => {
    let sending: Promise<Figures> | undefined;
    const send = () => (sending = setup.measure("Host", { action: "send", count }));
    const received = await setup.measure("Reader", { action: "receive", count }, () => void send());
    return { received, sent: (await sending) as Figures };
  });
  for (const way of ["sent", "received"] as const) {
    row(`CPU for a message ${way}, with 3 and 100 members`, "ms", results, (result) => result[way].cpuMs / count);
    row(
      `Saved for a message ${way}, with 3 and 100 members`,
      "kB",
      results,
      (result) => result[way].savedBytes / count / 1000,
    );
  }
}

async function catchUp(): Promise<void> {
  const count = 10_000;
  const setup = await Setup.start();
  const authors = ["Host", "Author 1", "Author 2", "Author 3"];

  // A store can catch up only once, so each run has a member of its own.
  const readers = Array.from({ length: RUNS }, (_, run) => `Reader ${run}`);
  for (const name of [...readers, ...authors.slice(1)]) await setup.add(name);
  await setup.addSilent(100 - authors.length - RUNS);
  for (const name of [...readers, ...authors]) await setup.as(name);
  await setup.flood(authors, count);

  const results = await alternate([setup], (_, run) => setup.measure(`Reader ${run}`, { action: "catch up", count }));
  row("Time to catch up on 10 000 messages with 100 members", "s", results, ({ ms }) => ms / 1000);
  row("CPU for that", "s", results, ({ cpuMs }) => cpuMs / 1000);
  row("Handshake messages downloaded for that", "", results, ({ handshakes }) => handshakes);
}

async function reconnection(): Promise<void> {
  const setup = await Setup.start();
  await setup.add("Reader");
  await setup.addSilent(8);
  await setup.as("Host", (host) => host.send(textOf(0)));
  await setup.commit(1000);
  await setup.as("Reader");

  const results = await alternate([setup], () => setup.measure("Reader", { action: "open" }));
  row(
    "Downloaded by a reconnection, after 1 000 commits",
    "kB",
    results,
    ({ downloadedBytes }) => downloadedBytes / 1000,
  );
}

async function opening(): Promise<void> {
  const setups = [];
  for (const count of [1000, 100_000]) {
    const setup = await Setup.start();
    await setup.add("Reader");
    await setup.flood(["Host"], count);
    await setup.as("Reader");
    setups.push(setup);
  }

  const results = await alternate(setups, (setup) => setup.measure("Reader", { action: "open" }), 2 * RUNS + 1);
  row("Time to open, read a page and connect, with 1 000 and 100 000 messages", "ms", results, ({ ms }) => ms);
  row("Memory for that", "MB", results, ({ memoryBytes }) => memoryBytes / 1e6);
}

async function idling(): Promise<void> {
  const seconds = 60;
  const setups = [];
  for (const count of [1, 50]) {
    const setup = await Setup.start();
    await setup.add("Partner");
    await setup.as("Host", async (host) => {
      const members = host.members.map(({ device }) => device);
      for (let number = 0; number < count; number++) {
        await (await host.startConversation(members, `Conversation ${number}`)).send(textOf(number));
      }
    });
    await setup.as("Partner", (room) =>
      Promise.all(room.conversations.map((conversation) => conversation.send("Yes."))),
    );
    await setup.as("Host");
    setups.push(setup);
  }

  // An idle device hardly disturbs another, so both sides run at once.
  const results: Figures[][] = [[], []];
  for (let run = 0; run < RUNS; run++) {
    const idle = (setup: Setup, name: string) => setup.measure(name, { action: "idle", count: seconds });
    const pairs = await Promise.all(setups.map((setup) => Promise.all([idle(setup, "Host"), idle(setup, "Partner")])));
    for (const [at, [host]] of pairs.entries()) results[at]?.push(host);
  }
  row("Idle CPU in a minute, with 1 and 50 conversations", "ms", results, ({ cpuMs }) => cpuMs);
  row("Idle traffic in that minute", "kB", results, (idle) => (idle.downloadedBytes + idle.uploadedBytes) / 1000);
}

/** Eight hours in which ten members write in each quarter of an hour, and every member reads and attests in each. */
async function workingDay(): Promise<void> {
  const members = Number(process.env.MEMBERS ?? 100);
  const rounds = Number(process.env.ROUNDS ?? 32);
  const writersPerRound = Math.min(10, members);
  const setup = await Setup.start();
  const names = ["Host", ...Array.from({ length: members - 1 }, (_, number) => `Member ${number}`)];
  for (const name of names.slice(1)) await setup.add(name);

  // A device attests once on a new connection, so one visit stands for a quarter of an hour online.
  const playRound = async (round: number) => {
    for (const [at, name] of names.entries()) {
      await setup.as(name, async (room) => {
        await untilAttested(room);
        if ((at + round * writersPerRound) % members < writersPerRound) await room.send(textOf(round));
      });
    }
  };
  const sizes = async () => ({
    log: Number((await setup.relay.command("workspace", "list")).trim().split(/\s+/).at(-2)),
    store: (await stat(`${setup.path("Host")}.journal`)).size,
  });

  await playRound(0);
  const before = await sizes();
  for (let round = 1; round <= rounds; round++) await playRound(round);
  const results = [[await sizes()]];

  const day = `${rounds * writersPerRound} messages in ${rounds / 4} hours with ${members} members`;
  row(`Added to the relay's log by ${day}`, "MB", results, ({ log }) => (log - before.log) / 1e6);
  row("Added to a device's store by those", "MB", results, ({ store }) => (store - before.store) / 1e6);
}

const PARTS = { messages, "catch-up": catchUp, reconnection, opening, idling, day: workingDay };
const chosen = process.argv.slice(2);
const unknown = chosen.find((name) => !(name in PARTS));
if (unknown) throw new Error(`There is no part "${unknown}". The parts are ${Object.keys(PARTS).join(", ")}.`);

console.log("| What | First | Second | Ratio |\n| --- | --- | --- | --- |");
for (const [name, part] of Object.entries(PARTS)) {
  if (chosen.length > 0 && !chosen.includes(name)) continue;
  await part().finally(() => Promise.all(relays.splice(0).map((relay) => relay.remove())));
}
