// The library's imports run one way: between its folders in the order of the README's plan, and between its files.

import assert from "node:assert/strict";
import { readdirSync, readFileSync } from "node:fs";
import { dirname, join } from "node:path";
import { test } from "node:test";
import { fileURLToPath } from "node:url";

const SOURCES = fileURLToPath(new URL("../src", import.meta.url));
const PLAN = new URL("../README.md", import.meta.url);

/** These two only export. The other files outside the folders are for all to use. */
const ENTRIES = ["index.ts", "node.ts"];

const files = readdirSync(SOURCES, { recursive: true, encoding: "utf8" }).filter((path) => path.endsWith(".ts"));

function importsOf(file: string): string[] {
  const paths = [...readFileSync(join(SOURCES, file), "utf8").matchAll(/from "(\.[^"]+)\.js"/g)];
  return paths.map(([, path = ""]) => join(dirname(file), `${path}.ts`));
}

test("each folder imports only those before it in the plan", () => {
  const [, section = ""] = readFileSync(PLAN, "utf8").split(/^#+ (?:The sources|A new kind of payload)$/m);
  const plan = [".", ...[...section.matchAll(/^\| `(\w+)` +\|/gm)].map(([, folder]) => folder)];
  assert.deepEqual(new Set(files.map(dirname)), new Set(plan));

  for (const file of files.filter((path) => !ENTRIES.includes(path))) {
    const later = importsOf(file).filter((other) => plan.indexOf(dirname(other)) > plan.indexOf(dirname(file)));
    assert.deepEqual(later, [], file);
  }
});

test("no file imports itself through others", () => {
  const cleared = new Set<string>();
  const visit = (file: string, way: string[]) => {
    assert.ok(!way.includes(file), [...way, file].join(" > "));
    if (cleared.has(file)) return;
    for (const other of importsOf(file)) visit(other, [...way, file]);
    cleared.add(file);
  };
  for (const file of files) visit(file, []);
});
