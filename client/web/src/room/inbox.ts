// What an envelope does to a device. This runs inside `Device.change`.
//
// The relay, and every device that it admits, can put anything into the log. So bad input is passed over, in the same
// way by every member, and never stops the room.

import { equal, hex, unhex } from "../bytes.js";
import { receiveAnnouncement } from "../conversation/announcement.js";
import { receiveVouchers } from "../conversation/vouchers.js";
import type { Leaf } from "../mls/leaf.js";
import { encodeEnvelope, type Envelope } from "../relay/frames.js";
import { emptyChain, missingIn, observe } from "./chain.js";
import type { Channel, Unsealed } from "./channel.js";
import { isPost } from "./entries.js";
import { expectCounter, expectLink, isEarlier, receiveAttestation, updateTail } from "./heads.js";
import { receiveInviteNote } from "./hosting.js";
import { decodeAttestation, decodeContent, decodeReset, isContent, Kind, messageIdOf } from "./payload.js";
import { verifyPayload, vouchersIn, type Payload } from "./payload.js";
import { fallOutOfStep } from "./rejoin.js";
import { provenPredecessors } from "./report.js";
import { acknowledge, hashOf } from "./sealed.js";
import { notePassedOver } from "./starting-point.js";
import { currentKey, noteLeaver } from "./trust.js";

/** An author withdraws at most one batch of envelopes, so its repeats are among this many of the latest entries. */
const REPEATS_SEARCH_ENTRIES = 1000;

/** A decrypted envelope. It has no payload if its key is gone, or if the payload is not validly signed. */
type Opened = Unsealed & { payload: Payload | undefined };

const openings = new WeakMap<Envelope, Promise<Opened | undefined>>();

/** Begins to decrypt and verify an envelope whose turn is still to come, so that its signatures are checked meanwhile. */
export function openAhead(channel: Channel, envelope: Envelope): void {
  const isNew = !openings.has(envelope) && !channel.ledger.kindOf(hex(envelope.hash));
  if (isNew && envelope.epoch >= channel.state.firstEpoch) openings.set(envelope, open(channel, envelope));
}

/** Returns `false` if the envelope is new and cannot be read. */
export async function receiveEnvelope(channel: Channel, envelope: Envelope): Promise<boolean> {
  const { state, ledger } = channel;
  if (!equal(envelope.group, state.group)) return true;
  const hash = hex(envelope.hash);
  const { seq, epoch } = envelope;

  const own = state.sealed.find((sealed) => hashOf(sealed) === hash);
  if (own) {
    acknowledge(channel, own, seq);
  } else if (ledger.kindOf(hash) === "read") {
    ledger.note(hash, "read", seq);
  } else if (epoch < state.firstEpoch) {
    notePassedOver(channel, hash);
    ledger.note(hash, "earlier", seq);
  } else {
    return receiveNew(channel, envelope, hash);
  }
  return true;
}

async function receiveNew(channel: Channel, envelope: Envelope, hash: string): Promise<boolean> {
  const { device, state, ledger } = channel;
  const { seq, epoch } = envelope;
  const opened = (await openings.get(envelope)) ?? (await open(channel, envelope));
  openings.delete(envelope);
  const payload = opened?.plaintext && opened.useKey() ? opened.payload : undefined;

  // Only an envelope that moves its author's chain on is certain not to be one that was read long ago.
  const isAhead = opened && payload && payload.ctr >= nextCounterOf(channel, opened.sender.device);
  const kind = isAhead ? undefined : await ledger.lookUp(hash);

  // Release 0.3.0 may have read or written this envelope without noting it.
  const hasSpentKey = opened !== undefined && !opened.plaintext;
  const isUnrecorded = !payload && epoch <= (state.unrecorded?.epoch ?? -1) && (hasSpentKey || epoch < channel.epoch);
  if (kind === "read" || isUnrecorded) {
    ledger.note(hash, "read", seq);
    return true;
  }

  if (opened && payload) {
    // Attestations would soon outweigh the messages, and their authors put them back themselves.
    const isWorthACopy = payload.kind !== Kind.HEAD_ATTEST || device.isOwn(opened.sender.device);
    ledger.note(hash, "read", seq, isWorthACopy ? encodeEnvelope({ ...envelope, seq: 0 }) : undefined);
    channel.noteRead(epoch);
    await receivePayload(channel, opened.sender, payload, envelope);
    return true;
  }

  ledger.note(hash, "unread", seq);
  if (kind) return true;
  notePassedOver(channel, hash);

  // This may be junk. It is also how it looks when the relay withholds a commit, or when the room has split.
  device.state.owesReport ||= channel.isRoom && device.isHost;
  if (state.warnedInEpoch !== channel.epoch) channel.appendNotice("unreadable");
  state.warnedInEpoch = channel.epoch;
  return false;
}

