// Only one program at a time has a store in files, whichever runtime, container and release of the library it has.

import assert from "node:assert/strict";
import { fork, spawnSync } from "node:child_process";
import cluster from "node:cluster";
import { once, type EventEmitter } from "node:events";
import {
  appendFile,
  mkdir,
  mkdtemp,
  readdir,
  readFile,
  realpath,
  rename,
  rm,
  symlink,
  writeFile,
} from "node:fs/promises";
import { Server } from "node:net";
import { tmpdir } from "node:os";
import { dirname, join } from "node:path";
import { test, type TestContext } from "node:test";
import { fileURLToPath } from "node:url";
import { Worker } from "node:worker_threads";
import { fileStore } from "../src/node.js";
import { Tag } from "../src/relay/frames.js";
import { deviceOf, SLOW, World } from "./support.js";

const LINUX = { skip: process.platform !== "linux" && "needs Linux" };

/** The arguments with which `unshare` gives a program a network of its own, as a container has. */
const OWN_NETWORK = ["--map-root-user", "--net"];
const CONTAINERS = {
  skip: spawnSync("unshare", [...OWN_NETWORK, "true"]).status !== 0 && "needs unshare and user namespaces",
};

async function pathFor(t: TestContext): Promise<string> {
  const folder = await realpath(await mkdtemp(join(tmpdir(), "drover-lock-")));
  t.after(() => rm(folder, { recursive: true }));
  return join(folder, "device");
}

const OPENER = new URL("opener.ts", import.meta.url);

/** Returns a function that starts opener.ts in a process, with this program and these arguments before the file. */
const processOf = (execPath: string, execArgv: string[]) => (STORE: string) => {
  const worker = fork(OPENER, { execPath, execArgv, env: { ...process.env, STORE } });
  const exited = once(worker, "exit");
  return { worker, kill: () => (worker.kill("SIGKILL"), exited) };
};

const WITH_TSX = ["--import", "tsx"];
const ownNode = processOf(process.execPath, WITH_TSX);
const container = processOf("unshare", [...OWN_NETWORK, process.execPath, ...WITH_TSX]);

/** Returns how to start a program that shares this network, and has `volume` in place of the folder of its store. */
const withVolume = (volume: string) => (path: string) => {
  const mount = ["sh", "-c", 'mount --bind "$0" "$1" && shift && exec "$@"', volume, dirname(path)];
  return processOf("unshare", ["--map-root-user", "--mount", ...mount, process.execPath, ...WITH_TSX])(path);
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
async function assertExcludes(t: TestContext, startFirst: Start, startSecond: Start, below = ""): Promise<void> {
  const path = join(await pathFor(t), below);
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
  const other = processOf(process.env.OTHER_NODE ?? process.execPath, WITH_TSX);
  await assertExcludes(t, ownNode, other);
  await assertExcludes(t, other, ownNode);
});

test("the lock holds under the Bun in BUN", { skip: !process.env.BUN && "needs BUN" }, async (t) => {
  const bun = processOf(process.env.BUN ?? "", []);
  await assertExcludes(t, bun, bun);
  await assertExcludes(t, bun, ownNode, "long".repeat(60));
  await assertExcludes(t, ownNode, bun, "long".repeat(60));
});

test("of two containers only one gets a store, however long its path is", CONTAINERS, async (t) => {
  await assertExcludes(t, container, container);
  await assertExcludes(t, container, ownNode, join("long".repeat(60), "name".repeat(60)));
});

test("containers that share a network and a path exclude each other only on one volume", CONTAINERS, async (t) => {
  const path = await pathFor(t);
  const [first, second] = [dirname(await pathFor(t)), dirname(await pathFor(t))];
  const outcomes: unknown[] = [];
  for (const volume of [first, second, first]) {
    const { worker, kill } = withVolume(volume)(path);
    t.after(kill);
    outcomes.push((await once(worker, "message"))[0]);
  }
  assert.deepEqual(outcomes, ["open", "open", "store-in-use"]);
});

test("of several containers that start at once exactly one gets a store", CONTAINERS, async (t) => {
  const workers = [1, 2, 3].map(() => container(""));
  for (const { kill } of workers) t.after(kill);
  const outcomes = () => Promise.all(workers.map(async ({ worker }) => String((await once(worker, "message"))[0])));
  await outcomes();

  for (let round = 0; round < 20; round++) {
    const path = await pathFor(t);
    for (const { worker } of workers) worker.send(path);
    assert.deepEqual((await outcomes()).sort(), ["open", "store-in-use", "store-in-use"]);
  }
});

test("symbolic links to a store's files lead to the same lock", LINUX, async (t) => {
  const [path, link] = [await pathFor(t), await pathFor(t)];
  const store = fileStore(path);
  await store.open();
  t.after(() => store.close());
  await store.save("{}", []);

  for (const suffix of ["", ".journal"]) await symlink(path + suffix, link + suffix);
  const second = fileStore(link);
  t.after(() => second.close());
  await assert.rejects(second.open(), { code: "store-in-use" });
});

