// What an envelope does to a device. This runs inside `Device.change`.
//
// The relay, and every device that it admits, can put anything into the log. So bad input is passed over, in the same
// way by every member, and never stops the room.

import { equal, hex, unhex } from "../bytes.js";
import type { Leaf } from "../mls/leaf.js";
import { encodeEnvelope, type Envelope } from "../relay/frames.js";
import { missingIn, observe } from "./chain.js";
import type { Device } from "./device.js";
import { reachEpoch } from "./epochs.js";
import type { Group } from "./group.js";
import { expectCounter, expectLink, receiveAttestation, updateTail } from "./heads.js";
import type { Entry, Message } from "./history.js";
import { receiveInviteNote } from "./hosting.js";
import { decodeAttestation, decodeContent, decodeReset, isContent, Kind, verifyPayload } from "./payload.js";
import type { Content, Payload } from "./payload.js";
import { fallOutOfStep } from "./rejoin.js";
import { provenPredecessors } from "./report.js";
import { acknowledge, hashOf } from "./sealed.js";

/** An author withdraws at most one batch of envelopes, so its repeats are among this many of the latest entries. */
const REPEATS_SEARCH_ENTRIES = 1000;

export async function receiveEnvelope(device: Device, envelope: Envelope): Promise<void> {
  const { group, state, ledger } = device;
  if (!group || !equal(envelope.group, state.group)) return;
  const hash = hex(envelope.hash);
  const { seq, epoch } = envelope;

  const own = state.sealed.find((sealed) => hashOf(sealed) === hash);
  if (own) return acknowledge(device, own, seq);
  const kind = ledger.kindOf(hash);
  if (kind === "read") return ledger.note(hash, kind, seq);
  if (epoch < state.firstEpoch) return ledger.note(hash, "earlier", seq);

  const opened = await openEnvelope(device, group, envelope).catch(() => undefined);
  if (opened?.payload) {
    // Attestations would soon outweigh the messages, and their authors put them back themselves.
    const isWorthACopy = opened.payload.kind !== Kind.HEAD_ATTEST || device.isOwn(opened.sender.device);
    ledger.note(hash, "read", seq, isWorthACopy ? encodeEnvelope({ ...envelope, seq: 0 }) : undefined);
    reachEpoch(device, epoch);
    return receivePayload(device, group, opened.sender, opened.payload, envelope);
  }

  // Release 0.3.0 may have read or written this envelope without noting it.
  if (epoch <= (state.unrecorded?.epoch ?? -1) && (opened || epoch < group.epoch))
    return ledger.note(hash, "read", seq);
  ledger.note(hash, "unread", seq);
  if (kind) return;

  // This may be junk. It is also how it looks when the relay withholds a commit, or when the room has split.
  state.owesReport ||= device.isHost;
  if (state.warnedInEpoch === group.epoch) return;
  state.warnedInEpoch = group.epoch;
  device.appendNotice("unreadable");
}

/** The payload is missing if another envelope has used up this one's key. */
async function openEnvelope(device: Device, group: Group, { ct, epoch }: Envelope) {
  const { group: after, sender, plaintext } = await group.decrypt(ct, epoch);
  if (!plaintext) return { sender, payload: undefined };

  device.group = after;
  const context = { group: device.state.group, epoch, author: unhex(sender.device) };
  return { sender, payload: await verifyPayload(plaintext, context) };
}

async function receivePayload(device: Device, group: Group, author: Leaf, payload: Payload, envelope: Envelope) {
  const { state } = device;
  if (device.isOwn(author.device)) return receiveFromCopy(device, author, payload, envelope);

  // A removed device still has the keys of earlier epochs, and a hostile relay would carry what it writes with them.
  // An honest message that has crossed the removal looks the same, so it leaves a gap.
  const removedIn = state.removed[author.device] ?? (group.member(author.device) ? Infinity : 0);
  if (removedIn <= state.readEpoch) {
    if (isContent(payload.kind)) expectCounter(device, group, author.device, payload.ctr, author.name);
    return;
  }

  if (state.hosts.includes(author.device)) {
    state.hostEpochs[author.device] = Math.max(state.hostEpochs[author.device] ?? 0, envelope.epoch);
  }
  if (author.profile) noteActivity(device, author, payload);

  try {
    const verdict = appendToChain(device, author, payload, envelope);
    if (verdict === "fork" || verdict === "withdrawn") return;
    if (isContent(payload.kind)) return appendMessage(device, author, payload, verdict === "late");
    await receiveNote(device, group, author, payload, envelope.epoch);
  } catch {
    // A member has signed a body that is malformed. It counts in the chain, and has no other effect.
  }
}