function nextCounterOf({ device, state }: Channel, author: string): number {
  if (author === device.key) return state.ownChain.ctr;
  return device.isOwn(author) ? Infinity : (state.chains[author]?.next.ctr ?? 0);
}

async function open(channel: Channel, envelope: Envelope): Promise<Opened | undefined> {
  const unsealed = await channel.unseal(envelope).catch(() => undefined);
  if (!unsealed?.plaintext) return unsealed && { ...unsealed, payload: undefined };

  const context = { group: channel.state.group, epoch: envelope.epoch, author: unhex(unsealed.sender.device) };
  return { payload: await verifyPayload(unsealed.plaintext, context).catch(() => undefined), ...unsealed };
}

async function receivePayload(channel: Channel, author: Leaf, payload: Payload, envelope: Envelope) {
  const { device, state } = channel;
  const { hosts, hostEpochs, removed } = device.state;
  if (device.isOwn(author.device)) return receiveFromCopy(channel, author, payload, envelope);

  // A removed device still has the keys of earlier epochs, and a hostile relay would carry what it writes with them.
  // An honest message that has crossed the removal looks the same, so it leaves a gap.
  const removedIn = removed[author.device] ?? (device.member(author.device) ? Infinity : 0);
  if (removedIn <= state.readEpoch) {
    notePassedOver(channel, hex(envelope.hash));
    if (isContent(payload.kind)) expectCounter(channel, author.device, payload.ctr, author.name);
    return;
  }

  if (channel.isRoom && hosts.includes(author.device)) {
    hostEpochs[author.device] = Math.max(hostEpochs[author.device] ?? 0, envelope.epoch);
  }
  if (author.profile) noteActivity(channel, author, payload);

  try {
    const verdict = await appendToChain(channel, author, payload, envelope);
    if (verdict === "fork" || verdict === "withdrawn") return;
    if (isContent(payload.kind)) return await appendMessage(channel, author, payload, verdict === "late");
    await receiveNote(channel, author, payload, envelope.epoch);
  } catch {
    // A member has signed a body that is malformed. It counts in the chain, and has no other effect.
  }
}

function noteActivity({ monitor }: Channel, author: Leaf, { kind, ctr, sentAt }: Payload): void {
  const now = Date.now();
  // An author that has seen nothing yet has nothing to attest, so its first payload stands for that.
  if (ctr === 0) monitor.heard(author.device, now);
  // A message that has waited for this device does not show that its author is still there to attest.
  if (isContent(kind)) monitor.wrote(author.device, Math.min(sentAt, now));
}

/** Acts on a payload that is not for people to read. */
async function receiveNote(channel: Channel, author: Leaf, payload: Payload, epoch: number) {
  const { device } = channel;
  const { kind, body } = payload;
  if (kind === Kind.HEAD_ATTEST) {
    await receiveAttestation(channel, author.device, epoch, decodeAttestation(channel.state.group, body));
    if (channel.isRoom) receiveVouchers(device, author.device, vouchersIn(body));
  } else if (kind === Kind.CHAIN_RESET) {
    // A readmitted device begins its new chain by saying where the chain of its earlier key has ended.
    const { last, resumesAt } = decodeReset(body);
    const [predecessor] = await provenPredecessors(device.state.group, author);
    const wasThere = (device.state.joinedIn[author.device] ?? 0) > channel.state.firstEpoch;
    if (resumesAt === 0 && last && predecessor && wasThere) await expectLink(channel, predecessor, last, author.name);
  } else if (kind === Kind.LEAVING) {
    noteLeaver(channel, author);
  } else if (channel.isRoom) {
    if (kind === Kind.CONVERSATION) await receiveAnnouncement(device, author, body);
    else await receiveInviteNote(device, author.device, payload);
  }
}

