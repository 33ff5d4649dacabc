// Converts the store of an earlier release. Nothing is written before the device's first save, which replaces the
// whole state.

import { hex } from "../bytes.js";
import type { SubgroupState } from "../conversation/subgroup.js";
import { Identity, random } from "../crypto.js";
import { RoomError } from "../error.js";
import type { Entry } from "../format/entries.js";
import { History } from "../log/history.js";
import { isLedgerRecord } from "../log/ledger.js";
import { BATCH_MAX } from "../log/sealed.js";
import { newChannelState, type ChannelState } from "../log/state.js";
import { epochOf } from "../membership/epochs.js";
import type { MembershipState } from "../membership/membership.js";
import type { RejoinState } from "../membership/rejoin.js";
import { Group } from "../mls/group.js";
import { ownerOf } from "../mls/leaf.js";
import type { EpochParts, GroupParts } from "../mls/parts.js";
import { skippedKey } from "../mls/ratchet.js";
import { emptyRoster, type Exit, type RosterRecord } from "../roster/record.js";
import { Roster } from "../roster/roster.js";
import type { Storage } from "../store/storage.js";
import type { Channel2, State1, State2, Subgroup2 } from "./earlier-states.js";
import { FORMAT, type State } from "./state.js";

/** Returns what a store holds as a state of today's format. */
export async function upgrade(saved: unknown, storage: Storage): Promise<State> {
  const state = await inCurrentFormat(saved, storage);
  if (!state.room.lastHandshake?.hasOrders) state.room.lastHandshake = undefined;

  for (const conversation of state.conversations) {
    // Only conversations that releases up to 0.5.0 have saved lack this flag.
    if (conversation.hasAllGenerations) continue;
    readAgain(conversation, state.roster.epoch);
    storage.rewrite();
  }
  return state;
}

/**
 * Has the next connection read a conversation's logs again, to recover the generations that an earlier release has
 * deleted too soon, and the messages in them. Release 0.4.0 kept only 16, and 0.5.0 could give one too early an epoch.
 */
function readAgain(conversation: SubgroupState, epoch: number): void {
  conversation.lastHandshake = undefined;
  // The saved epochs cannot be trusted, so each generation counts as current and is not deleted too soon.
  for (const generation of conversation.generations) generation.epoch = epoch;

  // The envelopes are fetched again only if this device has warned of one that it could not decrypt.
  const hasMetUnreadable = conversation.warnedInEpoch !== undefined;
  if (hasMetUnreadable) conversation.cursor = 0;
}

/**
 * Converts a state of format 1 or 2 step by step, and has the next save write all of it. Throws on an unknown format.
 */
async function inCurrentFormat(saved: unknown, storage: Storage): Promise<State> {
  const { format } = saved as { format: unknown };
  if (format === FORMAT) return saved as State;
  if (format !== 1 && format !== 2) {
    throw new RoomError("store-failed", "This device was saved by a newer version of the library. Update it.");
  }

  storage.rewrite();
  return fromFormat2(format === 1 ? await fromFormat1(saved as State1, storage) : (saved as State2));
}

/** Converts the state of release 0.3.0 to that of 0.4.0, and builds the history's index from the journal. */
async function fromFormat1(saved: State1, storage: Storage): Promise<State2> {
  const group = saved.mls && Group.decode(saved.mls);
  const state = {
    ...newChannelState(saved.group),
    ...saved,
    format: 2 as const,
    mls: group?.toParts(),
    drafts: saved.drafts.map(({ id }) => id),
    // Release 0.3.0 did not save an invite's token. A random one serves as the invite's id among the hosts.
    invites: saved.invites.map((invite) => ({ token: random(16), ...invite })),
    removed: { ...saved.removed },
    formerNames: {} as Record<string, string>,
    earlier: undefined,
    // In release 0.3.0, a device that was removed from a room of two could still derive the room's later keys. With
    // `renewAt` unset, this device replaces its keys before it writes anything.
    renewAt: undefined,
  };

  // That release had no index of the history, and kept no names of removed members.
  const history = new History(storage, state.history, state.group);
  const { length } = storage;
  await storage.scan((record, position) => {
    // Indexing appends its own pages to the journal. Those and the ledger's records are no entries of the history.
    if (position >= length || isLedgerRecord(record)) return;
    const entry = JSON.parse(record) as Entry;
    history.index(entry, position);
    if (entry.type !== "removed") return;
    // Epoch 0 stands for a removal whose epoch is unknown.
    state.removed[entry.device] ??= 0;
    state.formerNames[entry.device] = entry.name;
  });

  // All existing entries count as handled, so that `Room.unhandled` does not hand a program its old messages again.
  state.history.handled = history.length;
  // A guest that still waits for its Welcome has no group, and has read nothing.
  if (!group) return state;

  // Release 0.3.0 took a readmission for a join and a removal. The members' earlier keys are marked as replaced, or
  // their present ones would count as removed too.
  const replaced = group.members.flatMap(({ profile }) => profile?.predecessors.map(({ key }) => hex(key)) ?? []);
  return { ...state, readEpoch: group.epoch, unrecorded: { epoch: group.epoch }, replaced };
}

