// Receives envelopes: decrypts and verifies each, adds it to its author's chain, and shows it or acts on it. All of
// this runs inside `Turns.change`.
//
// The relay, and every device that it admits, can put anything into the log. So bad input is passed over, in the same
// way by every member, and never stops the room.
//
// An author's *chain* is its payloads in the order of their counters. A *reset* is a payload that withdraws the latest
// ones, and a *fork* is two signed payloads for one counter. A *copy of this device* is another program with the same
// key, as after a restore of its store.

import { equal, hex, unhex } from "../bytes.js";
import { decodeContent, messageIdOf } from "../format/content.js";
import { decodeAttestation, decodeReset } from "../format/notes.js";
import { isContent, Kind, verifyPayload, type SignedPayload } from "../format/payload.js";
import { encodeEnvelope, type Envelope } from "../relay/frames.js";
import { emptyChain, lacks, missingIn, observe, type Verdict } from "./chain.js";
import type { Channel, Unsealed } from "./channel.js";
import { expectCounter, expectLink, isEarlier, receiveAttestation, suspect, updateTail } from "./heads.js";
import { BATCH_MAX, hashOf, noteEcho } from "./sealed.js";
import { noteEarlier, notePassedOver } from "./starting-point.js";

/**
 * A device keeps copies of other members' attestations, for a restored relay, only up to this size and this many
 * members. In a larger room the copies would outweigh the messages.
 */
const ATTESTATION_COPY_BYTES_MAX = 2048;
const ATTESTATION_COPY_MEMBERS_MAX = 20;

const MALFORMED = "a payload has a malformed body";

/** A decrypted envelope. It has no payload if its key is gone. */
type Opened = Unsealed & { payload: SignedPayload | undefined };

/** A payload that its author has signed, and the envelope that has brought it. */
interface Arrival {
  author: string;
  payload: SignedPayload;
  envelope: Envelope;
}

/** The decryptions that `openAhead` has started. */
const openings = new WeakMap<Envelope, Promise<Opened | Error>>();

/** Starts to decrypt and verify an envelope early, so that the signatures of a whole page are checked in parallel. */
export function openAhead(channel: Channel, envelope: Envelope): void {
  const isNew = !openings.has(envelope) && !channel.ledger.kindOf(hex(envelope.hash));
  // A known envelope rarely needs decrypting, and one from before this device joined cannot be decrypted.
  if (isNew && envelope.epoch >= channel.state.firstEpoch) openings.set(envelope, open(channel, envelope));
}

/** Handles an envelope from the relay, which may be a known one. Returns `false` if it is new and cannot be read. */
export async function receiveEnvelope(channel: Channel, envelope: Envelope): Promise<boolean> {
  const { state, ledger } = channel;
  const hash = hex(envelope.hash);

  // An own envelope that awaits its acknowledgement is only noted as seen, since the outbox learns from the relay's
  // answer whether it was stored before its epoch ended. An envelope of another group is ignored.
  const sealed = state.sealed.find((own) => hashOf(own) === hash);
  if (sealed) noteEcho(channel, sealed, envelope.seq);
  if (sealed || !equal(envelope.group, state.group)) return true;

  if (ledger.kindOf(hash) === "read") {
    // Only the number is updated, which a restored relay may have changed.
    ledger.note(hash, "read", envelope.seq);
  } else if (envelope.epoch < state.firstEpoch) {
    // The envelope is from before this device joined. It cannot be decrypted, but a later payload may follow it.
    noteEarlier(channel, hash);
    ledger.note(hash, "earlier", envelope.seq);
  } else {
    return receiveNew(channel, envelope, hash);
  }
  return true;
}

/** Decrypts an envelope and verifies its author's signature, without changing any state. A failure is returned. */
async function open(channel: Channel, envelope: Envelope): Promise<Opened | Error> {
  try {
    const unsealed = await channel.unseal(envelope);
    const context = { group: channel.state.group, epoch: envelope.epoch, author: unhex(unsealed.author) };
    return { payload: unsealed.plaintext && (await verifyPayload(unsealed.plaintext, context)), ...unsealed };
  } catch (error) {
    return error instanceof Error ? error : new Error(String(error));
  }
}

/**
 * Decrypts an envelope that is not recorded as read, deletes its key, and acts on its payload. Returns `false` if the
 * envelope is new and cannot be read.
 */
