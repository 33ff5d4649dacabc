// What honest people, their networks and the relay do in the model.

import { setImmediate } from "node:timers/promises";
import type { Conversation, Room } from "../../src/index.js";
import { limits } from "../../src/limits.js";
import { PAST_EPOCH_LIFE_MS } from "../../src/log/channel.js";
import { deviceOf, until } from "../support.js";
import { hasPastKeys, holdReading } from "../timing.js";
import { conversationsOf, type Actor, type Present, type Stage } from "./stage.js";

const PEOPLE_MAX = 5;
const MINUTE_MS = 60_000;
const PAST_KEYS_GONE_MS = PAST_EPOCH_LIFE_MS + 24 * 60 * MINUTE_MS;

/** How far the clock jumps: past a round of attestations, past the life of an epoch's keys, and back. */
const JUMPS_MS = [20 * MINUTE_MS, PAST_KEYS_GONE_MS, -10 * MINUTE_MS];

export interface Guest {
  isHost?: boolean;
  isDishonest?: boolean;
  isPatient?: boolean;
}

export class Steps {
  private restore: (() => Promise<void>) | undefined;
  /** The people who were members at the last backup of the relay. */
  private backedUp: Actor[] = [];

  /** A relay that has been restored needs a host that stays, so the founder is then neither removed nor restored. */
  constructor(
    private readonly stage: Stage,
    private readonly sparesFounder: boolean,
  ) {}

  async say(author = this.stage.random.pick(this.stage.present), where?: Conversation): Promise<void> {
    if (!author) return;
    await this.stage.call(author, ...this.stage.saying(author, where ?? this.anyConversation(author)));
  }

  /** Everybody writes in one conversation at the same moment. */
  async sayAtOnce(): Promise<void> {
    const { stage } = this;
    const first = stage.random.pick(stage.members);
    const id = first && this.anyConversation(first).id;
    const writers = stage.members.flatMap((author) =>
      conversationsOf(author.room).flatMap((conversation) => (conversation.id === id ? { author, conversation } : [])),
    );
    await Promise.all(writers.map(({ author, conversation }) => this.say(author, conversation)));
  }

  async converse(): Promise<void> {
    const { stage } = this;
    const { random } = stage;
    const starter = random.pick(stage.present);
    const chosen = starter?.room.members.filter(({ name }) => name === starter.name || random.below(4) > 0) ?? [];
    const circle = chosen.map(({ name }) => name);
    const name = random.pick(["", "a name"]);
    const isFull = stage.circles.size >= limits.conversationsFollowed;
    if (!starter || isFull || new Set(circle).size < circle.length) return;

    const started: Conversation[] = [];
    await stage.call(starter, `starts a conversation of ${circle.join("")}`, async () => {
      const devices = chosen.map(({ device }) => device);
      const conversation = await starter.room.startConversation(devices, name);
      stage.circles.set(conversation.id, circle);
      started.push(conversation);
    });
    if (started[0]) await this.say(starter, started[0]);
  }

  async promote(): Promise<void> {
    const { stage } = this;
    const host = this.anyHost();
    const member = stage.random.pick(host?.room.members.filter(({ isHost }) => !isHost) ?? []);
    if (host && member) await stage.call(host, `promotes ${member.name}`, () => host.room.makeHost(member.device));
  }

  async invite(wanted: Guest = {}, host = this.anyHost()): Promise<void> {
    const { stage } = this;
    const { random } = stage;
    const { isHost = random.below(2) === 0, isDishonest = false, isPatient = random.below(4) > 0 } = wanted;
    if (!host || stage.people.length === PEOPLE_MAX) return;
    const invites: { link: string; code: string }[] = [];
    await stage.call(host, "invites", async () => invites.push(await host.room.invite({ host: isHost })));
    if (!invites[0]) return;

    const guest = await stage.newPerson(isDishonest);
    guest.inviter = host;
    if (!isHost && !isDishonest && random.below(2) === 0) guest.bot = { handled: [] };
    stage.trace.push(`${guest.name} joins${isHost ? " as a host" : ""}${guest.bot ? " as a bot" : ""}`);
    const room = await guest.join(invites[0]);
    void guest.serve(room);

    const isStuck = () => host.room.status !== "online" || host.trouble !== undefined;
    const isDecided = () => guest.hasBeenMember || room.problem?.code === "invite-used" || isStuck();
    if (isPatient) await until("the guest is in", isDecided);
  }

