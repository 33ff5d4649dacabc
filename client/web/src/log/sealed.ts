// Tracks this device's sealed (signed and encrypted) envelopes, until the relay acknowledges them or they are
// withdrawn.
//
// Each payload is a *link* of this device's chain: it has the next counter, and names the envelope before it. A *reset*
// is a payload that tells readers to skip the counters of withdrawn ones, and names the last link that still counts.

import { hex } from "../bytes.js";
import { RoomError } from "../error.js";
import { encodeReset } from "../format/notes.js";
import { Kind, type Head } from "../format/payload.js";
import { limits } from "../limits.js";
import { decodeEnvelope, type Envelope } from "../relay/frames.js";
import { headOf } from "./chain.js";
import { PAST_EPOCH_LIFE_MS, type Channel } from "./channel.js";
import type { LinkMark } from "./ledger.js";
import { NO_ENTRY, type Sealed } from "./state.js";

/** This many messages are encrypted for one save, and so can be withdrawn at once. */
export const BATCH_MAX = 32;

/** What a reset names as the last link if the chain has none. */
const NO_LINK: Head = { ctr: 0, hash: new Uint8Array(32) };

const decoded = new WeakMap<Sealed, Envelope>();
/** The relay's numbers of the sealed envelopes that have been seen in its log. */
const echoes = new WeakMap<Sealed, number>();

/** Decodes a sealed envelope. The result is cached, because every arriving envelope is compared with it. */
function envelopeOf(sealed: Sealed): Envelope {
  const envelope = decoded.get(sealed) ?? decodeEnvelope(sealed.envelope).envelope;
  if (!envelope) throw new RoomError("store-failed", "A message that is saved on this device is damaged.");
  decoded.set(sealed, envelope);
  return envelope;
}

export function hashOf(sealed: Sealed): string {
  return hex(envelopeOf(sealed).hash);
}

/**
 * The author, counter and mark (the start of the signature) of a sealed payload. With those in the ledger, this device
 * can tell a replay of the payload from one that a copy of the device has signed. Early releases did not save them.
 */
function linkOf({ context }: Channel, { position, mark }: Sealed): LinkMark | undefined {
  return position && mark !== undefined ? { author: context.self.key, ctr: position.ctr, mark } : undefined;
}

/** Takes an envelope that the relay has stored out of the queue, and marks its message as sent. */
export function acknowledge(channel: Channel, sealed: Sealed, seq: number): void {
  const { context, state, history, ledger } = channel;
  // The envelope may have been withdrawn, or acknowledged by `noteEcho`, while its answer was awaited.
  if (!state.sealed.includes(sealed)) return;
  state.sealed = state.sealed.filter((other) => other !== sealed);
  ledger.note(hashOf(sealed), "read", seq, sealed.envelope, linkOf(channel, sealed));
  // Notes, resets and attestations have no entry in the history.
  if (sealed.id === NO_ENTRY) return;

  history.noteSent(sealed.id);
  context.listener.noteSent(channel);
}

/**
 * Records that a sealed envelope has been seen in the relay's log, and acknowledges the ones before it. Envelopes are
 * sent one at a time, so those had been acknowledged before a crash made this device forget it.
 */
export function noteEcho(channel: Channel, sealed: Sealed, seq: number): void {
  const { state } = channel;
  echoes.set(sealed, seq);
  for (const before of state.sealed.slice(0, state.sealed.indexOf(sealed))) {
    const storedAt = echoes.get(before);
    // An envelope that has not been seen has no known number. It stays queued with those after it, and is sent again.
    if (storedAt === undefined) return;
    acknowledge(channel, before, storedAt);
  }
}

/** The last link of the own chain that the relay has, and that has not been withdrawn. */
export function acknowledgedHead({ state }: Channel): Head | undefined {
  const [first] = state.sealed;
  // A pending reset records the last acknowledged link, and a hash of zeros means none. Otherwise, use the link before
  // the first unacknowledged envelope.
  const reset = first?.reset ?? state.reset;
  if (reset) return reset.hash.some((byte) => byte !== 0) ? reset : undefined;
  return headOf(first?.position ?? state.ownChain);
}

/**
 * Turns all sealed payloads back into drafts and notes. This runs inside a change.
 *
 * The counter of an envelope that may have left the device is never used again, because two signed payloads for one
 * counter would make readers warn of this device. A reset skips that counter instead.
 */
