// What the dishonest member and the dishonest host do in the model.

import { hex, type Bytes } from "../../src/bytes.js";
import { random as randomBytes } from "../../src/crypto.js";
import { headerOf } from "../../src/format/handshake.js";
import { limits } from "../../src/limits.js";
import { newEnvelope } from "../../src/relay/frames.js";
import { Cheat, newKey } from "../cheat.js";
import type { Present, Stage } from "./stage.js";

type Trick = (cheat: Cheat, person: Present, stage: Stage) => unknown;

const others = ({ device }: Cheat) => device.room.members.filter((key) => key !== device.self.key);

const OF_A_MEMBER: Record<string, Trick> = {
  "attests falsely": (cheat) => cheat.attestFalsely(others(cheat)),
  "damages its key package": (cheat) => cheat.commit({ claims: { conversationPackage: randomBytes(200) } }),
  "takes the retention chain": (cheat) => cheat.takeChain(1),
  "freezes the room": (cheat) => cheat.takeChain(2),
  "sends junk": async (cheat) => {
    for (let left = limits.passedOver + 1; left > 0; left--) {
      await cheat.store(newEnvelope(cheat.device.state.group, cheat.group.epoch, randomBytes(99)));
    }
    await cheat.publish(randomBytes(99));
  },
  "skips counters": async (cheat) => {
    for (let left = limits.holesPerChain + 1; left > 0; left--) {
      cheat.device.room.state.ownChain.ctr += 2;
      await cheat.store(await cheat.sealText("after a hole"));
    }
  },
  "asks in vain": async (cheat) => {
    for (let left = 3 * limits.requestsPerMember; left > 0; left--) await cheat.askInVain();
  },
  "starts many direct messages": async (cheat, _, { random }) => {
    const victim = random.pick(others(cheat));
    for (let left = limits.conversationsFollowed; victim && left > 0; left--) await cheat.announceDirect(victim);
  },
  "repeats statements": async (cheat, _, { wiretap }) => {
    const statements = wiretap.handshakes.filter(({ message }) => headerOf(message).is !== "commit");
    await Promise.allSettled(statements.slice(-6).map(({ group, message }) => cheat.repeatStatement(group, message)));
  },
  "leaves a conversation, and stays": async (cheat, person, stage) => {
    const subgroup = cheat.device.conversations.active.find(({ id, isDirect }) => stage.circles.has(id) && !isDirect);
    if (!subgroup?.mayWrite || subgroup.hasUnsent || subgroup.members.length < 2) return;

    // The key packages of others may be damaged too.
    const text = `<forged ${stage.trace.length}>`;
    const [made] = await Promise.allSettled([cheat.leaveAndStay(subgroup, text)]);
    if (made.status === "fulfilled") person.otherGroups.push(made.value);
    stage.forged.push(text);
  },
};

const OF_A_HOST: Record<string, Trick> = {
  "plants a host": async (cheat, person) => person.otherKeys.push(await cheat.plantHost()),
  "lists a host that is no member": async (cheat, person) => {
    const phantom = await newKey();
    person.otherKeys.push(phantom);
    await cheat.commit({ hosts: [...cheat.hosts, hex(phantom.publicKey)] });
  },
  "claims to be ahead": (cheat) => cheat.claimToBeAhead(),
};

/** One of the dishonest closes its library, plays a trick with its store, and opens the library again. */
export async function playTrick(stage: Stage): Promise<void> {
  const { random } = stage;
  const person = anyCheat(stage);
  if (!person) return;
  const tricks = person.isHost && random.below(2) === 0 ? OF_A_HOST : OF_A_MEMBER;
  const [what, trick] = random.pick(Object.entries(tricks)) as [string, Trick];

  await perform(stage, person, what, trick);
}

/** One of the dishonest writes a message under the founder's name, and then takes its own again. */
export async function takeName(stage: Stage): Promise<void> {
  const person = anyCheat(stage);
  // A guest that joined just then would rightly know the member by that name.
  if (!person || stage.people.some(({ hasBeenMember }) => !hasBeenMember)) return;

  for (const name of [stage.founder.name, person.name]) {
    await perform(stage, person, `calls itself ${name}`, async (cheat) => {
      await cheat.commit({ name });
      await cheat.publish(cheat.device.room.state.ownCommit?.message as Bytes);
    });
    await stage.call(person, ...stage.saying(person, person.room));
  }
}

function anyCheat(stage: Stage): Present | undefined {
  return stage.random.pick(stage.members.filter((one) => one.isDishonest && !one.trouble && !stage.isTarget(one)));
}

async function perform(stage: Stage, person: Present, what: string, trick: Trick): Promise<void> {
  stage.trace.push(`${person.name} ${what}`);
  await person.close();
  // A trick that the relay refuses, as in a frozen room, has just failed.
  await Promise.allSettled([
    Cheat.with(person.store(), stage.world.relay.url, async (cheat) => {
      await trick(cheat, person, stage);
    }),
  ]);
  await stage.open(person);
}

/** An honest host makes an invite that stays open. The dishonest hosts learn its secret, and are even told its code. */
export async function leaveInviteOpen(stage: Stage): Promise<void> {
  const host = stage.random.pick(stage.honestHosts);
  if (!host) return;
  await stage.call(host, "leaves an invite open", async () => {
    // The host may have gone away by the time the invite is made.
    const { room } = host;
    const invite = await room.invite();
    for (const { name, isHost } of room.members) {
      const person = stage.personNamed(name);
      if (isHost && person?.isDishonest) person.knownInvites.push(invite);
    }
  });
}
