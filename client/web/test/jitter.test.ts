// The app's jitter buffer, on a simulated clock.

import assert from "node:assert/strict";
import { test } from "node:test";
import { JitterBuffer } from "../app/jitter.js";

/** Sends a frame every 20 ms, each with the delay in ms that `delayOf` gives it, and returns what is played. */
function play(count: number, delayOf: (seq: number) => number) {
  const buffer = new JitterBuffer();
  const played: { seq: number; ageMs: number }[] = [];
  for (let ms = 0; ms < 20 * count + 1000; ms += 10) {
    for (let seq = 0; seq < count; seq++) {
      if (20 * seq + delayOf(seq) === ms) buffer.add(seq, new Uint8Array(), ms / 1000);
    }
    for (const { seq, playAt } of buffer.takeDue(ms / 1000))
      played.push({ seq, ageMs: Math.round(1000 * playAt - 20 * seq) });
  }
  return played;
}

test("frames that overtake each other are played in order and evenly, and a lost one holds up nothing", () => {
  const played = play(6, (seq) => [0, 30, 0, Infinity, 0, 10][seq] ?? 0);
  assert.deepEqual(
    played,
    [0, 1, 2, 4, 5].map((seq) => ({ seq, ageMs: 60 })),
  );
});

test("the delay grows after a stall, and shrinks again", () => {
  const played = play(400, (seq) => (seq >= 50 && seq < 60 ? 200 - 20 * (seq - 50) : 0));
  assert.equal(played.find(({ seq }) => seq === 70)?.ageMs, 220);
  assert.ok((played.at(-1)?.ageMs ?? Infinity) <= 80);
});