async function appendToChain(channel: Channel, author: Leaf, payload: Payload, { hash, seq, epoch }: Envelope) {
  const { state, history } = channel;
  const { ctr, previous } = payload;
  const reset = payload.kind === Kind.CHAIN_RESET ? decodeReset(payload.body) : undefined;
  const isReset = reset?.resumesAt === ctr;
  const follows = isReset ? Math.min(ctr, (reset.last?.ctr ?? -1) + 1) : ctr;

  if (state.firstEpoch === 0) state.chains[author.device] ??= emptyChain(0);
  const before = state.chains[author.device];
  const withdrawnButRead = (before?.next.ctr ?? 0) - follows;
  const mayBeFirst = ctr > 0 && (!before || (ctr < before.next.ctr && before.holes.some(({ isOpen }) => isOpen)));
  const followsEarlier = mayBeFirst && (await isEarlier(channel, hex(previous)));

  const link = { ctr, previous, hash, seq, epoch, follows, followsEarlier };
  const verdict = observe(state.chains, author.device, link, history.length);
  const about = { device: author.device, name: author.name, at: Date.now() };
  if (verdict.is === "fork") {
    const content = decodeContent(payload)?.content;
    history.append({ type: "fork", ...about, text: content?.type === "message" ? content.text : "" });
  }
  if (verdict.is === "after-gap") history.append({ type: "gap", ...about, missing: missingIn(verdict.hole) });
  if (verdict.is === "late") history.noteMissing(verdict.hole.entryId, missingIn(verdict.hole));
  updateTail(channel, author.device);

  const chain = state.chains[author.device];
  if (chain && isReset && withdrawnButRead > 0) {
    const latest = (await history.range(history.length - REPEATS_SEARCH_ENTRIES, history.length)).filter(isPost);
    const byAuthor = latest.filter(({ device }) => currentKey(channel.device, device) === author.device);
    chain.repeats = byAuthor.slice(-withdrawnButRead).map(({ messageId }) => messageId);
  }
  return verdict.is;
}

async function appendMessage(channel: Channel, author: Leaf, payload: Payload, isLate: boolean): Promise<void> {
  const message = await messageIn(channel, author, payload);
  if (!message) return channel.appendNotice("unreadable", author);

  const repeats = channel.state.chains[author.device]?.repeats ?? [];
  const repeated = repeats.indexOf(message.messageId);
  if (repeated >= 0) return void repeats.splice(repeated, 1);

  channel.history.append(isLate ? { ...message, late: true } : message);
  channel.hasUnattested = true;
}

/** Deals with a payload that has this device's signature, but that this copy of the device has not written. */
async function receiveFromCopy(channel: Channel, author: Leaf, payload: Payload, { hash }: Envelope): Promise<void> {
  const { device, state, history } = channel;
  if (author.device !== device.key) return;
  await fallOutOfStep(device, "copy");
  if (payload.ctr >= state.ownChain.ctr) state.ownChain = { ctr: payload.ctr + 1, previous: hash };

  // If this store is a restored one, its later self may have started or left conversations.
  if (payload.kind === Kind.LEAVING) state.leaving = "announced";
  if (payload.kind === Kind.CONVERSATION && channel.isRoom) {
    await receiveAnnouncement(device, author, payload.body).catch(() => undefined);
  }

  // It may also have sent a draft, and has written messages that this store lacks.
  const message = await messageIn(channel, author, payload);
  if (!message) return;
  const sent = state.drafts.find((id) => history.pending(id).messageId === message.messageId);
  if (sent === undefined) return void history.append(message);
  state.drafts = state.drafts.filter((id) => id !== sent);
  history.noteSent(sent);
}

/** The history's entry for a payload, unless that is no message or cannot be read. */
async function messageIn({ device, state }: Channel, author: Leaf, payload: Payload) {
  const decoded = decodeContent(payload);
  if (!decoded) return undefined;
  const { content, origin = author.device, clock } = decoded;

  // A message that was written before its author's readmission keeps the key and the id that it had then.
  const isOrigin =
    currentKey(device, origin) === currentKey(device, author.device) ||
    (await provenPredecessors(device.state.group, author)).includes(origin);
  const writer = isOrigin ? origin : author.device;
  const at = payload.sentAt;
  const messageId = messageIdOf(state.group, writer, { at, ...content });
  const order = clock !== undefined && { clock };
  return { messageId, device: writer, name: author.name, at, pending: false, ...content, ...order };
}
