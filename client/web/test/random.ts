// Seeded choices for the random tests.

import { blake3 } from "@noble/hashes/blake3.js";
import { utf8 } from "../src/bytes.js";

/** The seeds in an environment variable such as `SEEDS=100..200`, or else those from 0 up to `count`. */
export function seeds(count: number): number[] {
  const [first = 0, end = first + 1] = process.env.SEEDS?.split("..").map(Number) ?? [0, count];
  return Array.from({ length: end - first }, (_, at) => first + at);
}

export class Random {
  private draws = 0;

  constructor(private readonly seed: number) {}

  /** A whole number from 0 up to, but not including, `end`. */
  below(end: number): number {
    const bytes = blake3(utf8(`${this.seed} ${this.draws++}`), { dkLen: 4 });
    return new DataView(bytes.buffer).getUint32(0) % end;
  }

  pick<T>(choices: T[]): T | undefined {
    return choices[this.below(Math.max(1, choices.length))];
  }

  /** One of the keys, each as often as its weight says. */
  weighted<Key extends string>(weights: Record<Key, number>): Key {
    const choices = Object.entries<number>(weights).flatMap(([key, weight]) => Array<Key>(weight).fill(key as Key));
    return this.pick(choices) as Key;
  }
}
