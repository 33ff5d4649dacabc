// Makes, joins and deletes a conversation's generations. A *generation* is an MLS group that one member, its maker,
// creates for its own messages in one epoch of the room. Each travels as a Welcome in the conversation's handshake log.

import { hex, type Bytes } from "../bytes.js";
import { hash, Identity, random } from "../crypto.js";
import { malformed } from "../error.js";
import { Handshake } from "../format/handshake.js";
import { openStatement, sealStatement } from "../format/statement.js";
import { limits } from "../limits.js";
import { HandshakeReader, type Item } from "../log/handshake-reader.js";
import { expectCounter } from "../log/heads.js";
import type { Packages } from "../membership/packages.js";
import { Group } from "../mls/group.js";
import { newKeyPackage, ownerOf } from "../mls/leaf.js";
import { asBytes } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { partsOf, type Generation, type Subgroup } from "./subgroup.js";

/** Makes and publishes the generation that this device writes to, unless it has one or may not write. */
export async function provideKeys(subgroup: Subgroup, packages: Packages, connection: Connection): Promise<void> {
  const { context, state } = subgroup;
  const generation = await context.turns.change(async () => {
    if (!subgroup.own && subgroup.mayWrite) state.generations.push(await makeGeneration(subgroup, packages));
    return subgroup.own;
  });

  // The generation is saved before it is published, so after a crash the same Welcome is sent again.
  const message = generation?.unpublished;
  if (message) await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, message] });
  await context.turns.change(() => {
    if (generation) generation.unpublished = undefined;
    subgroup.wantsKeys = false;
  });
}

/**
 * Creates an MLS group with the conversation's current members, and the signed message that carries its Welcome. The
 * creator is a throwaway key, and this device joins by the Welcome like the others, so that a restored copy of its
 * store can join too.
 */
async function makeGeneration(subgroup: Subgroup, packages: Packages): Promise<Generation> {
  const { audience, context, epoch, room, state, venue } = subgroup;
  const id = random(16);
  const empty = await Group.create(id, await newKeyPackage(await Identity.fromSeed(random(32)), "", null));

  const usable = await Promise.all(subgroup.members.map((member) => usablePackage(subgroup, empty, member)));
  const welcome = await empty.welcomeAll(usable.filter((keyPackage) => keyPackage !== undefined));
  const group = await join(packages, id, welcome);

  // Release 0.4.0 takes signals only under a generation with this proof that its maker has the room's current keys.
  const proof = await (await (room.group as Group).exportCipher("conversation", state.group)).seal(hash(id, welcome));
  const unpublished = await sealStatement(venue, context.self.identity, Handshake.GENERATION, [id, welcome, proof]);
  return { id: hex(id), mls: partsOf(group), maker: context.self.key, epoch, madeFor: audience, unpublished };
}

/**
 * Returns a member's key package, or `undefined` if it is missing or invalid. One bad package must not stop the others.
 */
async function usablePackage(subgroup: Subgroup, empty: Group, member: string): Promise<Bytes | undefined> {
  try {
    const keyPackage = asBytes(subgroup.room.leafOf(member)?.profile?.conversationPackage);
    if (ownerOf(keyPackage).device !== member) throw malformed("a key package that is another device's");
    await empty.checkAddition(keyPackage);
    return keyPackage;
  } catch (error) {
    return subgroup.diagnose(`the key package of ${member} is unusable, so a generation leaves it out`, error);
  }
}

/** Joins a generation by its Welcome. Every kept key package is tried, because the maker may have used an older one. */
async function join(packages: Packages, id: Bytes, welcome: Bytes): Promise<Group> {
  const failures = [];
  for (const keyPackage of packages.newestFirst) {
    try {
      return await Group.joinUnchanging(id, welcome, keyPackage);
    } catch (error) {
      failures.push(error);
    }
  }
  throw new AggregateError(failures, "none of this device's key packages opens the generation");
}

/** Whether a conversation has generations to delete: those from before `epoch`, or all if it is over. */
export function hasKeysBefore(subgroup: Subgroup, epoch: number): boolean {
  const { generations } = subgroup.state;
  return (
    generations.length > 0 &&
    (subgroup.isOver || generations.some((generation) => isBefore(subgroup, generation, epoch)))
  );
}

/**
 * Deletes the generations that `hasKeysBefore` finds. All messages from before `epoch` must have been read. Call this
 * inside `Turns.change`.
 */
export function forgetKeysBefore(subgroup: Subgroup, epoch: number): void {
  const { isOver } = subgroup;
  keepOnly(subgroup, (generation) => !isOver && !isBefore(subgroup, generation, epoch));
}

