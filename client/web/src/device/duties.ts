// The duties of a device: the background tasks that it runs on each connection, and the conditions under which they
// run.

import { forgetKeysBefore, hasKeysBefore, provideKeys } from "../conversation/generations.js";
import type { Subgroup } from "../conversation/subgroup.js";
import { isRefusal, RoomError } from "../error.js";
import type { Channel } from "../log/channel.js";
import { finishRound } from "../log/heads.js";
import type { Outbox, Reading } from "../log/outbox.js";
import { mustPutBack, putBack } from "../log/restore.js";
import { beginChain, isFrozenForGood } from "../log/retention.js";
import type { Subscription } from "../log/subscription.js";
import { ACCESS_DELAY_MS } from "../membership/access.js";
import type { Connection } from "../relay/connection.js";
import { isWriteBarred, NOT_ADMITTED } from "../relay/frames.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { Device } from "./device.js";
import { askToJoin } from "./enrol.js";
import { OrderKeeper } from "./order-keeper.js";
import type { Subscriptions } from "./subscriptions.js";

/** A background task. The session calls `work` whenever `isDue` holds, and retries it if it fails. */
export interface Duty {
  name: string;
  isDue: () => boolean;
  work: () => Promise<unknown>;
}

/** What the duties on one connection work with. */
export interface Shift {
  device: Device;
  connection: Connection;
  subscriptions: Subscriptions;
  options: ConnectOptions;
}

/** Returns the room's duties for a new connection. */
export function roomDuties(shift: Shift, outbox: Outbox): Duty[] {
  const { device, connection, subscriptions } = shift;
  const { room, roster, turns, ledgers, conversations } = device;
  const { access, commits, invites, packages, rejoin, splits } = device.membership;
  const subscription = subscriptions.room;
  const guard = retentionGuardOf(room, connection);
  const keeper = new OrderKeeper(device, connection, shift.options);
  const issuers = new Map<string, string>();
  let hasAsked = false;

  // The relay may have been restored since the last connection.
  access.chore.request();
  invites.chore.request();
  outbox.noteConnection();

  // A device is out of step while it awaits its readmission.
  const isInStep = () => room.isJoined && !rejoin.isOutOfStep;
  // An old key package is deleted once no conversation can have an unread Welcome for it, which `clearedEpoch` says.
  // That is costly to compute and never above `oldestEpoch`, so the latter is tested first.
  const canForgetPackages = () =>
    isInStep() && packages.hasAnyBefore(room.oldestEpoch) && packages.hasAnyBefore(subscriptions.clearedEpoch);
  // `hasKeysBefore` is true for keys from before an epoch, and for any keys of a conversation that is over. With epoch
  // 0, it finds only the latter.
  const endedWithKeys = () => conversations.all.filter((subgroup) => hasKeysBefore(subgroup, 0));

  // These duties wait until the room has been read, and until all that a restored relay has lost is back.
  const whenInSync: Duty[] = [
    {
      // Publishes a guest's request to join, or a request for readmission: on each connection, and when it changes.
      name: "asking",
      isDue: () => !hasAsked || rejoin.mustAsk,
      work: async () => {
        await askToJoin(device, connection);
        await rejoin.ask(connection);
        hasAsked = true;
      },
    },
    {
      name: "sending",
      isDue: () => outbox.hasWork,
      work: () => outbox.work(connection, readingOf(shift, subscription)),
    },
    { name: "committing", isDue: () => commits.hasWork && !keeper.mustTakeOverPeriod, work: () => commit(shift) },
    {
      // A Welcome follows the access set, so that the welcomed device has all its rights at once.
      name: "welcoming",
      isDue: () => commits.owesWelcome && !access.isStale,
      work: () => commits.publishWelcome(connection),
    },
    { name: "reporting", isDue: () => splits.owesReport && isInStep(), work: () => splits.report(connection) },
    {
      // Fetches the key packages of the guests that ask to join.
      name: "fetching",
      isDue: () => isInStep() && invites.awaitingKeyPackages.length > 0,
      work: () => invites.fetchKeyPackages(connection),
    },
    {
      // Brings the relay's list of admitted keys in line with the members.
      name: "admitting",
      isDue: () => access.chore.isDue && access.mayPublish,
      work: () => access.chore.run(() => access.publish(connection)),
    },
    {
      // A removed host can make invites until the access set has dropped it, so they are revoked after that.
      name: "revoking",
      isDue: () => invites.chore.isDue && !access.chore.isPending && roster.isHost && rejoin.followsCommits,
      work: () => invites.chore.run(() => invites.correctRelay(connection, issuers)),
    },
    { name: "guarding", isDue: () => !guard.isDone && roster.isHost, work: () => guard.run() },
    { name: "taking over", isDue: () => keeper.mustTakeOverPeriod, work: () => keeper.takeOverPeriod() },
    { name: "ordering", isDue: () => keeper.hasWork, work: () => keeper.work() },
    { name: "unlisting", isDue: () => keeper.mustEmptyOwn, work: () => keeper.emptyOwn() },
    { name: "expiring", isDue: () => room.hasExpiredKeys, work: () => turns.change(() => room.expireKeys()) },
    {
      name: "retiring",
      isDue: canForgetPackages,
      work: () => turns.change(() => canForgetPackages() && packages.forgetBefore(subscriptions.clearedEpoch)),
    },
    {
      name: "clearing",
      isDue: () => endedWithKeys().length > 0,
      work: () => turns.change(() => endedWithKeys().forEach((subgroup) => forgetKeysBefore(subgroup, 0))),
    },
    {
      // Frees the ledgers' older items from memory, unless a channel is catching up and needs them.
      name: "releasing",
      isDue: () => ledgers.isIdle && subscriptions.unread.length === 0,
      work: () => turns.change(() => subscription.isLive && subscriptions.unread.length === 0 && ledgers.release()),
    },
    monitoring(room),
  ];

  const isInSync = () => subscription.isLive && !mustPutBack(room);
  const always = [...readingDuties(connection, subscription), shuttingOut(shift, isInSync)];
  return [...always, ...whenInSync.map((duty) => onlyWhile(isInSync, duty))];
}

