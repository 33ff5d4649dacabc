// The rules by which attestations, and their absence, lead to a warning.

import assert from "node:assert/strict";
import { test } from "node:test";
import type { Head } from "../src/format/payload.js";
import { Monitor, ROUND_MS, type View } from "../src/log/attestation.js";

const head = (ctr: number, variant = 0): Head => ({ ctr, hash: Uint8Array.of(ctr, variant) });

interface Round {
  wrote?: string[];
  /** What Bob attests of Carol's chain, and in which epoch. */
  bob?: { carol?: Head; epoch?: number };
  /** What this device has seen of Carol's chain. */
  ours?: Head;
  lasts?: number;
}

/** The suspects after each round. */
function play(rounds: Round[]): string[] {
  const monitor = new Monitor();
  let now = Date.now();
  return rounds.map(({ wrote = [], bob, ours = head(5), lasts = 1 }) => {
    const view: View = { epoch: 3, attesters: ["bob", "carol"], heads: new Map([["carol", ours]]) };
    for (const author of wrote) monitor.wrote(author, now + 1);
    if (bob) monitor.attested("bob", bob.epoch ?? 3, new Map(bob.carol && [["carol", bob.carol]]), view, now + 1);
    now += lasts * ROUND_MS;
    assert.ok(monitor.isRoundOver(now));
    return monitor
      .finishRound(view, now)
      .map((suspect) => suspect || "all")
      .join();
  });
}

const thrice = (round: Round) => [round, round, round];

test("a difference that lasts two rounds is a warning", () => {
  assert.deepEqual(play([{ bob: { carol: head(6) } }, {}, {}]), ["", "", "bob"]);
  assert.deepEqual(play(thrice({ bob: { carol: head(5, 1) } })), ["", "", "bob"]);
  assert.deepEqual(play(thrice({ bob: { carol: head(4) } })), ["", "", "bob"]);
  assert.deepEqual(play(thrice({ bob: { carol: head(5), epoch: 2 } })), ["", "", "bob"]);
});

test("an attestation that leaves an author out neither ends a difference nor confirms it", () => {
  const behind = { bob: { carol: head(4) } };
  const silent = { bob: {} };
  assert.deepEqual(play([behind, silent, behind, silent]), ["", "", "bob", ""]);
  assert.deepEqual(play([behind, silent, silent, silent]), ["", "", "", ""]);
  assert.deepEqual(play([{ bob: { carol: head(5, 1) } }, silent, silent]), ["", "", "bob"]);
});

test("catching up, going offline and trailing a busy author are no warning", () => {
  assert.deepEqual(play([{ bob: { carol: head(6) } }, {}, { ours: head(6) }]), ["", "", ""]);
  assert.deepEqual(play([{ bob: { carol: head(4), epoch: 2 } }, {}, {}, {}, {}]), ["", "", "", "", ""]);
  assert.deepEqual(play([5, 6, 7, 8].map((ctr) => ({ bob: { carol: head(ctr - 1) }, ours: head(ctr) }))), [
    "",
    "",
    "",
    "",
  ]);
});

test("a member that writes in two rounds in a row without attesting is a warning", () => {
  const bob = { carol: head(5) };
  assert.deepEqual(play(thrice({ wrote: ["bob", "carol"], bob })), ["", "carol", "carol"]);
  assert.deepEqual(play([{ wrote: ["carol"], bob }, { bob }, { wrote: ["carol"], bob }]), ["", "", ""]);
  assert.deepEqual(
    play([
      { wrote: ["carol"], bob, lasts: 3 },
      { wrote: ["carol"], bob },
    ]),
    ["", ""],
  );
});

test("an hour of traffic without any attestation is a warning about the relay", () => {
  assert.deepEqual(play([{}, {}, { wrote: ["bob"] }, {}]), ["", "", "", "all"]);
  assert.deepEqual(play([{}, {}, {}, {}, {}]), ["", "", "", "", ""]);
});

test("a device that falls asleep between a message and its attestation waits for a round before it warns", () => {
  const asleep = [{}, {}, { wrote: ["bob"], lasts: 100 }];
  assert.deepEqual(play([...asleep, { bob: {} }]), ["", "", "", ""]);
  assert.deepEqual(play([...asleep, {}]), ["", "", "", "all"]);
});