/** Converts the flat state of release 0.4.0 to today's, which has a part for each layer. */
async function fromFormat2(saved: State2): Promise<State> {
  const { relay, group, retentionSeed, name, seed, formerSeeds = [], token, seat, takenSeat } = saved;
  const key = hex((await Identity.fromSeed(seed)).publicKey);
  const mls = saved.mls && Group.fromParts(saved.mls);
  const roster = mls ? await rosterOf(saved, key, mls) : emptyRoster(key);

  const { isRemoved, leftAt = {}, renewAt, ownCommit, earlier } = saved;
  const keys = { mls: saved.mls && withoutChainSecrets(saved.mls), isRemoved, leftAt, renewAt, ownCommit };
  return {
    format: FORMAT,
    ...{ relay, group, retentionSeed, name, seed, formerSeeds },
    enrolment: { token, seat, takenSeat },
    roster,
    room: { ...channelOf(saved), ...keys, earlier, owesAttestation: true },
    membership: membershipOf(saved, roster, mls),
    conversations: (saved.subgroups ?? []).map((subgroup) => conversationOf(subgroup, roster.epoch)),
    files: {},
  };
}

/**
 * Builds the roster from a state of 0.4.0. Its members are exactly those of the MLS group, although 0.4.0 could have
 * the relay admit further keys. Only a host keeps its pending removals, because other members derive theirs from the
 * reports again.
 */
async function rosterOf(saved: State2, key: string, group: Group): Promise<RosterRecord> {
  const { replaced = [], formerNames = {}, successors = {}, joinedIn = {} } = saved;
  const epoch = await epochOf(saved.group, group, saved.hosts, emptyRoster(key));
  const exits: Record<string, Exit> = {};
  for (const member of saved.hosts.includes(key) ? saved.removals : []) {
    exits[member] = { isReplaced: replaced.includes(member) };
  }
  for (const [former, since] of Object.entries(saved.removed)) {
    const name = formerNames[former];
    exits[former] = { isReplaced: replaced.includes(former), epoch: since, ...(name !== undefined && { name }) };
  }

  const roster = new Roster({
    roster: {
      ...emptyRoster(key),
      epoch: group.epoch,
      epochIds: saved.epochIds?.length ? saved.epochIds : [epoch.id],
      members: epoch.newcomers,
      hosts: saved.hosts,
      exits,
      successors,
      lastAddition: Math.max(saved.firstEpoch, ...Object.values(joinedIn)),
      // A removal whose epoch is unknown is saved with 0. It counts as 1 here, because 0 would mean that there was
      // none.
      lastRemoval: Math.min(group.epoch, Math.max(0, ...Object.values(saved.removed).map((since) => since || 1))),
    },
  });
  for (const { signer, predecessors, epoch, epochIds, fork, hosts, expelled, replaced, request } of saved.reports ??
    []) {
    const report = { signer, earlierKeys: predecessors, epoch, epochIds, fork, hosts, removed: expelled, replaced };
    if (!request) roster.hold(report);
    else roster.hold({ ...report, request: { ...request, earlierKeys: request.predecessors } });
  }
  return roster.record;
}

