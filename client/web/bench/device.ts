// One measurement, in a process of its own. It gets a `Task` as its argument, and prints its `Figures` as JSON.

import { subscribe } from "node:diagnostics_channel";
import { open, type FileHandle } from "node:fs/promises";
import type { Socket } from "node:net";
import { setTimeout as sleep } from "node:timers/promises";
import { fileURLToPath } from "node:url";
import { WebSocket } from "ws";
import { Room } from "../src/index.js";
import { ROUND_MS } from "../src/log/attestation.js";
import { fileStore } from "../src/node.js";
import { Tag } from "../src/relay/frames.js";
import { textOf } from "./crowd.js";

export interface Task {
  action: "send" | "receive" | "catch up" | "open" | "idle";
  store: string;
  /** A number of messages, or of seconds for `idle`. */
  count?: number;
}

export interface Figures {
  ms: number;
  cpuMs: number;
  savedBytes: number;
  downloadedBytes: number;
  uploadedBytes: number;
  /** The HANDSHAKE frames that have arrived. */
  handshakes: number;
  /** The growth of the heap and the buffers, after a collection. */
  memoryBytes: number;
}

const task = JSON.parse(process.argv[2] ?? "") as Task;
const { action, count = 0 } = task;

let savedBytes = 0;
const sockets: Socket[] = [];
let handshakes = 0;

/** Has `observe` see the arguments of each call of a method. */
function watch(prototype: object, name: string, observe: (...values: never[]) => unknown): void {
  const method = Reflect.get(prototype, name) as (...values: never[]) => unknown;
  Reflect.set(prototype, name, function (this: unknown, ...values: never[]) {
    observe(...values);
    return method.apply(this, values);
  });
}

async function watchEverything(): Promise<void> {
  const file = await open(fileURLToPath(import.meta.url));
  await file.close();
  for (const name of ["appendFile", "writeFile"]) {
    watch(Object.getPrototypeOf(file) as FileHandle, name, (data: string) => (savedBytes += Buffer.byteLength(data)));
  }

  subscribe("net.client.socket", (message) => sockets.push((message as { socket: Socket }).socket));
  watch(WebSocket.prototype, "emit", (event: string, data: ArrayBuffer) => {
    if (event === "message" && Buffer.from(data)[1] === Tag.HANDSHAKE) handshakes++;
  });
}

function now(): Figures {
  const { user, system } = process.cpuUsage();
  return {
    ms: performance.now(),
    cpuMs: (user + system) / 1000,
    savedBytes,
    downloadedBytes: sockets.reduce((sum, { bytesRead }) => sum + bytesRead, 0),
    uploadedBytes: sockets.reduce((sum, { bytesWritten }) => sum + bytesWritten, 0),
    handshakes,
    memoryBytes: 0,
  };
}

function memoryBytes(): number {
  // A collection frees dead buffers in the background, and they count until the next one has waited for that.
  gc?.();
  gc?.();
  const { heapUsed, external } = process.memoryUsage();
  return heapUsed + external;
}

async function measure(work: () => Promise<unknown>): Promise<Figures> {
  const memoryBefore = memoryBytes();
  const before = now();
  await work();
  const after = now();

  const figures = Object.entries(after).map(([name, value]) => [name, value - before[name as keyof Figures]]);
  return { ...(Object.fromEntries(figures) as Figures), memoryBytes: memoryBytes() - memoryBefore };
}

function messages(room: Room): Promise<void> {
  let received = 0;
  return new Promise((resolve) => room.on("message", () => ++received === count && resolve()));
}

async function run(): Promise<Figures> {
  const options = { store: fileStore(task.store), keepHistory: false };
  if (action === "catch up") {
    return measure(async () => {
      room = await Room.open(options);
      await messages(room);
    });
  }

  if (action === "open") {
    return measure(async () => {
      room = await Room.open(options);
      await room.page();
      await room.ready();
    });
  }

  const online = (room = await Room.open(options));
  await online.ready();
  if (action === "receive") {
    console.log("ready");
    return measure(() => messages(online));
  }

  if (action === "send") {
    return measure(async () => {
      for (let number = 0; number < count; number++) await online.send(textOf(number));
    });
  }

  // The compiler is still busy for a while after a start. The jump of the clock brings what is due once in a round.
  await sleep(10_000);
  return measure(async () => {
    const realNow = Date.now.bind(Date);
    Date.now = () => realNow() + ROUND_MS;
    await sleep(1000 * count);
  });
}

let room: Room | undefined;
await watchEverything();
const figures = await run();
await room?.close();
console.log(JSON.stringify(figures));
