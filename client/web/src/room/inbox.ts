// What a handshake message or an envelope does to a device. Both functions run inside `Device.change`.
//
// The relay, and every device that it admits, can put anything into either log. So bad input is passed over, in the same
// way by every member, and never stops the room.

import { equal, hex, unhex, type Bytes } from "../bytes.js";
import type { Envelope } from "../relay/frames.js";
import { emptyChain, missingIn, observe } from "./chain.js";
import type { Device } from "./device.js";
import { Group, PAST_EPOCHS, type Leaf } from "./group.js";
import { InviteKeys } from "./invite.js";
import { decodeContent, verifyPayload, type Payload } from "./payload.js";

export async function receiveHandshake(device: Device, message: Bytes): Promise<void> {
  const { group, state } = device;
  if (!group) return receiveWelcome(device, message);

  for (const invite of state.invites) {
    const guest = new InviteKeys(invite.secret, state.group).readKnock(message);
    if (guest && Date.now() < invite.expiresAt) invite.guest ??= guest;
  }

  // The first valid commit for an epoch wins, and all members see the same order. Later ones fail to apply.
  const own = state.ownCommit;
  if (own && equal(message, own.message)) {
    const next = group.advanceTo(Group.decode(own.mls));
    if (next.members.length === group.members.length) {
      state.wantsNewKeys = false;
      state.hasSafeKeys = true;
    } else {
      state.accessStaleSince = next.epoch;
    }
    if (own.welcome) state.welcomes.push(own.welcome);
    enterEpoch(device, group, next, own.hosts);
  } else {
    const applied = await group.applyCommit(message, state.hosts).catch(() => undefined);
    if (applied) enterEpoch(device, group, applied.group, applied.hosts);
  }
}

async function receiveWelcome(device: Device, message: Bytes): Promise<void> {
  const { state } = device;
  if (!state.joining) return;
  const found = new InviteKeys(state.joining.secret, state.group).readWelcome(message);
  if (!found) return;

  // If two devices used one link, this Welcome may be the other one's.
  const group = await Group.join(state.group, found.welcome, state.joining.keyPackage).catch(() => undefined);
  const self = group?.member(device.key);
  if (!group || !self) return;

  device.group = group;
  state.joining = undefined;
  state.hosts = found.hosts;
  state.firstEpoch = group.epoch;
  appendNotice(device, "joined", self);

  // Commits and messages of the new epoch may have come before the Welcome, so both logs are read from the start.
  state.nextHandshake = 0;
}

function enterEpoch(device: Device, before: Group, after: Group, hosts: string[]): void {
  const { state } = device;
  for (const member of after.members.filter(({ device }) => !before.member(device))) {
    state.chains[member.device] ??= emptyChain(state.cursor);
    appendNotice(device, "joined", member);
  }
  for (const member of before.members.filter(({ device }) => !after.member(device))) {
    appendNotice(device, "removed", member);
  }

  device.group = after;
  state.hosts = hosts;
  state.isRemoved = !after.member(device.key);

  // If an own commit has lost, the wish behind it is still in these lists, and leads to a new one.
  state.ownCommit = undefined;
  state.removals = state.removals.filter((key) => after.member(key));
  state.invites = state.invites.filter(({ guest }) => !guest || !after.member(guest));
}

export async function receiveEnvelope(device: Device, envelope: Envelope): Promise<void> {
  const { group, state } = device;
  if (!group || !equal(envelope.group, state.group)) return;
  if (envelope.epoch < state.firstEpoch) return device.rememberEarlier(hex(envelope.hash));
  if (envelope.epoch < group.epoch - PAST_EPOCHS) return;

  try {
    const opened = await group.decrypt(envelope.ct, envelope.epoch);
    if (!opened) return;
    device.group = opened.group;

    // A removed device still has the keys of earlier epochs, and a hostile relay would carry what it writes with them.
    const author = group.member(opened.sender);
    if (!author) return;
    const context = { group: state.group, epoch: envelope.epoch, author: unhex(author.device) };
    appendPayload(device, author, await verifyPayload(opened.plaintext, context), envelope);
  } catch {
    // This may be junk. It is also how it looks when the relay withholds a commit, or shows members different ones.
    if (envelope.seq <= state.cursor || state.warnedInEpoch === group.epoch) return;
    state.warnedInEpoch = group.epoch;
    device.append({ type: "unreadable", device: "", name: "", at: Date.now() });
  }
}

function appendPayload(device: Device, author: Leaf, payload: Payload, { hash, seq, epoch }: Envelope): void {
  const { ctr, previous } = payload;
  const link = { ctr, previous, hash, seq, epoch, followsEarlier: device.isEarlier(hex(previous)) };
  const verdict = observe(device.state.chains, author.device, link, device.history.length);
  const about = { device: author.device, name: author.name, at: Date.now() };
  const content = decodeContent(payload);

  if (verdict.is === "fork") {
    device.append({ type: "fork", ...about, text: content?.text ?? "" });
    return;
  }
  if (verdict.is === "after-gap") device.append({ type: "gap", ...about, missing: missingIn(verdict.hole) });
  if (verdict.is === "late") {
    const gap = device.history[verdict.hole.entryId];
    if (gap?.type === "gap") gap.missing = missingIn(verdict.hole);
  }

  if (!content) return;
  const late = verdict.is === "late" ? ({ late: true } as const) : {};
  device.append({ type: "message", ...about, ...content, ...late, at: payload.sentAt, pending: false });
}

function appendNotice(device: Device, type: "joined" | "removed", member: Leaf): void {
  device.append({ type, device: member.device, name: member.name, at: Date.now() });
}
