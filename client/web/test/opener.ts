// Opens the file store at STORE, reports the outcome to its parent, and holds the store until it is killed. It runs as
// a child process, as a worker of `cluster` or as a thread.

import { parentPort } from "node:worker_threads";
import type { RoomError } from "../src/error.js";
import { fileStore } from "../src/node.js";

export const store = fileStore(process.env.STORE ?? "");
const outcome = await store.open().then(
  () => "open",
  (error: unknown) => (error as RoomError).code,
);

if (parentPort) parentPort.on("message", () => undefined).postMessage(outcome);
else process.on("message", () => undefined).send?.(outcome);