async function receiveNew(channel: Channel, envelope: Envelope, hash: string): Promise<boolean> {
  const { ledger } = channel;
  let opened = await openings.get(envelope);
  openings.delete(envelope);
  // An early attempt may have failed only because its keys had not arrived, so it is repeated.
  if (!opened || opened instanceof Error) opened = await open(channel, envelope);
  if (opened instanceof Error || !opened.payload) return passOver(channel, envelope, opened);

  // Any member can encrypt another's old payload under that author's next key, so a repeat must not use the key up.
  // The author's real next message could not be decrypted otherwise.
  const arrival = { author: opened.author, payload: opened.payload, envelope };
  if (!isNewLink(channel, arrival)) return receiveRepeat(channel, arrival).then(() => true);
  // Another envelope may have used the key up since this one was decrypted.
  if (!opened.useKey()) return passOver(channel, envelope, opened);

  ledger.note(hash, "read", envelope.seq, copyOf(channel, arrival), linkOf(arrival));
  try {
    await receivePayload(channel, arrival);
  } catch (error) {
    channel.diagnose(MALFORMED, error);
    if (isContent(arrival.payload.kind)) channel.appendNotice("unreadable", arrival.author);
  }
  return true;
}

/**
 * Skips an envelope that cannot be read. Returns `true` if that is harmless, because the envelope is known or its keys
 * have expired. Otherwise it warns the user, once in each epoch.
 */
async function passOver(channel: Channel, envelope: Envelope, opened: Opened | Error): Promise<boolean> {
  const { context, state, ledger } = channel;
  const { seq, epoch } = envelope;
  const hash = hex(envelope.hash);
  const kind = await ledger.lookUp(hash);

  // Release 0.3.0 kept no ledger. An envelope from its time counts as read if its key is used up or its epoch is over.
  const hasSpentKey = !(opened instanceof Error);
  const isUnrecorded = epoch <= (state.unrecorded?.epoch ?? -1) && (hasSpentKey || epoch < channel.epoch);
  const isRead = kind === "read" || isUnrecorded;
  ledger.note(hash, isRead ? "read" : "unread", seq);
  if (isRead || kind) return true;

  notePassedOver(channel, hash);
  channel.diagnose(`envelope ${seq} of epoch ${epoch} cannot be read`, hasSpentKey ? "its key is used up" : opened);

  // The keys of this epoch have been deleted. That needs no warning: the author sends the message again in a later
  // epoch, or else the history shows a gap.
  if (epoch < channel.oldestEpoch) return true;

  // This may be junk. It is also how it looks when the relay withholds a commit, or when the room has split.
  context.listener.noteUnreadable(channel);
  if (state.warnedInEpoch !== channel.epoch) channel.appendNotice("unreadable", "");
  state.warnedInEpoch = channel.epoch;
  return false;
}

/** Whether a payload's counter is still free in its author's chain. */
function isNewLink({ context, state }: Channel, { author, payload }: Arrival): boolean {
  const { self } = context;
  // This device's former keys may no longer write. Under its present key, a counter that it has not reached is new, and
  // can come only from a copy of this device.
  if (self.isOwn(author)) return author === self.key && payload.ctr >= state.ownChain.ctr;
  return lacks(state.chains[author], payload.ctr);
}

/**
 * Handles a payload whose counter is already used or withdrawn. It is ignored unless its author has signed a different
 * payload for that counter, which proves a fork, or a copy if the author is this device.
 */
async function receiveRepeat(channel: Channel, arrival: Arrival): Promise<void> {
  const { context, ledger, state } = channel;
  const { author, payload, envelope } = arrival;
  const hash = hex(envelope.hash);
  const isKnown = (await ledger.lookUp(hash)) === "read";

  // A mark is the start of a payload's signature, so two marks for one counter mean two different payloads. The mark of
  // an own payload is in the outbox until the relay acknowledges it, and all others are in the ledger.
  const isOwn = author === context.self.key;
  const sealed = isOwn ? state.sealed.find(({ position }) => position?.ctr === payload.ctr) : undefined;
  const mark = sealed ? sealed.mark : await ledger.markOf(author, payload.ctr);
  const conflicts = !isKnown && mark !== undefined && mark !== payload.mark;
  ledger.note(hash, "read", envelope.seq, conflicts ? copyOf(channel, arrival) : undefined);

  if (!conflicts) return channel.diagnose(`envelope ${envelope.seq} repeats a payload, or has been withdrawn`);
  if (isOwn) return receiveFromCopy(channel, arrival).catch((error: unknown) => channel.diagnose(MALFORMED, error));
  // A removed or replaced key can still sign anything, and must not be able to put warnings into the history.
  if (!context.self.isOwn(author) && mayWrite(channel, author)) appendFork(channel, arrival);
}