/**
 * Whether a generation was out of use when `epoch` began: it belongs to an earlier epoch, or its maker had been
 * removed. The second test is needed because the maker states the generation's epoch, and could name one far ahead.
 */
function isBefore({ context }: Subgroup, generation: Generation, epoch: number): boolean {
  const makerRemovedIn = context.roster.record.exits[generation.maker]?.epoch ?? Infinity;
  return generation.epoch < epoch || makerRemovedIn <= epoch;
}

/** Deletes the generations that fail `isKept`, and has the store rewritten so that their keys leave the disk. */
function keepOnly({ context, state }: Subgroup, isKept: (generation: Generation, at: number) => boolean): void {
  const kept = state.generations.filter(isKept);
  if (kept.length === state.generations.length) return;
  state.generations = kept;
  context.storage.rewrite();
}

/** Reads a conversation's handshake log, and joins the generations in it. */
export class GenerationReader extends HandshakeReader {
  /** Set if a generation has been skipped because the room was not up to date. The log is then read again. */
  mustStartOver = false;

  /** `applyRoom` applies what has arrived for the room, and returns whether the room is then up to date. */
  constructor(
    private readonly subgroup: Subgroup,
    private readonly packages: Packages,
    private readonly applyRoom: () => Promise<boolean>,
  ) {
    super(subgroup);
  }

  protected get isHoldingBack(): boolean {
    return this.mustStartOver;
  }

  /**
   * Runs when the conversation is up to date. It shows gaps for the messages that members say they have written here
   * and that have not come, and keeps only the latest generations of each maker.
   */
  settle(): Promise<void> {
    const { subgroup } = this;
    const { state } = subgroup;
    for (const [author, ctr] of Object.entries(state.vouched)) {
      if (subgroup.includes(author)) expectCounter(subgroup, author, ctr);
    }
    state.vouched = {};
    state.hasAllGenerations = true;

    const { generations } = state;
    const laterOnes = (maker: string, at: number) => generations.slice(at + 1).filter((other) => other.maker === maker);
    if (generations.length > limits.generationsPerMaker) {
      keepOnly(subgroup, ({ maker }, at) => laterOnes(maker, at).length < limits.generationsPerMaker);
    }
    return Promise.resolve();
  }

  protected override restart(): void {
    super.restart();
    this.mustStartOver = false;
  }

  /** Whether to queue a message. A known one is wanted only if an earlier release may have deleted its generation. */
  protected isWanted(_: Item, isKnown: boolean): boolean {
    return !isKnown || !this.subgroup.state.hasAllGenerations;
  }

  /** Joins the generation in a handshake message, unless the message is invalid or this device has that generation. */
  protected async applyOne(item: Item): Promise<void> {
    const { subgroup } = this;
    const { ledger, state } = subgroup;
    // The message may have been queued twice, and have become known since.
    if (!this.isWanted(item, ledger.kindOf(item.hash) !== undefined)) return this.note(item, false);

    // The room's commits that arrived before the generation must be applied first. Otherwise it would get too early an
    // epoch, and a maker that has just been readmitted would be unknown.
    this.mustStartOver = !(await this.applyRoom());
    if (this.mustStartOver) return;

    const statement = await this.read(item);
    // The ledger keeps a copy only of a valid message.
    this.note(item, statement !== undefined);
    if (!statement) return;

    const { id, welcome, maker } = statement;
    const held = state.generations.find((generation) => generation.id === hex(id));
    if (held) {
      // While deleted generations are being joined again, a held one moves to the list's end. That keeps the list in
      // the log's order, by which `settle` chooses the latest.
      if (!state.hasAllGenerations) state.generations = [...state.generations.filter((other) => other !== held), held];
      return;
    }

    const group = await join(this.packages, id, welcome).catch((error: unknown) =>
      subgroup.diagnose(`the generation in handshake message ${item.seq} cannot be joined`, error),
    );
    if (group) state.generations.push({ id: hex(id), mls: partsOf(group), maker, epoch: subgroup.epoch });
  }

  /**
   * Decrypts and verifies a generation's message. Returns `undefined` unless a member of the conversation has signed
   * it.
   */
  private async read({ seq, message }: Item) {
    const { subgroup } = this;
    try {
      const { signer, fields } = await openStatement(subgroup.venue, Handshake.GENERATION, message);
      if (!subgroup.lists(signer)) throw new Error("its signer is not in the conversation");
      return { maker: signer, id: asBytes(fields[0]), welcome: asBytes(fields[1]) };
    } catch (error) {
      return subgroup.diagnose(`handshake message ${seq} is no valid generation`, error);
    }
  }
}