  async remove(host = this.anyHost()): Promise<void> {
    const { stage } = this;
    const isSpared = (name: string) => name === host?.name || (this.sparesFounder && name === stage.founder.name);
    const member = stage.random.pick(host?.room.members.filter(({ name }) => !isSpared(name)) ?? []);
    const target = stage.personNamed(member?.name);
    if (host && target) await stage.remove(host, target);
  }

  async refresh(person = this.stage.random.pick(this.stage.members)): Promise<void> {
    if (person) await this.stage.call(person, "refreshes", () => person.room.refreshKeys());
  }

  /** One member's frames stall in one direction, while it writes and another makes more commits than keys are kept for. */
  async stall(): Promise<void> {
    const { stage } = this;
    const { random } = stage;
    const slow = random.pick(stage.members);
    const fast = random.pick(stage.members.filter((other) => other !== slow));
    if (!slow || !fast) return;

    const direction = random.below(2) === 0 ? "up" : "down";
    stage.trace.push(`${slow.name} stalls on the way ${direction}`);
    slow.way.stallAfter(direction, random.below(3));
    const writing = stage.begin(slow, ...stage.saying(slow, this.anyConversation(slow)));
    if (random.below(2) === 0) await this.refresh(fast);
    await this.say(fast);

    if (fast.isHost && !fast.isDishonest && random.below(2) === 0) await this.invite({ isPatient: true }, fast);
    else for (let left = limits.pastEpochs + 2; left > 0; left--) await this.refresh(fast);
    slow.way.resume();
    await until("the stalled message is stored", () => !stage.calls.has(writing) || slow.trouble);
  }

  /** One member is busy with a message while its author commits and writes again. Two weeks later the author writes on. */
  async lag(): Promise<void> {
    const { stage } = this;
    const { random } = stage;
    if (stage.circles.size === 0) await this.converse();
    const fast = random.pick(stage.members);
    const where = random.pick(fast?.room.conversations ?? []);
    const isReader = (one: Present) => one !== fast && one.room.conversations.some(({ id }) => id === where?.id);
    const slow = random.pick(stage.members.filter(isReader));
    if (!fast || !where || !slow) return;

    await this.settleKeys();
    stage.trace.push(`${slow.name} lags`);
    const busy = holdReading(slow.room, where.id);
    await this.say(fast, where);
    await this.refresh(fast);
    await this.say(fast, where);
    await busy.release();

    await this.outliveKeys(stage.members);
    await this.say(fast, where);
  }

  /** One member sleeps through a commit and the next two weeks, and writes before it notices that its link is dead. */
  async oversleep(): Promise<void> {
    const { stage } = this;
    const sleeper = stage.random.pick(stage.members);
    const others = stage.members.filter((other) => other !== sleeper);
    if (!sleeper || others.length === 0) return;

    await this.settleKeys();
    stage.trace.push(`${sleeper.name} sleeps`);
    sleeper.link.isDown = true;
    sleeper.link.kill();
    await this.refresh(stage.random.pick(others));

    // The message is written at the moment of waking, before the device finds anything else to send.
    await this.outliveKeys(others, () => stage.begin(sleeper, ...stage.saying(sleeper, sleeper.room)));
    sleeper.link.isDown = false;
    await until("the sleeper is back", () => sleeper.room.status !== "connecting");
  }

  jumpClock(): void {
    const jumpMs = this.stage.random.pick(JUMPS_MS) ?? 0;
    this.stage.trace.push(`the clock jumps by ${jumpMs / MINUTE_MS} minutes`);
    this.stage.clock.advance(jumpMs);
  }

  readmit(): Promise<void> {
    return this.stage.readmit();
  }

  async goAway(): Promise<void> {
    await this.act(this.stage.random.pick(this.stage.present), "goes away", (person) => person.close());
  }

  async comeBack(): Promise<void> {
    const { stage } = this;
    await this.act(stage.random.pick(stage.people.filter(({ room }) => !room)), "comes back", (one) => stage.open(one));
  }

  async crash(): Promise<void> {
    const { random, present, trace } = this.stage;
    // It is in the middle of sending a message.
    const person = random.pick(present);
    void Promise.allSettled([person?.room.send(`last words ${trace.length}`)]);
    for (let turns = random.below(30); turns > 0; turns--) await setImmediate();
    await this.act(person, "crashes", () => person?.crash());
  }

  async killLink(): Promise<void> {
    const person = this.stage.random.pick(this.stage.present);
    await this.act(person, "loses its link", ({ link }) => link.kill());
    // Only a request shows that a link is dead before the next ping does.
    if (person) await this.say(person);
  }

