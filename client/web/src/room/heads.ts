// Compares the ends of the author chains with what other members have seen of them. The functions that change the
// device run inside `Device.change`.

import { hex } from "../bytes.js";
import type { View } from "./attestation.js";
import { headOf, missingAfter, type Head } from "./chain.js";
import type { Device } from "./device.js";
import { PAST_EPOCHS, type Group } from "./group.js";
import { fallOutOfStep } from "./rejoin.js";

/** A warning whose cause lasts is repeated in the history this often. */
const WARNING_REPEAT_MS = 24 * 3600 * 1000;

export function viewOf({ state, key }: Device, group: Group): View {
  const heads = new Map<string, Head>();
  for (const [author, next] of [
    ...Object.entries(state.chains).map(([author, { next }]) => [author, next] as const),
    [key, state.ownChain] as const,
  ]) {
    // A removed member's last messages matter for as long as somebody could still decrypt them.
    const isRecent = (state.removed[author] ?? 0) > Math.max(0, group.epoch - PAST_EPOCHS);
    const head = headOf(next);
    if (head && (group.member(author) || isRecent)) heads.set(author, head);
  }

  const attesters = group.members
    .filter(({ device, profile }) => profile && device !== key)
    .map(({ device }) => device);
  return { epoch: group.epoch, attesters, heads };
}

export async function receiveAttestation(
  device: Device,
  group: Group,
  attester: string,
  epoch: number,
  heads: Map<string, Head>,
): Promise<void> {
  const own = heads.get(device.key);
  if (own && !isOwnLink(device, own)) await fallOutOfStep(device, "copy");

  for (const [author, head] of heads) {
    // An attester can name any key, so only the authors that this device knows of count.
    const isKnown = group.member(author) !== undefined || author in device.state.chains;
    if (isKnown && !device.isOwn(author)) expectLink(device, group, author, head);
  }

  // The chain of an author who has not written since this device joined cannot be compared.
  const checkable = [...heads].filter(
    ([author, { hash }]) => group.member(author) && device.ledger.kindOf(hex(hash)) !== "earlier",
  );
  device.monitor.attested(attester, epoch, new Map(checkable), viewOf(device, group), Date.now());
}

/** Shows a gap at the end of an author's chain, unless this device has the link that somebody has vouched for. */
export function expectLink(device: Device, group: Group, author: string, head: Head, name?: string): void {
  const kind = device.ledger.kindOf(hex(head.hash));
  if (kind === "read" || kind === "earlier") return;
  expectCounter(device, group, author, head.ctr, name);
}

/** Shows a gap at the end of an author's chain, if that ends below `ctr`. */
export function expectCounter(device: Device, group: Group, author: string, ctr: number, name?: string): void {
  const { state, history } = device;
  const chain = state.chains[author];
  if (ctr < (chain?.next.ctr ?? 0)) return;

  const tail = state.awaited[author];
  if (tail) {
    tail.last = Math.max(tail.last, ctr);
  } else {
    name ??= group.member(author)?.name ?? history.findLast((entry) => entry.device === author)?.name ?? "";
    const { id } = device.append({ type: "gap", device: author, name, at: Date.now(), missing: 0 });
    state.awaited[author] = { last: ctr, afterSeq: chain?.seq ?? 0, epoch: group.epoch, entryId: id };
  }
  updateTail(device, author);
}

/** Brings the gap at the end of an author's chain up to date. */
export function updateTail({ state, history }: Device, author: string): void {
  const tail = state.awaited[author];
  const gap = tail && history[tail.entryId];
  if (!tail || gap?.type !== "gap") return;

  gap.missing = missingAfter(state.chains[author], tail);
  if (gap.missing === 0) Reflect.deleteProperty(state.awaited, author);
}

/** Ends the monitor's round, and warns of what it has found. */
export function finishRound(device: Device): void {
  const { group, history, monitor } = device;
  const now = Date.now();
  if (!group) return;

  for (const suspect of monitor.finishRound(viewOf(device, group), now)) {
    const last = history.findLast((entry) => entry.type === "split-view" && entry.device === suspect);
    if (!last || now - last.at >= WARNING_REPEAT_MS) device.appendNotice("split-view", group.member(suspect));
  }
}

/** Whether this copy of the device has written the link, as far as it can tell. */
function isOwnLink({ state, ledger }: Device, { ctr, hash }: Head): boolean {
  if (ctr >= state.ownChain.ctr) return false;
  const mayBeUnrecorded = ctr < (state.unrecorded?.ctr ?? 0);
  const isSealed = state.sealed.some(({ position }) => position?.ctr === ctr);
  return mayBeUnrecorded || isSealed || ledger.kindOf(hex(hash)) === "read";
}
