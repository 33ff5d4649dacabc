// A view takes the history and adds its listeners. At whichever moment it does so, it shows each message once.

import assert from "node:assert/strict";
import { test } from "node:test";
import { setImmediate } from "node:timers/promises";
import { isPost } from "../src/format/entries.js";
import { Room, type Entry, type Store } from "../src/index.js";
import { Random, seeds } from "./random.js";
import { SLOW, texts, until, World } from "./support.js";

const BACKLOG_STEPS = 40;

/** Opens a view of the other members' messages, and returns their ids, to which it keeps adding. */
function openView(room: Room): number[] {
  const ids = othersIn(room);
  room.on("message", ({ id }) => ids.push(id));
  room.on("data", ({ id }) => ids.push(id));
  return ids;
}

function othersIn(room: Room): number[] {
  return room.history.filter((entry) => isPost(entry) && entry.device !== room.device).map(({ id }) => id);
}

/** The moments at which a framework may open a view that it has been asked for. */
const DEFERRALS: ((work: () => void) => unknown)[] = [
  (work) => work(),
  queueMicrotask,
  (work) => setImmediate().then(work),
  (work) => setTimeout(work),
];

for (const seed of seeds(4)) {
  test(`views that open at random moments of a backlog show each message once (seed ${seed})`, SLOW, async (t) => {
    const random = new Random(seed);
    const world = await World.start(t);
    const alice = await world.found("Alice");
    const away = await world.add(alice, "Bob");
    const direct = await alice.startConversation([away.device]);
    await away.close();

    const steps = {
      text: () => alice.send("text"),
      data: () => alice.sendData("kind", Uint8Array.of(1)),
      direct: () => direct.send("direct"),
      keys: () => alice.refreshKeys(),
    };
    const backlog = Array.from({ length: BACKLOG_STEPS }, () =>
      random.weighted({ text: 12, data: 4, direct: 3, keys: 1 }),
    );
    for (const step of backlog) await steps[step]();

    const views: number[][] = [];
    const perhapsOpenView = () => {
      if (random.below(2) === 0) random.pick(DEFERRALS)?.(() => views.push(openView(bob)));
    };
    const real = world.store("Bob");
    const save: Store["save"] = (state, records) => (perhapsOpenView(), real.save(state, records));
    const bob: Room = await Room.open({ store: { ...real, save } });
    world.atEnd(() => bob.close());

    // A listener finds its message at the end of the history, also in an array that it has taken earlier.
    const { history } = bob;
    const misplaced: Entry[] = [];
    const sends: Promise<unknown>[] = [];
    const onPost = (entry: Entry) => {
      if (history.findLast(isPost) !== entry) misplaced.push(entry);
      if (random.below(8) === 0) sends.push(bob.send("own"));
      perhapsOpenView();
    };
    bob.on("message", onPost);
    bob.on("data", onPost);
    bob.on("change", perhapsOpenView);
    await bob.ready();
    await Promise.all(sends);

    const all = othersIn(bob);
    assert.equal(all.length, backlog.filter((step) => step === "text" || step === "data").length);
    assert.ok(views.length > 0);
    for (const view of views) assert.deepEqual(view, all);
    assert.deepEqual([misplaced, texts(bob, "Bob").length], [[], sends.length]);
  });
}

test("without MessageChannel, each message still comes in a task of its own", SLOW, async (t) => {
  const world = await World.start(t);
  const alice = await world.found("Alice");
  await (await world.add(alice, "Bob")).close();
  const sent = ["one", "two", "three"];
  await Promise.all(sent.map((text) => alice.send(text)));

  const { MessageChannel } = globalThis;
  Reflect.deleteProperty(globalThis, "MessageChannel");
  t.after(() => (globalThis.MessageChannel = MessageChannel));

  const bob = await world.reopen("Bob");
  const seen: string[] = [];
  let latest = "";
  bob.on("message", ({ text }) => {
    latest = text;
    queueMicrotask(() => seen.push(latest));
  });
  await until("all have arrived", () => seen.length === sent.length);
  assert.deepEqual(seen, sent);
});