  /** The relay delivers old frames again, and a statement also with another number in its unsigned field. */
  async replay(): Promise<void> {
    const { random, members } = this.stage;
    await this.act(random.pick(members), "gets frames again", ({ way }) => {
      for (let left = 4; left > 0; left--) way.replay((frames) => random.pick(frames), left % 2 === 0);
    });
  }

  /** The relay keeps one envelope from a member, until that asks again. */
  async withhold(): Promise<void> {
    const { stage } = this;
    const reader = stage.random.pick(stage.honestMembers);
    const writer = stage.random.pick(stage.honestMembers.filter((other) => other !== reader));
    if (!reader || !writer) return;

    stage.isRelayHostile = true;
    await this.act(reader, "misses an envelope", ({ way }) => (way.withholds = true));
    for (let left = 2; left > 0; left--) await this.say(writer, writer.room);
    reader.way.withholds = false;
  }

  backUpDevices(): void {
    for (const person of this.stage.people) person.backUp();
    this.stage.trace.push("the devices are backed up");
  }

  async restoreDevice(): Promise<void> {
    const { stage } = this;
    const { random } = stage;
    const person = random.pick(stage.people.slice(this.sparesFounder ? 1 : 0));
    if (person?.room && random.below(2) === 0) {
      this.backUpDevices();
      await this[random.pick(["say", "refresh"] as const) ?? "say"](person as Present);
    }

    if (!person || !(await person.restore())) return;
    person.isRestored = true;
    await this.act(person, "is restored", () => stage.open(person));
  }

  async backUpRelay(): Promise<void> {
    this.stage.trace.push("the relay is backed up");
    this.backedUp = this.stage.people.filter(({ hasBeenMember }) => hasBeenMember);
    this.restore = await this.stage.world.backUp();
  }

  async restoreRelay(): Promise<void> {
    this.stage.trace.push("the relay is restored");
    this.stage.isRelayRestored = true;
    this.stage.earlyComers = this.backedUp.filter((one) => this.stage.earlyComers?.includes(one) ?? true);
    await this.restore?.();
  }

  /** One device misses a commit, and after a restore of the relay makes another before the rest are back. */
  async split(): Promise<void> {
    const { stage } = this;
    const absent = stage.random.pick(stage.members);
    await this.act(absent, "goes away", (person) => person.close());
    await this.commit();

    for (const person of stage.present) await this.act(person, "goes away", () => person.close());
    await this.restoreRelay();
    await this.act(absent, "comes back", (person) => stage.open(person));
    await this.commit();
  }

  /** Makes the renewals that would fall into the next two weeks, since a new epoch hides a key that was deleted early. */
  private async settleKeys(): Promise<void> {
    for (const person of this.stage.members) {
      const { renewAt = 0 } = deviceOf(person.room).room.state;
      if (renewAt < Date.now() + PAST_KEYS_GONE_MS + MINUTE_MS) await this.refresh(person);
    }
  }

  /** Lets the life of past epochs' keys go by, calls `onJump`, and waits until these people have deleted those keys. */
  private async outliveKeys(people: Present[], onJump?: () => unknown): Promise<void> {
    const { stage } = this;
    const epoch = Math.max(...people.map(({ room }) => deviceOf(room).roster.epoch));
    const online = people.filter(({ room }) => room.status === "online");
    const all = (holds: (room: Room) => boolean) =>
      online.every(({ room }) => room.status === "removed" || holds(room));
    const hasLeftPast = (room: Room) => !hasPastKeys(room, epoch) || epoch - 1 in deviceOf(room).room.state.leftAt;
    await until("all have read the last epoch", () => all(hasLeftPast));

    stage.trace.push("two weeks pass");
    stage.clock.advance(PAST_KEYS_GONE_MS);
    onJump?.();
    await until("rule 3: old keys are deleted", () => all((room) => !hasPastKeys(room, epoch)));
  }

  private async commit(): Promise<void> {
    const change = this.anyHost() ? this.stage.random.weighted({ refresh: 1, invite: 2, remove: 1 }) : "refresh";
    await this[change]();
    await this.say();
  }

  private anyHost(): Present | undefined {
    return this.stage.random.pick(this.stage.honestHosts.filter(({ room }) => room.status === "online"));
  }

  private anyConversation({ room }: Present): Conversation {
    const known = conversationsOf(room).filter(({ id }) => id === room.id || this.stage.circles.has(id));
    return this.stage.random.pick(known) ?? room;
  }

  private async act(person: Actor | undefined, what: string, action: (person: Actor) => unknown): Promise<void> {
    if (!person) return;
    this.stage.trace.push(`${person.name} ${what}`);
    await action(person);
  }
}