/** Collects the invites, key packages and pending changes of the members from a state of 0.4.0. */
function membershipOf(saved: State2, roster: RosterRecord, group: Group | undefined): MembershipState {
  const { closedInvites = [], knocks = [], consents = [], promotions = [], conversationPackages = [] } = saved;
  const { owesReport = false, wantsNewKeys, welcomes } = saved;
  // Without a record of the hosts' activity, a host knows only that it is active itself.
  const hostEpochs = saved.hostEpochs ?? (saved.hosts.includes(roster.self) ? { [roster.self]: roster.epoch } : {});
  const hosts = saved.hosts.filter((host) => group?.member(host));

  return {
    // No package is marked as retired yet. The next epoch marks all but the one that this device's leaf offers.
    packages: { kept: conversationPackages.map(({ message, privateKeys }) => ({ message, privateKeys })) },
    rejoin: rejoinOf(saved),
    invites: {
      open: saved.invites.map(({ sharedWith = [], ...invite }) => ({
        ...invite,
        // Any host may know the secret of another host's invite. For an own invite, the state lists who was told.
        knownTo: invite.issuer ? hosts : sharedWith,
      })),
      closed: closedInvites,
      knocks,
    },
    access: { staleSince: saved.accessStaleSince, published: saved.access },
    readmissions: {
      consents: consents.map(({ predecessors, ...consent }) => ({ ...consent, earlierKeys: predecessors })),
    },
    splits: { hostEpochs, owesReport },
    commits: { promotions, wantsNewKeys, welcomes },
    epochs: { joining: saved.joining },
  };
}

/** Converts a pending request for readmission. */
function rejoinOf({ rejoining }: State2): RejoinState {
  if (!rejoining) return { askedFor: [] };
  const { reason, canFollow, seed, keyPackage, cursor } = rejoining;
  const successor = ownerOf(keyPackage.message).device;
  // Release 0.4.0 did not save who had won a split. A device resumes by itself once those winners are no longer hosts,
  // but with an empty list it waits for its readmission.
  const cause = reason === "copy" ? { isCopied: true } : { isCopied: false, outrankedBy: [] };
  return { rejoining: { ...cause, canFollow, successor, seed, keyPackage, cursor }, askedFor: [successor] };
}

/**
 * Converts a conversation. Release 0.4.0 did not save who made a generation, so its id stands in for the maker. A
 * device writes only to a generation of its own, so this one's next message makes a new one.
 */
function conversationOf(saved: Subgroup2, epoch: number): SubgroupState {
  const { name, listed, announced, vouched } = saved;
  const generations = saved.generations.map(({ id, mls }) => ({ id, mls: withoutChainSecrets(mls), maker: id, epoch }));
  return { ...channelOf(saved), name, listed, starter: listed[0] ?? "", announced, generations, vouched };
}

/** Converts the fields that the room and its conversations have in common. */
function channelOf(saved: Channel2): ChannelState {
  const { group, history, ledger, firstEpoch, lastHandshake, cursor, readEpoch, warnedInEpoch, suspectedAt } = saved;
  const { unrecorded, ownChain, drafts, notes, reset, sealed, leaving, leavers } = saved;
  const channel: ChannelState = {
    ...newChannelState(group),
    ...{ history, ledger, firstEpoch, lastHandshake, cursor, readEpoch, suspectedAt, unrecorded },
    ...{ ownChain, drafts, notes, reset, sealed, leaving, leavers },
    ...(warnedInEpoch !== undefined && { warnedInEpoch }),
  };

  // The state does not say whether an author is about to send withdrawn messages again, so its next batch is checked
  // for repeats.
  for (const [author, { next, seq, holes }] of Object.entries(saved.chains)) {
    channel.chains[author] = { next, seq, holes, repeatsMax: BATCH_MAX };
  }
  // Nor does it say who has claimed that a missing payload exists, so the claim counts as the author's own.
  for (const [author, { last, ...search }] of Object.entries(saved.awaited)) {
    channel.awaited[author] = { ...search, claims: { [author]: last } };
  }
  return channel;
}

/**
 * Replaces the ratchet secret of each skipped message with only that message's key. Earlier releases kept the secret,
 * from which the keys of all later messages follow.
 */
function withoutChainSecrets({ current, past }: GroupParts): GroupParts {
  const convert = ({ fixed, ratchets }: EpochParts): EpochParts => {
    const converted: EpochParts["ratchets"] = {};
    for (const [position, { handshake, application }] of Object.entries(ratchets)) {
      const skipped = Object.entries(application.unusedGenerations);
      const keys = skipped.map(([generation, secret]) => [generation, skippedKey(secret, Number(generation))] as const);
      converted[Number(position)] = {
        handshake,
        application: { ...application, unusedGenerations: Object.fromEntries(keys) },
      };
    }
    return { fixed, ratchets: converted };
  };

  const pastEpochs = Object.entries(past).map(([epoch, parts]) => [epoch, convert(parts)] as const);
  return { current: convert(current), past: Object.fromEntries(pastEpochs) };
}