/** Returns one conversation's duties. They wait while the room itself is being read or put back. */
export function conversationDuties(shift: Shift, subgroup: Subgroup, subscription: Subscription, outbox: Outbox) {
  const { device, connection, subscriptions } = shift;
  const { room, turns, conversations } = device;
  const { packages } = device.membership;
  const guard = retentionGuardOf(subgroup, connection);
  outbox.noteConnection();

  const hasOldKeys = () => hasKeysBefore(subgroup, room.oldestEpoch) || packages.hasAnyBefore(room.oldestEpoch);
  const whenInSync: Duty[] = [
    {
      // Announces the conversation to its members. Its retention chain is begun first, before they learn the group's
      // id.
      name: "announcing",
      isDue: () => conversations.needsAnnouncing(subgroup),
      work: async () => {
        await guard.run();
        await turns.change(async () => conversations.needsAnnouncing(subgroup) && conversations.announce(subgroup));
      },
    },
    {
      // Makes the generation that a waiting payload or signal needs.
      name: "keying",
      isDue: () => (outbox.hasUnsealed || subgroup.wantsKeys) && subgroup.mayWrite && !subgroup.writingGroup,
      work: () => Promise.all([guard.run(), provideKeys(subgroup, packages, connection)]),
    },
    {
      name: "sending",
      isDue: () => outbox.hasWork && !conversations.isAnnouncing && !conversations.needsAnnouncing(subgroup),
      work: () => outbox.work(connection, readingOf(shift, subscription)),
    },
    {
      // Catches up once more before a removed member is refused or old keys are deleted. The relay may have skipped an
      // envelope and not said so yet, and only its answer to a SUB shows that nothing is left to read.
      name: "checking",
      isDue: () => subgroup.needsBarrier || (subscription.clearedEpoch < room.oldestEpoch && hasOldKeys()),
      work: () => Promise.resolve(subscription.fallBehind()),
    },
    {
      name: "expiring",
      isDue: () => hasKeysBefore(subgroup, subscription.clearedEpoch),
      work: () => turns.change(() => forgetKeysBefore(subgroup, subscription.clearedEpoch)),
    },
    monitoring(subgroup),
  ];

  const isInSync = () => subscription.isLive && !mustPutBack(subgroup);
  const isDue = () => subscriptions.room.isLive && !mustPutBack(room) && !subgroup.hasLeft;
  return [...readingDuties(connection, subscription), ...whenInSync.map((duty) => onlyWhile(isInSync, duty))]
    .map((duty) => onlyWhile(isDue, duty))
    .map(({ name, isDue, work }) => ({
      name: `${name} ${subgroup.id}`,
      isDue,
      work: () => work().catch((error: unknown) => giveUpIfHopeless(subgroup, error)),
    }));
}

/**
 * Leaves a conversation if `error` shows that the relay refuses it for good, and otherwise throws the error. A
 * dishonest starter can name another workspace's group, or freeze its own with a key that nobody else has.
 */
async function giveUpIfHopeless(subgroup: Subgroup, error: unknown): Promise<void> {
  const { context, members, room, state } = subgroup;
  // A group is taken for another workspace's if somebody else has named it, and this device has never got to read it.
  const isForeign = isRefusal(error, NOT_ADMITTED) && state.readEpoch === 0 && !context.self.isOwn(state.starter);
  // A frozen conversation is given up only if this device is leaving anyway, or is alone. Otherwise its user decides.
  const isUnwanted = state.leaving !== undefined || room.state.leaving !== undefined || members.length === 1;
  if (!isForeign && !(isFrozenForGood(error) && isUnwanted)) throw error;

  subgroup.diagnose("a conversation that the relay refuses for good has been left", error);
  await context.turns.change(() => subgroup.giveUp());
}