export function withdrawSealed(channel: Channel, mayHaveBeenSent: (sealed: Sealed) => boolean): void {
  const { state, ledger } = channel;
  const withdrawn = state.sealed.splice(0);
  const [first] = withdrawn;
  if (!first) return;

  state.drafts.unshift(...withdrawn.map(({ id }) => id).filter((id) => id !== NO_ENTRY));
  state.notes.unshift(...withdrawn.flatMap(({ note }) => note ?? []));
  state.owesAttestation = true;
  for (const author of withdrawn.flatMap(({ attested = [] }) => attested)) channel.includeInAttestation(author);

  const spentCounters = withdrawn.findLastIndex(mayHaveBeenSent) + 1;
  for (const [at, sealed] of withdrawn.entries()) {
    ledger.noteWithdrawn(hashOf(sealed), at < spentCounters ? linkOf(channel, sealed) : undefined);
  }

  // Release 0.3.0 did not save an envelope's position. The reset then names the right counter, but not its hash.
  const start = first.position ?? { ctr: state.ownChain.ctr - withdrawn.length, previous: envelopeOf(first).hash };
  state.ownChain = { ctr: start.ctr + spentCounters, previous: start.previous };
  // A withdrawn reset is still owed, and names the right link already. Otherwise one is needed only to skip counters.
  state.reset = first.reset;
  if (spentCounters > 0) state.reset ??= headOf(start) ?? NO_LINK;
}

/** Starts the chain of a device's new key, whose first payload says where the old one has ended. */
export function restartChain(channel: Channel): void {
  const { state } = channel;
  // A conversation that this device has left for good needs no new chain.
  if (!channel.isRoom && state.leaving === "announced" && !channel.hasUnsent) return;
  withdrawSealed(channel, () => true);
  const last = state.reset ?? headOf(state.ownChain);

  state.ownChain = { ctr: 0, previous: new Uint8Array(32) };
  // The old key's unsent notes are dropped. But if that key never got to say where its own predecessor had ended, the
  // new one says it, or readers would not learn that they lack the predecessor's last messages.
  state.notes = state.notes.filter(({ kind }) => kind === Kind.CHAIN_RESET);
  // A conversation in which the old key never wrote needs no reset.
  if (state.notes.length === 0 && (last || channel.isRoom)) state.notes.push(encodeReset(last ?? NO_LINK, 0));
  state.reset = undefined;
  // A device that was leaving must say so again under its new key.
  state.leaving &&= "wished";
}

/**
 * Whether an envelope must be sealed again even if the relay stores it now. That is so once its epoch has ended: a
 * newcomer never had those keys, and this device cannot see when the other members delete them.
 */
export function missesReaders(channel: Channel, sealed: Sealed): boolean {
  if (envelopeOf(sealed).epoch === channel.epoch) return false;

  // Release 0.3.0 and the Rust example, which do not attest, show a message that is sent again with a warning or twice.
  // With such a member, a message is sent again only if somebody may be unable to read it.
  const allHandleRepeats = channel.members.every((member) => channel.attests(member));
  return allHandleRepeats || !isSurelyReadable(channel, sealed);
}

/** Whether all members still have the keys of an envelope's past epoch, with half of the keys' life as a margin. */
function isSurelyReadable({ context, epoch }: Channel, sealed: Sealed): boolean {
  const sealedIn = envelopeOf(sealed).epoch;

  // A member that was added later never had the keys. That matters for messages and notes, but a newcomer needs no
  // attestation or reset from before its time.
  const isForNewcomers = sealed.id !== NO_ENTRY || sealed.note !== undefined;
  if (isForNewcomers && sealedIn < context.roster.record.lastAddition) return false;
  // Keys are deleted after a number of epochs, or after a time. The epoch cannot have ended before `connectedAt`.
  return epoch - sealedIn <= limits.pastEpochs / 2 && Date.now() - (sealed.connectedAt ?? 0) <= PAST_EPOCH_LIFE_MS / 2;
}

/** Whether an envelope must not be sent, because a former member has its keys or a current one may lack them. */
export function isOutdated(channel: Channel, sealed: Sealed): boolean {
  const { context, isRoom, state } = channel;
  // Leaving a conversation starts no epoch, so the leavers are counted. Leaving the room ends in a removal.
  const hasLeaver = !isRoom && state.leavers.length > (sealed.leavers ?? 0);
  const hasRemoval = envelopeOf(sealed).epoch < context.roster.record.lastRemoval;
  return hasLeaver || hasRemoval || missesReaders(channel, sealed);
}