/** Adds a `fork` warning to the history, with the text of the conflicting message if it has one. */
function appendFork(channel: Channel, { author, payload }: Arrival): void {
  let text = "";
  try {
    const content = isContent(payload.kind) ? decodeContent(payload).content : undefined;
    if (content?.type === "message") text = content.text;
  } catch (error) {
    channel.diagnose(MALFORMED, error);
  }
  channel.appendNotice("fork", author, undefined, { text });
}

/** The copy of an envelope that this device keeps in case the relay loses it, if it keeps one. */
function copyOf({ context, members }: Channel, { author, payload, envelope }: Arrival) {
  const isLarge = members.length > ATTESTATION_COPY_MEMBERS_MAX || envelope.ct.length > ATTESTATION_COPY_BYTES_MAX;
  const isBulky = payload.kind === Kind.HEAD_ATTEST && isLarge;
  return isBulky && !context.self.isOwn(author) ? undefined : encodeEnvelope({ ...envelope, seq: 0 });
}

/** What identifies a payload later, to tell a repetition of it from a fork. */
function linkOf({ author, payload }: Arrival) {
  return { author, ctr: payload.ctr, mark: payload.mark };
}

/** Whether an author was still a member at the point up to which the channel has been read. */
function mayWrite(channel: Channel, author: string): boolean {
  return channel.includes(author) && channel.context.roster.may(author, "write", channel.state.readEpoch);
}

/** Accepts a verified payload if its author may write, as a message for the history or as a note for the library. */
async function receivePayload(channel: Channel, arrival: Arrival): Promise<void> {
  const { listener, self } = channel.context;
  const { author, payload, envelope } = arrival;
  if (author === self.key) return receiveFromCopy(channel, arrival);

  // A removed device still has the keys of earlier epochs, so what it writes is refused. But this may be an honest
  // message that the relay has stored just after the removal, so the history shows a gap for it.
  if (!mayWrite(channel, author)) {
    notePassedOver(channel, hex(envelope.hash));
    if (isContent(payload.kind) && channel.includes(author)) expectCounter(channel, author, payload.ctr);
    return channel.diagnose(`envelope ${envelope.seq} is from a device that has been removed, or has left`);
  }

  listener.noteActivity(channel, author, envelope.epoch);
  if (channel.attests(author)) noteActivity(channel, arrival);
  const verdict = await appendToChain(channel, arrival);

  // Every member sends attestations and their resets, so listing those would make each attestation list everybody.
  if (payload.kind !== Kind.HEAD_ATTEST && payload.kind !== Kind.CHAIN_RESET) channel.includeInAttestation(author);
  if (isContent(payload.kind)) await appendMessage(channel, arrival, verdict);
  else await receiveNote(channel, arrival);
}

/**
 * Tells the monitor that a member has written. A writer is expected to attest, that is to report which messages it has
 * seen, so that a relay which withholds some is found out. `wrote` starts that expectation, and `heard` meets it.
 */
function noteActivity({ monitor }: Channel, { author, payload }: Arrival): void {
  const now = Date.now();
  // An author that has seen nothing yet has nothing to attest, so its first payload counts as an attestation.
  if (payload.ctr === 0) monitor.heard(author, now);
  // The message counts at the time of its writing, because the author of an old one may have gone offline since.
  if (isContent(payload.kind)) monitor.wrote(author, Math.min(payload.sentAt, now));
}

/** Acts on an attestation, a reset or a member's leaving, and passes every note on to the listener. */
async function receiveNote(channel: Channel, { author, payload, envelope }: Arrival): Promise<void> {
  const { context, state } = channel;
  const { listener, roster } = context;
  const { kind, body } = payload;
  if (kind === Kind.HEAD_ATTEST) {
    await receiveAttestation(channel, author, envelope.epoch, decodeAttestation(state.group, body));
  } else if (kind === Kind.CHAIN_RESET) {
    // A readmitted device begins its new chain by saying where the chain of its earlier key has ended.
    const { last, resumesAt } = decodeReset(body);
    const [earlier = ""] = roster.record.members[author]?.earlierKeys ?? [];
    // The claim counts only if the roster has seen the earlier key being replaced by this author's.
    const wasThere = roster.currentKey(earlier) === author;
    if (resumesAt === 0 && last && wasThere) await expectLink(channel, earlier, last, earlier);
  } else if (kind === Kind.LEAVING && !state.leavers.includes(author)) {
    // A conversation goes on without the member at once, and the room when a host has acted.
    state.leavers.push(author);
    if (!channel.isRoom) channel.appendNotice("left", author);
  }
  await listener.receiveNote(channel, author, payload);
}