/**
 * Makes this device's next commit. If the relay refuses that while a member is to be removed, the access set drops the
 * member first, and the commit is tried again. A full workspace takes a commit only after such a set, and a read-only
 * one takes nothing but the set. Until the commit has won, `mayWrite` keeps this device from using the old keys.
 */
async function commit({ device, connection }: Shift): Promise<void> {
  const { access, commits } = device.membership;
  try {
    return await commits.commit(connection);
  } catch (error) {
    const isRefused = error instanceof RoomError && error.code === "refused";
    if (!isRefused || device.roster.certainlyUnwanted.length === 0 || !access.mayPublish) throw error;
  }

  await access.publish(connection);
  await commits.commit(connection).catch((cause: unknown) => {
    if (!(cause instanceof RoomError && isWriteBarred(cause))) throw cause;
    const outcome = "The removed device is shut out, but this one sends nothing until it can replace the room's keys.";
    const { relayCode = "", retryable, retryAfterMs } = cause;
    throw new RoomError("refused", `${outcome} ${cause.message}`, { cause, relayCode, retryable, retryAfterMs });
  });
}

/**
 * The duty that drops a member from the relay's access set if the commit for its removal takes long. The member could
 * otherwise beat every such commit with one of its own, or keep the host busy with reading.
 */
function shuttingOut({ device, connection }: Shift, isInSync: () => boolean): Duty {
  const { membership, roster } = device;
  let removal = { summary: "", since: 0, isDone: false };
  // One access set is published for each list of members to remove. While the room is out of sync, `publish` may do
  // nothing, so a change of `isInSync` causes another attempt. `since` is when the list stopped being empty.
  const currentRemoval = () => {
    const summary = `${String(isInSync())} ${roster.certainlyUnwanted.join()}`;
    const since = removal.summary === "" ? performance.now() : removal.since;
    if (removal.summary !== summary) removal = { summary, since, isDone: false };
    return removal;
  };

  return {
    name: "shutting out",
    isDue() {
      if (roster.certainlyUnwanted.length === 0) removal.summary = "";
      if (roster.certainlyUnwanted.length === 0 || !membership.access.mayPublish) return false;
      const { since, isDone } = currentRemoval();
      return !isDone && performance.now() - since >= ACCESS_DELAY_MS;
    },
    async work() {
      const carriedOut = currentRemoval();
      await membership.access.publish(connection, isInSync());
      carriedOut.isDone = true;
    },
  };
}

/** The duties that catch up on a channel, and that publish again what the relay has lost of it. */
function readingDuties(connection: Connection, subscription: Subscription): Duty[] {
  const { channel } = subscription;
  return [
    { name: "reading", isDue: () => !subscription.isLive, work: () => subscription.catchUp() },
    {
      name: "putting back",
      isDue: () => subscription.isLive && mustPutBack(channel),
      work: () => putBack(channel, connection),
    },
  ];
}

/** The duty that ends each round of attestations, and warns of what it has shown. */
function monitoring(channel: Channel): Duty {
  const isDue = () => channel.monitor.isRoundOver(Date.now()) && channel.isJoined;
  return { name: "monitoring", isDue, work: () => finishRound(channel) };
}

/** Returns a duty that is due only while `condition` holds too. */
function onlyWhile(condition: () => boolean, duty: Duty): Duty {
  return { ...duty, isDue: () => duty.isDue() && condition() };
}

/** What an outbox needs to know of the reading. Commits are in the room's log, also for a conversation's outbox. */
function readingOf({ subscriptions }: Shift, subscription: Subscription): Reading {
  return { knowsCommits: () => subscriptions.room.isLive, noteStored: (seq) => subscription.noteStored(seq) };
}

/**
 * Returns a task that registers the key which all members share as the first of the group's retention chain, once on
 * each connection. Otherwise a member could register a key of its own, and use it to *freeze* the group for good, so
 * that the relay refuses its envelopes. A refusal of the registration is only reported.
 */
function retentionGuardOf(channel: Channel, connection: Connection) {
  const guard = {
    isDone: false,
    async run(): Promise<void> {
      if (guard.isDone) return;
      await beginChain(connection, channel.venue).catch((error: unknown) => {
        // A lost connection is no refusal, and must not count as done.
        if (connection.failure) throw error;
        channel.diagnose("the relay has refused to begin the group's retention chain", error);
      });
      guard.isDone = true;
    },
  };
  return guard;
}