function noteActivity({ monitor }: Device, author: Leaf, { kind, ctr, sentAt }: Payload): void {
  const now = Date.now();
  // An author that has seen nothing yet has nothing to attest, so its first payload stands for that.
  if (ctr === 0) monitor.heard(author.device, now);
  // A message that has waited for this device does not show that its author is still there to attest.
  if (kind !== Kind.HEAD_ATTEST) monitor.wrote(author.device, Math.min(sentAt, now));
}

/** Acts on a payload that is not for people to read. */
async function receiveNote(device: Device, group: Group, author: Leaf, payload: Payload, epoch: number) {
  const { kind, body } = payload;
  if (kind === Kind.HEAD_ATTEST) {
    await receiveAttestation(device, group, author.device, epoch, decodeAttestation(device.state.group, body));
  } else if (kind === Kind.CHAIN_RESET) {
    // A readmitted device begins its new chain by saying where the chain of its earlier key has ended.
    const { last, resumesAt } = decodeReset(body);
    const [predecessor] = await provenPredecessors(device.state.group, author);
    const wasThere = (device.state.joinedIn[author.device] ?? 0) > device.state.firstEpoch;
    if (resumesAt === 0 && last && predecessor && wasThere) expectLink(device, group, predecessor, last, author.name);
  } else {
    await receiveInviteNote(device, author.device, payload);
  }
}

function appendToChain(device: Device, author: Leaf, payload: Payload, { hash, seq, epoch }: Envelope) {
  const { state, history, ledger } = device;
  const { ctr, previous } = payload;
  const reset = payload.kind === Kind.CHAIN_RESET ? decodeReset(payload.body) : undefined;
  const isReset = reset?.resumesAt === ctr;
  const follows = isReset ? Math.min(ctr, (reset.last?.ctr ?? -1) + 1) : ctr;
  const withdrawnButRead = (state.chains[author.device]?.next.ctr ?? 0) - follows;

  const link = { ctr, previous, hash, seq, epoch, follows, followsEarlier: ledger.kindOf(hex(previous)) === "earlier" };
  const verdict = observe(state.chains, author.device, link, history.length);
  const about = { device: author.device, name: author.name, at: Date.now() };
  if (verdict.is === "fork") device.append({ type: "fork", ...about, text: decodeContent(payload)?.text ?? "" });
  if (verdict.is === "after-gap") device.append({ type: "gap", ...about, missing: missingIn(verdict.hole) });
  if (verdict.is === "late") {
    const gap = history[verdict.hole.entryId];
    if (gap?.type === "gap") gap.missing = missingIn(verdict.hole);
  }
  updateTail(device, author.device);

  const chain = state.chains[author.device];
  if (chain && isReset && withdrawnButRead > 0) {
    const isByAuthor = (entry: Entry) => entry.type === "message" && entry.device === author.device;
    const latest = history.slice(-REPEATS_SEARCH_ENTRIES).filter(isByAuthor);
    chain.repeats = latest.slice(-withdrawnButRead).map(({ id }) => id);
  }
  return verdict.is;
}

function appendMessage(device: Device, author: Leaf, payload: Payload, isLate: boolean): void {
  const content = decodeContent(payload);
  if (!content) return device.appendNotice("unreadable", author);

  const repeats = device.state.chains[author.device]?.repeats ?? [];
  const repeated = repeats.findIndex((id) => isSame(device.history[id] as Message, content, payload.sentAt));
  if (repeated >= 0) return void repeats.splice(repeated, 1);

  const about = { device: author.device, name: author.name, at: payload.sentAt };
  device.append({ type: "message", ...about, ...content, ...(isLate ? { late: true } : {}), pending: false });
}

/** Deals with a payload that has this device's signature, but that this copy of the device has not written. */
async function receiveFromCopy(device: Device, author: Leaf, payload: Payload, { hash }: Envelope): Promise<void> {
  const { state, history } = device;
  if (author.device !== device.key) return;
  await fallOutOfStep(device, "copy");
  if (payload.ctr >= state.ownChain.ctr) state.ownChain = { ctr: payload.ctr + 1, previous: hash };

  // If this store is a restored one, its later self may have sent a draft, and has written messages that it lacks.
  const content = decodeContent(payload);
  if (!content) return;
  const sent = state.drafts.find(({ id }) => isSame(history[id] as Message, content, payload.sentAt));
  if (sent) {
    state.drafts = state.drafts.filter((draft) => draft !== sent);
    (history[sent.id] as Message).pending = false;
  } else {
    const about = { device: author.device, name: author.name, at: payload.sentAt };
    device.append({ type: "message", ...about, ...content, pending: false });
  }
}

function isSame(message: Message, content: Content, sentAt: number): boolean {
  return message.at === sentAt && message.text === content.text && message.file?.hash === content.file?.hash;
}