test("a store at a relative path goes on when its program's folder is renamed", LINUX, async (t) => {
  const [folder, before] = [await pathFor(t), process.cwd()];
  await mkdir(folder);
  process.chdir(folder);
  const store = fileStore("device");
  try {
    await store.open();
    await rename(folder, `${folder}.old`);
    await store.save("{}", []);
    await assert.rejects(fileStore(join(`${folder}.old`, "device")).open(), { code: "store-in-use" });
  } finally {
    await store.close();
    process.chdir(before);
  }
});

test("a killed program's lock is cleared away, and a closed store leaves only its two files", LINUX, async (t) => {
  const path = await pathFor(t);
  const { worker, kill } = ownNode(path);
  await once(worker, "message");
  await kill();

  const store = fileStore(path);
  await store.open();
  await store.save("{}", []);
  await store.close();
  assert.deepEqual((await readdir(dirname(path))).sort(), ["device", "device.journal"]);
});

/** Ways in which a program ends without closing its store, and the exit code or signal of each. */
const ENDINGS = [
  { last: "", ending: 0 },
  { last: "process.exit(3)", ending: 3 },
  { last: "throw new Error()", ending: 1 },
  { last: "process.kill(process.pid, 'SIGINT'); setInterval(() => undefined, 1000)", ending: "SIGINT" },
];

test("a program that ends with open stores leaves no socket, unless a signal ends it", LINUX, async (t) => {
  for (const { last, ending } of ENDINGS) {
    const path = await pathFor(t);
    const program = `import { fileStore } from "${new URL("../src/node.ts", import.meta.url).href}";
      const stores = ["a", "b", "c"].map((end) => fileStore(process.argv[1] + end));
      for (const store of stores) await store.open();
      await stores[0].close();
      ${last}`;
    const { status, signal } = spawnSync(process.execPath, [...WITH_TSX, "--input-type=module", "-e", program, path]);

    const sockets = (await readdir(dirname(path))).filter((name) => name.startsWith(".drover-lock-"));
    assert.deepEqual([status ?? signal, sockets.length], [ending, signal ? 2 : 0]);
  }
});

test("closed stores leave no listener on the process", async (t) => {
  const before = process.listenerCount("exit");
  const path = await pathFor(t);
  const stores = ["a", "b"].map((end) => fileStore(path + end));
  for (const store of stores) await store.open();
  await assert.rejects(fileStore(`${path}a`).open(), { code: "store-in-use" });
  for (const store of stores) await store.close();
  assert.equal(process.listenerCount("exit"), before);
});

test("without sockets a store opens, and a program that no lock can see takes it over", LINUX, async (t) => {
  // No socket can be made or reached, so the two stores see as little of each other as two machines on a share.
  t.mock.method(Server.prototype, "listen", function (this: Server, { path }: { path: string }) {
    const refusal = Object.assign(new Error("operation not supported"), { code: "ENOTSUP" });
    process.nextTick(() => (path.startsWith("\0") ? this.emit("listening") : this.emit("error", refusal)));
    return this;
  });

  const path = await pathFor(t);
  const [first, second] = [fileStore(path), fileStore(path)];
  await first.open();
  await first.save("first", ["one"]);
  await second.open();

  // Both get the same message from the relay, and so write at the same moment.
  const refused = assert.rejects(first.save("stale", ["lost"]), { code: "store-failed", message: /Another program/ });
  await Promise.all([refused, second.save("second", ["two"])]);
  await first.close();
  await second.save("third", ["three"]);
  await second.close();

  assert.deepEqual(await first.open(), { state: "third", journal: ["one", "two", "three"] });
  await first.close();
});

/** What a writer that makes no claim, such as an earlier release on another machine, does to a store's files. */
const CHANGES: Record<string, (path: string) => Promise<void>> = {
  "has been extended": (path) => appendFile(path, "a line\n"),
  "has been replaced by one of the same size": async (path) =>
    writeFile(path, (await readFile(path, "utf8")).replace(/\n\d/, "\n-")),
  "has a longer journal": (path) => appendFile(`${path}.journal`, "a record\n"),
};

for (const [what, change] of Object.entries(CHANGES)) {
  test(`a room whose store ${what} stops before it writes or sends`, SLOW, async (t) => {
    const world = await World.start(t);
    const proxy = await world.proxy();
    const alice = await world.found("Alice", { relay: proxy.url });
    await alice.refreshKeys();
    await alice.send("before");

    const path = join(world.relay.folder, "devices", "Alice");
    const contents = () => Promise.all([readFile(path), readFile(`${path}.journal`)]);
    const changed = await deviceOf(alice).turns.read(() => change(path).then(contents));
    let sent = 0;
    proxy.toRelay = (frame) => {
      if (frame.tag === Tag.SEND) sent++;
      return [frame];
    };

    await assert.rejects(alice.send("after"), { code: "store-failed", message: /Another program/ });
    await alice.close();
    assert.deepEqual([await contents(), sent], [changed, 0]);
  });
}
