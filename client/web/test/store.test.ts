// The stores: what is saved comes back, whatever was changed and wherever a crash has cut the files.

import assert from "node:assert/strict";
import { mkdtemp, readFile, rename, rm, truncate, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { test, type TestContext } from "node:test";
import { fileStore } from "../src/node.js";
import { compare, copyOf, fromJson, toJson } from "../src/store/patch.js";
import { Storage } from "../src/store/storage.js";
import { Random, seeds } from "./random.js";

type Branch = Record<string, unknown>;

async function pathFor(t: TestContext): Promise<string> {
  const folder = await mkdtemp(join(tmpdir(), "drover-store-"));
  t.after(() => rm(folder, { recursive: true }));
  return join(folder, "device");
}

async function read(path: string): Promise<{ state: unknown; records: string[] }> {
  const store = fileStore(path);
  try {
    const storage = new Storage(store);
    const state = await storage.open();
    return { state, records: await storage.read(Array.from({ length: storage.length }, (_, at) => at)) };
  } finally {
    await store.close();
  }
}

function valueOf(random: Random, depth: number): unknown {
  const makers = [
    () => random.below(5),
    () => `é "\t\n ${random.below(5)}`,
    () => new Uint8Array(random.below(130)).fill(random.below(256)),
    () => Object.freeze(Array.from({ length: random.below(4) }, () => random.below(3))),
    () => Array.from({ length: random.below(4) }, () => valueOf(random, depth + 1)),
    () => ({ a: valueOf(random, depth + 1), b: valueOf(random, depth + 1) }),
  ];
  return makers[random.below(depth > 3 ? 4 : 6)]?.();
}

/** Changes one place in a tree. */
function disturb(random: Random, tree: Branch | unknown[], depth = 0): void {
  const key = Array.isArray(tree) ? random.below(tree.length + 1) : "abcd".charAt(random.below(4));
  const child = (tree as Branch)[key];
  const isOpen = typeof child === "object" && !(child instanceof Uint8Array) && !Object.isFrozen(child);

  if (isOpen && random.below(4) > 0) disturb(random, child as Branch, depth + 1);
  else if (random.below(4) > 0) Reflect.set(tree, key, valueOf(random, depth));
  else if (Array.isArray(tree)) tree.shift();
  else if (random.below(2) === 0) tree[key] = undefined;
  else Reflect.deleteProperty(tree, key);
}

for (const seed of seeds(4)) {
  test(`random changes and records come back after each reopening, seed ${seed}`, async (t) => {
    const random = new Random(seed);
    const path = await pathFor(t);
    const records: string[] = [];
    let expected: unknown;

    for (let opening = 0; opening < 6; opening++) {
      const store = fileStore(path);
      const storage = new Storage(store);
      const state = ((await storage.open()) ?? {}) as Branch;
      if (expected) assert.deepEqual(JSON.parse(toJson(state)), expected);

      for (let save = 0; save < 25; save++) {
        for (let count = random.below(6); count > 0; count--) disturb(random, state);
        for (let count = random.below(4); count > 0; count--) {
          const record = `${records.length} ${"é".repeat(random.below(2) * random.below(30_000))}`;
          assert.equal(storage.add(record), records.push(record) - 1);
        }

        const positions = [...records.keys()].filter(() => random.below(12) === 0);
        assert.deepEqual(
          await storage.read(positions),
          positions.map((position) => records[position]),
        );
        await storage.save(state);
      }

      expected = JSON.parse(toJson(state));
      if (random.below(2) === 0) await storage.compact();
      await store.close();
    }
    assert.deepEqual((await read(path)).records, records);
  });
}

test("a record is saved whole if most of it has changed, and otherwise field by field", () => {
  const pathsOf = (before: Branch, after: Branch) =>
    compare(copyOf({ record: before }), { record: after }).patches.map(([path]) => path.join("."));

  assert.deepEqual(pathsOf({ a: 1, b: 1, rest: [] }, { a: 2, b: 2, rest: [] }), ["record"]);
  assert.deepEqual(pathsOf({ a: 1, b: 1, rest: [1] }, { a: 2, b: 2, rest: [1] }), ["record.a", "record.b"]);

  const many = { c: 0, d: 0, e: 0 };
  assert.deepEqual(pathsOf({ a: 1, b: 1, ...many }, { a: 2, b: 2, ...many }), ["record.a", "record.b"]);
});

test("long bytes are saved in base64, and are still read from hex", () => {
  const bytes = new Uint8Array(300).fill(0xfb);
  assert.ok(toJson(bytes).length < 420);
  assert.deepEqual(fromJson(toJson([bytes])), [bytes]);
  assert.deepEqual(fromJson(`[{"hex":"${"fb".repeat(300)}"}]`), [bytes]);
});

test("a save that a crash has cut is dropped whole, and earlier damage is an error", async (t) => {
  const path = await pathFor(t);
  const store = fileStore(path);
  const storage = new Storage(store);
  await storage.open();
  for (const count of [1, 2, 3]) {
    storage.add(`record ${count}`);
    await storage.save({ count });
  }
  await store.close();

  const text = await readFile(path, "utf8");
  const lastLine = text.lastIndexOf("\n", text.length - 2) + 1;
  for (let length = text.length - 1; length >= lastLine; length--) {
    await truncate(path, length);
    assert.deepEqual(await read(path), { state: { count: 2 }, records: ["record 1", "record 2"] });
  }

  // The next save takes the place of the damaged one.
  await writeFile(path, `${text.slice(0, -4)}\0\0\0\n`);
  const again = fileStore(path);
  const next = new Storage(again);
  await next.open();
  next.add("another");
  await next.save({ count: 4 });
  await again.close();
  assert.deepEqual(await read(path), { state: { count: 4 }, records: ["record 1", "record 2", "another"] });

  await writeFile(path, (await readFile(path, "utf8")).replace('"count"],2', '"count"],7'));
  await assert.rejects(read(path), /is damaged/);
});

test("a journal is left alone while its state is missing, as it is halfway through a restore", async (t) => {
  const path = await pathFor(t);
  const store = fileStore(path);
  await store.open();
  await store.save("{}", ["record"]);
  await store.close();

  await rename(path, `${path}.away`);
  assert.deepEqual(await store.open(), { state: undefined, journal: [] });
  await store.clear();
  await store.close();
  await rename(`${path}.away`, path);
  assert.deepEqual((await read(path)).records, ["record"]);

  // A user who deletes only that file starts anew.
  await rm(path);
  await store.open();
  await store.save("{}", ["another"]);
  await store.close();
  assert.deepEqual((await read(path)).records, ["another"]);
});

test("a deleted key is gone from the file after closing, and a replaced method sees every save", async (t) => {
  const path = await pathFor(t);
  const store = fileStore(path);
  const storage = new Storage(store);
  await storage.open();
  await storage.save({ key: "old secret" });
  await storage.save({ key: "new secret" });
  await storage.compact();
  await store.close();
  assert.doesNotMatch(await readFile(path, "utf8"), /old secret/);

  const saved: string[] = [];
  const watched = fileStore(path);
  const save = watched.save.bind(watched);
  watched.save = (state, records) => (saved.push(state), save(state, records));
  const wrapped = new Storage(watched);
  await wrapped.open();
  await wrapped.save({ key: "third" });
  await watched.close();
  assert.deepEqual(saved, ['{"key":"third"}']);
});