/** Adds a payload to its author's chain, opens or shrinks gaps in the history, and returns how the payload fits. */
async function appendToChain(channel: Channel, { author, payload, envelope }: Arrival) {
  const { state, history } = channel;
  const { ctr, previous } = payload;
  const reset = payload.kind === Kind.CHAIN_RESET ? decodeReset(payload.body) : undefined;
  const isReset = reset?.resumesAt === ctr;
  // `follows` is the counter after the payload that this one builds on. A reset withdraws those from there to its own.
  const follows = isReset ? Math.min(ctr, (reset.last?.ctr ?? -1) + 1) : ctr;

  // A device that has been there from the start expects every chain from counter 0. One that has joined later must find
  // out whether this is the author's first payload since then, in which case those before it are not missing.
  if (state.firstEpoch === 0) state.chains[author] ??= emptyChain(0);
  const before = state.chains[author];
  const mayBeFirst = ctr > 0 && (!before || (ctr < before.next.ctr && before.holes.some(({ isOpen }) => isOpen)));
  const followsEarlier = mayBeFirst && (await isEarlier(channel, hex(previous)));

  const { hash, seq, epoch } = envelope;
  const link = { ctr, previous, hash, seq, epoch, follows, followsEarlier };
  const verdict = observe(state.chains, author, link, history.length);
  if (verdict.is === "after-gap") {
    history.append({ type: "gap", ...channel.describe(author), at: Date.now(), missing: missingIn(verdict.hole) });
  }
  if (verdict.is === "late") history.noteMissing(verdict.hole.entryId, missingIn(verdict.hole));
  // The payload has the next counter, but names another envelope before it than this device has read. Somebody else may
  // only have encrypted that one again, so this warns of a split view and not of a fork.
  if (verdict.is === "detached") suspect(channel, author);
  updateTail(channel, author);

  // After a reset the author sends messages again, so the next ones are checked for duplicates. A gap may hide a reset.
  const chain = state.chains[author];
  if (chain && (follows < ctr || verdict.is === "after-gap")) chain.repeatsMax = BATCH_MAX;
  return verdict.is;
}

/** Adds a message to the history, unless it is there already. */
async function appendMessage(channel: Channel, arrival: Arrival, verdict: Verdict["is"]): Promise<void> {
  const { history, state } = channel;
  const message = messageIn(channel, arrival);
  const chain = state.chains[arrival.author];

  // An author sends a message again after it has withdrawn its envelope, and after its own readmission.
  const isLate = verdict === "late";
  const mayBeRepeat = isLate || message.device !== arrival.author || (chain?.repeatsMax ?? 0) > 0;
  if (chain?.repeatsMax) chain.repeatsMax--;
  if (mayBeRepeat && (await history.has(message))) return;

  history.append(isLate ? { ...message, late: true } : message);
  state.owesAttestation = true;
}

/** Deals with a payload that has this device's signature, but that this copy of the device has not written. */
async function receiveFromCopy(channel: Channel, arrival: Arrival): Promise<void> {
  const { context, state, history } = channel;
  const { author, payload, envelope } = arrival;
  await context.listener.noteCopy();
  // The own chain moves past the copy's payload, so that its end is known when this device gets a new key.
  if (payload.ctr >= state.ownChain.ctr) state.ownChain = { ctr: payload.ctr + 1, previous: envelope.hash };

  // This store may be an old backup, so the conversations that the copy has started or left count here too.
  if (payload.kind === Kind.LEAVING) state.leaving = "announced";
  if (!isContent(payload.kind)) return context.listener.receiveNote(channel, author, payload);

  // The copy may have sent a message that is still a draft here, which then counts as sent. Its other messages are
  // added to the history.
  const message = messageIn(channel, arrival);
  const sent = state.drafts.find((id) => history.pending(id).messageId === message.messageId);
  if (sent !== undefined) {
    state.drafts = state.drafts.filter((id) => id !== sent);
    history.noteSent(sent);
  } else if (!(await history.has(message))) {
    history.append(message);
  }
}

/** The history's entry for a message. Throws if its body is malformed. */
function messageIn(channel: Channel, { author, payload }: Arrival) {
  const { roster } = channel.context;
  const { content, origin = author, clock } = decodeContent(payload);

  // A message that was written before its author's readmission keeps the key and the id that it had then. The claimed
  // key is believed only if it has belonged to the same device.
  const isOrigin =
    roster.currentKey(origin) === roster.currentKey(author) ||
    roster.record.members[author]?.earlierKeys.includes(origin);
  const device = isOrigin ? origin : author;
  const at = payload.sentAt;
  const messageId = messageIdOf(channel.state.group, device, { at, ...content });
  const order = clock !== undefined && { clock };
  return { messageId, device, name: channel.describe(author).name, at, pending: false, ...content, ...order };
}
