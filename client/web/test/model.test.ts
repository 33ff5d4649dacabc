// Whole rooms on a real relay, in which things go wrong at random. When the faults stop, four judges check the rules of
// docs/protocol/rooms.md. The seed decides what happens, but not the keys or the timing.
//
// `SEEDS=100..200` chooses other seeds, and `RELEASE=0.4.0` gives the honest people that release's library.

import assert from "node:assert/strict";
import { test } from "node:test";
import { limits } from "../src/limits.js";
import { heal, judgeEndings, judgeKeys, judgePower, judgeProof } from "./model/judges.js";
import { Stage } from "./model/stage.js";
import { Steps } from "./model/steps.js";
import { leaveInviteOpen, playTrick, takeName } from "./model/tricks.js";
import { Random, seeds } from "./random.js";
import { Release, type Version } from "./release.js";
import { clockOf, SLOW, World } from "./support.js";

const STEPS = 16;

const release = process.env.RELEASE as Version | undefined;

// An earlier release keeps its own number of epochs, which a burst of commits must then exceed.
const small = {
  conversationsFollowed: 4,
  generationsPerMaker: 8,
  holesPerChain: 8,
  passedOver: 8,
  requestsPerMember: 2,
};
Object.assign(limits, small, release ? {} : { pastEpochs: 2 });

const EVERYDAY = {
  say: 4,
  sayAtOnce: 1,
  converse: 3,
  invite: 2,
  promote: 1,
  remove: 1,
  refresh: 1,
  goAway: 2,
  comeBack: 4,
};
const ACCIDENTS = { crash: 1, killLink: 1, stall: 2, jumpClock: 1 };
// These faults show only when keys expire. Their steps look into a device, so they cannot play an earlier release.
const LATE_EFFECTS = release ? {} : { lag: 3, oversleep: 2 };
const OLD_COPIES = { backUpDevices: 1, restoreDevice: 2, readmit: 2 };

/** The seeds take turns among these. Each has the steps that it may take, and how often. */
const PLOTS = {
  "bad timing": { ...EVERYDAY, ...ACCIDENTS, ...LATE_EFFECTS, stall: 4 },
  "dishonest members": { ...EVERYDAY, stall: 1, replay: 2, withhold: 1, trick: 13, takeName: 1, leaveInviteOpen: 1 },
  "restored devices": { ...EVERYDAY, ...ACCIDENTS, ...OLD_COPIES, replay: 1 },
  "a restored relay": { ...EVERYDAY, ...OLD_COPIES, crash: 1, killLink: 1, backUpRelay: 1, restoreRelay: 1, split: 2 },
};

type Plot = keyof typeof PLOTS;
type Step = Exclude<keyof Steps, "constructor"> | "trick" | "takeName" | "leaveInviteOpen";

async function play(stage: Stage, plot: Plot): Promise<void> {
  const restoresRelay = plot === "a restored relay";
  const steps = new Steps(stage, restoresRelay);
  await (await (await stage.newPerson()).join(stage.world.relay.firstInvite)).ready();
  await steps.invite();
  if (restoresRelay) await steps.backUpRelay();

  if (plot === "dishonest members") {
    for (const isHost of [false, true]) await steps.invite({ isHost, isDishonest: true, isPatient: true });
    await steps.converse();
  }

  for (let count = 0; count < STEPS; count++) {
    const step = stage.random.weighted(PLOTS[plot] as Record<Step, number>);
    if (step === "trick") await playTrick(stage);
    else if (step === "takeName") await takeName(stage);
    else if (step === "leaveInviteOpen") await leaveInviteOpen(stage);
    else await steps[step]();
  }
}

for (const seed of seeds(8)) {
  const plots = Object.keys(PLOTS) as Plot[];
  const plot = plots[seed % plots.length] as Plot;

  test(`a room keeps the four rules with ${plot}, seed ${seed}`, SLOW, async (t) => {
    const world = await World.start(t);
    const library = release && (await Release.load(world, release)).library;
    const stage = new Stage(world, new Random(seed), clockOf(t), library);

    // Each judge has its say, whatever the ones before it have found.
    const failures: string[] = [];
    const acts = { "the run": () => play(stage, plot), healing: heal, "rule 1": judgePower, "rule 2": judgeProof };
    for (const [name, act] of Object.entries({ ...acts, "rule 3": judgeKeys, "rule 4": judgeEndings })) {
      await act(stage).catch((error: unknown) => {
        if (failures.length === 0) t.diagnostic(stage.describe());
        failures.push(`${name}: ${(error as Error).message}`);
      });
    }
    assert.equal(failures.length, 0, failures.join("\n"));
  });
}
