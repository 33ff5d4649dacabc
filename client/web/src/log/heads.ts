// Compares each author's latest payload, its *head*, with what other members attest. An attester can lie, so a
// difference causes only a gap or a warning. The functions that change a channel must run inside `Turns.change`.

import { hex } from "../bytes.js";
import type { Head } from "../format/payload.js";
import { limits } from "../limits.js";
import type { View } from "./attestation.js";
import { headOf, missingAfter } from "./chain.js";
import { type Channel } from "./channel.js";

/** The shortest time between two warnings about the same member. */
const WARNING_REPEAT_MS = 24 * 3600 * 1000;

/** This device's view of a channel: the epoch, the members that should attest, and each author's latest payload. */
export function viewOf(channel: Channel): View {
  const { context, epoch, members, state } = channel;
  const { roster, self } = context;
  const isMember = new Set(members);
  const heads = new Map<string, Head>();
  const ends = Object.entries(state.chains).map(([author, { next }]) => ({ author, next }));

  for (const { author, next } of [...ends, { author: self.key, next: state.ownChain }]) {
    // A removed member's last messages matter for as long as somebody could still decrypt them.
    const isRecent = !roster.has(author) && roster.may(author, "write", Math.max(0, epoch - limits.pastEpochs));
    const head = headOf(next);
    if (head && (isMember.has(author) || isRecent)) heads.set(author, head);
  }

  const attesters = members.filter((member) => member !== self.key && channel.attests(member));
  return { epoch, attesters, heads };
}

/** Shows a gap for each attested payload that this device lacks, and hands the comparable heads to the monitor. */
export async function receiveAttestation(channel: Channel, attester: string, epoch: number, heads: Map<string, Head>) {
  const { context, ledger, state } = channel;
  const { self } = context;
  const members = new Set(channel.members);

  // Either the attester lies, or a copy of this device has written something that the relay does not show.
  if ((heads.get(self.key)?.ctr ?? -1) >= state.ownChain.ctr) suspect(channel, attester);

  const checkable = new Map<string, Head>();
  for (const [author, head] of heads) {
    // An attester can name any key, so only the authors that this device knows of count.
    const isMember = members.has(author);
    const hasChain = author in state.chains;
    // This device cannot lack its own payloads, so it shows no gap for them. Its former keys are not compared at all.
    if (self.isOwn(author)) {
      if (isMember) checkable.set(author, head);
      continue;
    }

    // The chain of an author who has not written since this device joined cannot be compared.
    if (!hasChain && (!isMember || (await isEarlier(channel, hex(head.hash))))) continue;
    // The payloads of an author who has left the conversation would be refused, so none are awaited.
    if (!channel.includes(author)) continue;
    await expectLink(channel, author, head, attester);

    // An envelope that has arrived but could not be decrypted was not withheld, so it must not lead to a warning.
    if (isMember && ledger.kindOf(hex(head.hash)) !== "unread") checkable.set(author, head);
  }
  channel.monitor.attested(attester, epoch, checkable, viewOf(channel), Date.now());
}

/** Whether an envelope is from before this device joined, and so must not be shown as missing. */
export async function isEarlier({ ledger, state }: Channel, hash: string): Promise<boolean> {
  // A device whose first epoch is 0 has been there from the start. For any other, `lookUp` is the last resort, because
  // it may read the whole journal.
  if (state.firstEpoch === 0) return false;
  const kind = ledger.kindOf(hash);
  if (!kind && state.earlier?.includes(hash)) return true;
  return (kind ?? (await ledger.lookUp(hash))) === "earlier";
}

/**
 * Shows a gap at the end of an author's chain, unless this device has the payload `head` that `witness` has attested.
 */
export async function expectLink(channel: Channel, author: string, head: Head, witness: string): Promise<void> {
  const { ledger, state } = channel;
  if (head.ctr < (state.chains[author]?.next.ctr ?? 0)) return;

  const hash = hex(head.hash);
  // An envelope from before this device joined is not missing, and nor is one that it has read and then ignored, such
  // as a repeat.
  if ((await isEarlier(channel, hash)) || (await ledger.lookUp(hash)) === "read") return;
  expectCounter(channel, author, head.ctr, witness);

  // The hash is kept for guests, who must be told which envelopes the author's next payload may follow.
  const tail = state.awaited[author];
  if (tail) tail.hash = hash;
}

/**
 * Shows a gap at the end of an author's chain, if that ends below `ctr`. `witness` is the member that says that this
 * counter exists.
 */
export function expectCounter(channel: Channel, author: string, ctr: number, witness = author): void {
  const { state, history } = channel;
  const chain = state.chains[author];
  if (ctr < (chain?.next.ctr ?? 0)) return;

  let tail = state.awaited[author];
  if (!tail) {
    const { id } = history.append({ type: "gap", ...channel.describe(author), at: Date.now(), missing: 0 });
    tail = state.awaited[author] = { claims: {}, afterSeq: chain?.seq ?? 0, epoch: channel.epoch, entryId: id };
  }

  // A claim beyond all earlier ones is a reason to search the relay's log again.
  if (Object.values(tail.claims).every((known) => known < ctr)) tail.isFinal = false;
  tail.claims[witness] = Math.max(tail.claims[witness] ?? 0, ctr);
  updateTail(channel, author);
}

/** Brings the gap at the end of an author's chain up to date. */
export function updateTail({ state, history }: Channel, author: string): void {
  const tail = state.awaited[author];
  if (!tail) return;

  const missing = missingAfter(state.chains[author], tail);
  history.noteMissing(tail.entryId, missing);
  if (missing === 0) Reflect.deleteProperty(state.awaited, author);
}

/**
 * Drops the gaps that only removed members have attested, since those may have lied. Also drops all state about keys
 * that the roster has forgotten.
 */
export function forgetDeparted(channel: Channel): void {
  const { context, state } = channel;
  const { roster } = context;
  for (const [author, { claims }] of Object.entries(state.awaited)) {
    for (const witness of Object.keys(claims)) {
      // A removed author's claim about its own chain stays, because its last messages may really have been lost.
      if (witness !== author && !roster.has(witness)) Reflect.deleteProperty(claims, witness);
    }
    updateTail(channel, author);
  }

  for (const byKey of [state.chains, state.awaited, state.suspectedAt]) {
    for (const key of Object.keys(byKey)) {
      // The empty key is kept, because `suspectedAt` uses it for the warning about all members.
      if (key !== "" && roster.nameOf(key) === undefined) Reflect.deleteProperty(byKey, key);
    }
  }
}

/** Ends the monitor's round, and warns of what it has found. */
export async function finishRound(channel: Channel): Promise<void> {
  const { turns } = channel.context;
  // The monitor is not saved, so only a warning needs a change. Every change searches the whole state for what to save,
  // and an idle device would otherwise do that once a round for each conversation.
  const suspects = await turns.read(() => Promise.resolve(channel.monitor.finishRound(viewOf(channel), Date.now())));
  if (suspects.length > 0) await turns.change(() => suspects.forEach((member) => suspect(channel, member)));
}

/** Warns that a member seems to have another history than this device. The empty key stands for all members. */
export function suspect(channel: Channel, member: string): void {
  const { suspectedAt } = channel.state;
  const now = Date.now();
  if (now - (suspectedAt[member] ?? -Infinity) < WARNING_REPEAT_MS) return;
  suspectedAt[member] = now;
  channel.appendNotice("split-view", member);
}
