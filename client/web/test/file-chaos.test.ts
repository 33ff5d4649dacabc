// Transfers under random statuses, cuts, refusals and aborts. Every call ends once the relay serves again, a file is
// posted once or never, and a call that rejects has posted nothing.
//
// A seed fixes the choices, but not the order in which the network delivers. `SEEDS=100..200` runs others.

import assert from "node:assert/strict";
import { randomBytes } from "node:crypto";
import { test } from "node:test";
import { RoomError, type Attachment, type Room } from "../src/index.js";
import { Tag, type Frame } from "../src/relay/frames.js";
import { asFromBucket, errorFrame, skipPauses, startWithFile, type Fault, type FilePath } from "./file-path.js";
import { Random, seeds } from "./random.js";
import { flush, SLOW, until, type Proxy } from "./support.js";

const CONTENTS = randomBytes(150_000);
const STATUSES = [400, 401, 403, 404, 408, 409, 413, 418, 429, 499, 500, 502, 503];
const CALLS = 8;

/** How many random choices a run makes before the relay serves again. */
const CHOICES = 150;

const REFUSALS = [
  errorFrame("retry/failover", 1),
  errorFrame("retry/backpressure", 1),
  errorFrame("quota/rate_limited", 30),
  errorFrame("quota/storage_exhausted", 60),
];

interface Call {
  /** The name of the file, if the call sends one. */
  name: string | undefined;
  controller: AbortController;
  outcome: "running" | "resolved" | "rejected";
}

/** Makes calls, and disturbs them at each request and each frame until its choices are used up. */
class Chaos {
  readonly calls: Call[] = [];
  /** What the calls have done that none may do. */
  readonly faults: unknown[] = [];
  private choicesLeft = CHOICES;
  private isSuspended = false;

  constructor(
    private readonly random: Random,
    private readonly room: Room,
    private readonly proxy: Proxy,
    private readonly path: FilePath,
  ) {
    const isBucket = random.below(3) === 0;
    path.faultOf = (line) => {
      if (isBucket && line.includes("*")) this.faults.push("a bucket was asked what it has kept");
      return this.faultOfRequest();
    };
    proxy.toClient = (frame) => this.disturb(isBucket ? asFromBucket(frame) : frame);

    // A device that is turned away pauses for minutes, which this cuts short once its calls have seen the refusal.
    room.on("change", () => {
      if (!this.isSuspended || room.problem?.relayCode !== "quota/rate_limited") return;
      this.isSuspended = false;
      setImmediate(() => room.useTransport(undefined));
    });
  }

  get running(): Call[] {
    return this.calls.filter(({ outcome }) => outcome === "running");
  }

  /** Begins to send a new file, or to fetch `stored`. */
  call(stored: Attachment): void {
    const controller = new AbortController();
    const { signal } = controller;
    const name = this.random.below(3) > 0 ? `file ${this.calls.length}` : undefined;
    const call: Call = { name, controller, outcome: "running" };
    this.calls.push(call);

    const work = async () => {
      if (name === undefined) {
        assert.ok(CONTENTS.equals(await this.room.download(stored, { signal })), "a download has other bytes");
        return;
      }
      const onUploaded = () => this.random.below(6) === 0 && controller.abort();
      const { pending } = await this.room.sendFile(new File([CONTENTS], name), { signal, onUploaded });
      assert.ok(!pending || signal.aborted, "a call has resolved early without an abort");
    };
    work().then(
      () => (call.outcome = "resolved"),
      (error: unknown) => {
        call.outcome = "rejected";
        const codes = ["unreachable", "refused", ...(signal.aborted ? ["aborted"] : [])];
        if (!(error instanceof RoomError && codes.includes(error.code))) this.faults.push(error);
      },
    );
  }

  stop(): void {
    this.choicesLeft = 0;
  }

  private faultOfRequest(): Fault | undefined {
    const { random } = this;
    if (this.choicesLeft-- <= 0) return undefined;
    const choice = random.weighted({ none: 8, status: 6, cut: 8, lostAnswer: 2, abort: 1 });

    if (choice === "status") return { status: random.pick(STATUSES) ?? 500 };
    if (choice === "cut") return { cutAfter: 1 + random.below(CONTENTS.length) };
    if (choice === "lostAnswer") return "answer lost";
    if (choice === "abort") random.pick(this.running)?.controller.abort();
    return undefined;
  }

  private disturb(frame: Frame): Frame[] {
    const { random } = this;
    if (frame.tag === Tag.AUTH_ACK && this.isSuspended) return [errorFrame("quota/rate_limited", 900)];
    if (frame.tag !== Tag.BLOB && frame.tag !== Tag.SEND_ACK) return [frame];
    if (this.choicesLeft-- <= 0) return [frame];
    const choice = random.weighted({ none: 120, refusal: 5, abort: 3, cut: 3, outage: 3, suspension: 1 });

    if (choice === "abort") random.pick(this.running)?.controller.abort();
    if (choice === "refusal" && frame.tag === Tag.BLOB) return [random.pick(REFUSALS) ?? frame];
    if (choice === "outage") this.path.cut();
    if (choice === "suspension") this.isSuspended = true;
    if (choice === "cut" || choice === "outage" || choice === "suspension") this.proxy.cut();
    return [frame];
  }
}

for (const seed of seeds(6)) {
  test(`each call ends, and posts its file once or never (seed ${seed})`, SLOW, async (t) => {
    const { world, alice, file, path, proxy } = await startWithFile(t, new File([CONTENTS], "stored"));
    const bob = await world.add(alice, "Bob");
    const random = new Random(seed);
    const chaos = new Chaos(random, alice, proxy, path);
    skipPauses(alice);

    while (chaos.calls.length < CALLS) {
      const runningMax = random.below(4);
      await until("enough calls have ended", () => chaos.running.length <= runningMax);
      chaos.call(file);
    }
    await until("all calls have ended", () => chaos.running.length === 0);
    chaos.stop();
    await flush(alice, bob);

    const sent = chaos.calls.flatMap(({ name, outcome }) => (outcome === "resolved" && name) || []);
    for (const room of [alice, bob]) {
      const files = room.history.flatMap((entry) => (entry.type === "message" && entry.file) || []);
      const posted = files.filter(({ name }) => name !== "stored");
      assert.deepEqual(posted.map(({ name }) => name).sort(), sent.sort());
      if (room === bob) for (const one of posted) assert.ok(CONTENTS.equals(await bob.download(one)));
    }
    assert.deepEqual(chaos.faults, []);
    t.diagnostic(`${sent.length} files posted, ${path.requests.length} requests`);
  });
}
