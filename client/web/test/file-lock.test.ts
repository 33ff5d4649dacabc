// Only one program at a time has a store in files, whichever Node and whichever release of the library it runs.

import assert from "node:assert/strict";
import { fork } from "node:child_process";
import cluster from "node:cluster";
import { createHash } from "node:crypto";
import { once, type EventEmitter } from "node:events";
import { mkdtemp, readFile, realpath, rm } from "node:fs/promises";
import { createServer } from "node:net";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { Worker } from "node:worker_threads";
import { fileStore } from "../src/node.js";

const LINUX = { skip: process.platform !== "linux" && "needs Linux" };

/** The length of a socket's address on Linux. */
const ADDRESS_BYTES = 108;

async function pathFor(t: TestContext): Promise<string> {
  const folder = await realpath(await mkdtemp(join(tmpdir(), "drover-lock-")));
  t.after(() => rm(folder, { recursive: true }));
  return join(folder, "device");
}

const nameOf = (path: string) => `drover-${createHash("sha256").update(path).digest("hex")}`;

const OPENER = new URL("opener.ts", import.meta.url);

/** Returns a function that starts opener.ts in a process of this Node. */
const processOf = (execPath: string) => (STORE: string) => {
  const worker = fork(OPENER, { execPath, execArgv: ["--import", "tsx"], env: { ...process.env, STORE } });
  const exited = once(worker, "exit");
  return { worker, kill: () => (worker.kill("SIGKILL"), exited) };
};

/** The ways in which Node runs one program several times. Each starts opener.ts, and returns how to kill it. */
const WORKERS = {
  "workers of a cluster": (STORE: string) => {
    cluster.setupPrimary({ exec: fileURLToPath(OPENER), execArgv: ["--import", "tsx"] });
    const worker = cluster.fork({ STORE });
    const exited = once(worker, "exit");
    return { worker, kill: () => (worker.process.kill("SIGKILL"), exited) };
  },
  threads: (STORE: string) => {
    // A thread does not inherit the loader for TypeScript.
    const program = `import("tsx/esm/api").then(({ register }) => (register(), import("${OPENER.href}")))`;
    const worker = new Worker(program, { eval: true, env: { ...process.env, STORE } });
    return { worker, kill: () => worker.terminate() };
  },
};

type Start = (path: string) => { worker: EventEmitter; kill: () => Promise<unknown> };

/** Checks that a program keeps another from the store, until it is killed. */
async function assertExcludes(t: TestContext, startFirst: Start, startSecond: Start): Promise<void> {
  const path = await pathFor(t);
  const open = async (start: Start) => {
    const { worker, kill } = start(path);
    t.after(kill);
    const [outcome] = (await once(worker, "message")) as [string];
    return { outcome, kill };
  };

  const first = await open(startFirst);
  assert.deepEqual([first.outcome, (await open(startSecond)).outcome], ["open", "store-in-use"]);
  await first.kill();
  assert.equal((await open(startSecond)).outcome, "open");
}

for (const [kind, start] of Object.entries(WORKERS)) {
  test(`of two ${kind} only one gets a store, which is free again once that one is killed`, (t) =>
    assertExcludes(t, start, start));
}

test("of two processes only one gets a store, also if the other runs on the Node in OTHER_NODE", async (t) => {
  const own = processOf(process.execPath);
  const other = processOf(process.env.OTHER_NODE ?? process.execPath);
  await assertExcludes(t, own, other);
  await assertExcludes(t, other, own);
});

test("the lock has an address that is full and has no zeros, which every Node binds alike", LINUX, async (t) => {
  const path = await pathFor(t);
  const store = fileStore(path);
  await store.open();
  t.after(() => store.close());

  // The kernel shows each zero in an address as `@`.
  const addresses = (await readFile("/proc/net/unix", "utf8")).split(/\s/);
  assert.ok(addresses.includes(`@${nameOf(path)}`.padEnd(ADDRESS_BYTES, "-")));
});

/** The addresses at which releases up to 0.10.0 lock a store. */
const EARLIER_ADDRESSES = {
  "this Node": (path: string) => `\0${nameOf(path)}`,
  "Node 20": (path: string) => `\0${nameOf(path)}`.padEnd(ADDRESS_BYTES, "\0"),
};

for (const [node, addressOf] of Object.entries(EARLIER_ADDRESSES)) {
  test(`this release and 0.10.0 on ${node} keep each other from a store`, LINUX, async (t) => {
    const path = await pathFor(t);
    const earlier = createServer().unref();
    const lockAsEarlier = () =>
      once(earlier.listen(addressOf(path)), "listening").then(
        () => "locked",
        (error: unknown) => (error as NodeJS.ErrnoException).code,
      );

    const outcome = await lockAsEarlier();
    if (outcome === "EINVAL") return t.skip("this Node refuses zeros in an address");
    assert.equal(outcome, "locked");
    const store = fileStore(path);
    await assert.rejects(store.open(), { code: "store-in-use" });
    await once(earlier.close(), "close");

    // The refused attempt has kept no part of the lock.
    await store.open();
    assert.equal(await lockAsEarlier(), "EADDRINUSE");
    await store.close();
    assert.equal(await lockAsEarlier(), "locked");
    earlier.close();
  });
}
