// Changes who is in the room: issues invites, lets guests in, removes members, and tells the relay whom to admit.
//
// Every wish is saved first and carried out from the state, so it survives a crash, a lost connection and a lost race.

import { EMPTY, unhex, type Bytes } from "../bytes.js";
import { random } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import { asArray, asBytes, asUint, decode } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag } from "../relay/frames.js";
import { encodeAccessSet, encodeInvite, formatCode, hashCode, newCode } from "../relay/records.js";
import type { Device } from "./device.js";
import { ownerOf, type Change } from "./group.js";
import { formatLink, InviteKeys } from "./invite.js";
import type { OpenInvite } from "./state.js";

const INVITE_LIFE_MS = 7 * 24 * 3600 * 1000;
const INVITE_CREATE = 1;
const Keys = { PUBLISH: 1, FETCH: 3 } as const;

/** The relay serves each key package once, so further copies let the inviter try again after a lost answer. */
const KEY_PACKAGE_COPIES = 8;

export async function issueInvite(device: Device, connection: Connection, makesHost: boolean) {
  const { state } = device;
  const token = random(16);
  const secret = random(32);
  const code = newCode();
  const keys = new InviteKeys(secret, state.group);
  const issuedAt = Date.now();
  const expiresAt = issuedAt + INVITE_LIFE_MS;

  const record = {
    token,
    group: state.group,
    issuedAt,
    expiresAt,
    codeHash: await hashCode(code, token),
    sealKey: await keys.publicKey(),
    epoch: device.group?.epoch ?? 0,
    bundle: await keys.sealBundle(state.retentionSeed),
  };
  await connection.ask(Tag.INVITE, [INVITE_CREATE, await encodeInvite(record, device.identity)]);

  // Nobody has the link before this function returns, so an invite that is lost here harms no one.
  await device.change(() => {
    state.invites = state.invites.filter((invite) => invite.expiresAt > issuedAt);
    state.invites.push({ secret, expiresAt, makesHost });
  });
  return { link: formatLink(state.relay, token, secret), code: formatCode(code), expiresAt };
}

/** Leaves a guest's key package with the relay, and knocks. The relay stores a repeated knock only once. */
export async function askToJoin({ state, identity }: Device, connection: Connection): Promise<void> {
  if (!state.joining) return;
  const keys = new InviteKeys(state.joining.secret, state.group);

  const missing = KEY_PACKAGE_COPIES - connection.keyPackages;
  if (missing > 0) {
    const sealed = await keys.sealKeyPackage(state.joining.keyPackage.message);
    await connection.request({ tag: Tag.KEYS, fields: [Keys.PUBLISH, Array<Bytes>(missing).fill(sealed)] });
    connection.keyPackages += missing;
  }
  await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, keys.knock(identity.publicKey)] });
}

/** The invites whose guests have knocked, and whose key packages are still to be fetched. */
export function awaitingKeyPackages({ state }: Device): OpenInvite[] {
  return state.invites.filter(({ guest, keyPackage, expiresAt }) => guest && !keyPackage && Date.now() < expiresAt);
}

export async function fetchKeyPackages(device: Device, connection: Connection): Promise<void> {
  for (const invite of awaitingKeyPackages(device)) {
    const keyPackage = await fetchKeyPackage(device, connection, invite);
    if (keyPackage) await device.change(() => (invite.keyPackage = keyPackage));
  }

  if (awaitingKeyPackages(device).length > 0) {
    const message = "A guest's keys are not on the relay. They should open the room again.";
    throw new RoomError("protocol", message, { retryable: true });
  }
}

async function fetchKeyPackage({ state }: Device, connection: Connection, { guest = "", secret }: OpenInvite) {
  try {
    const [, packages] = await connection.request({ tag: Tag.KEYS, fields: [Keys.FETCH, [unhex(guest), 1]] });
    const keyPackage = await new InviteKeys(secret, state.group).openKeyPackage(asBytes(asArray(packages)[0]));

    // The knock vouches for a device key, and that key signs the package. The relay cannot put another in its place.
    return ownerOf(keyPackage) === guest ? keyPackage : undefined;
  } catch {
    // One guest whose package is missing or damaged must not hold up the others.
    return undefined;
  }
}

export function hasCommitWork({ state }: Device): boolean {
  const hasGuest = state.invites.some(({ keyPackage }) => keyPackage);
  return state.ownCommit !== undefined || state.removals.length > 0 || hasGuest || state.wantsNewKeys;
}

/** Makes a commit and publishes it. The subscription then learns from the relay's order whether it has won. */
export async function commit(device: Device, connection: Connection): Promise<void> {
  const { state } = device;
  const own = await device.change(async () => {
    if (!state.ownCommit) await prepareCommit(device);
    return state.ownCommit;
  });
  if (!own) return;

  await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, own.message] });
  await device.until(() => state.ownCommit !== own || connection.failure !== undefined);
}

async function prepareCommit(device: Device): Promise<void> {
  const { group, state } = device;
  if (!group || state.isRemoved) return;

  const prepare = async (change: Change, hosts: string[], keys?: InviteKeys) => {
    const made = await group.commit(change, hosts);
    const welcome = made.welcome && keys?.wrapWelcome(made.welcome, hosts);
    state.ownCommit = { message: made.message, mls: made.group.encode(), hosts, welcome };
  };

  const leaving = group.members.find(({ device }) => state.removals.includes(device));
  const invite = state.invites.find(({ keyPackage }) => keyPackage);
  if (leaving) {
    await prepare(
      { remove: leaving },
      state.hosts.filter((host) => host !== leaving.device),
    );
  } else if (invite?.keyPackage && invite.guest) {
    const hosts = invite.makesHost ? [...state.hosts, invite.guest] : state.hosts;
    await prepare({ add: invite.keyPackage }, hosts, new InviteKeys(invite.secret, state.group)).catch(() => {
      // The guest has made a key package that MLS refuses, and has thereby wasted its invite.
      state.invites = state.invites.filter((other) => other !== invite);
    });
  } else if (state.wantsNewKeys) {
    await prepare("refresh", state.hosts);
  }
}

export function hasAnnouncements({ state }: Device): boolean {
  return state.accessStaleSince !== undefined || state.welcomes.length > 0;
}

/** Follows up on an own commit. The access set goes first, so that a welcomed guest has all its rights at once. */
export async function announce(device: Device, connection: Connection): Promise<void> {
  const { state } = device;
  const staleSince = state.accessStaleSince;
  const [welcome] = state.welcomes;

  if (staleSince !== undefined) {
    await publishAccessSet(device, connection);
    await device.change(() => {
      if (state.accessStaleSince === staleSince) state.accessStaleSince = undefined;
    });
  } else if (welcome) {
    await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, welcome] });
    await device.change(() => state.welcomes.shift());
  }
}

/** Makes the relay admit exactly the group's members, and accept the next set from any host. */
export async function publishAccessSet(device: Device, connection: Connection): Promise<void> {
  const [answer] = await connection.request({ tag: Tag.ACCESS, fields: [EMPTY] });
  const [salt, head] = asArray(decode(asBytes(answer)), 2);
  const [version, digest] = head === null ? [] : asArray(head, 2);

  // The commits behind the relay's newest set have arrived before its answer. Once they are applied, this set cannot
  // undo another host's change.
  await device.settled();
  const { group, state } = device;
  const set = {
    workspace: state.group,
    salt: asBytes(salt, 32),
    previous: head === null ? undefined : { version: asUint(version), digest: asBytes(digest, 32) },
    issuedAt: Date.now(),
    admitted: [state.group, ...(group?.members ?? []).map((member) => unhex(member.device))],
    authorizers: state.hosts.map(unhex),
    // The relay insists on a recovery key. The group's id is a public key whose private half nobody has kept.
    recovery: state.group,
  };

  try {
    await connection.request({ tag: Tag.ACCESS, fields: [await encodeAccessSet(set, device.identity)] });
  } catch (cause) {
    if (!isRefusal(cause, NOT_ADMITTED)) throw cause;
    const message = "Another host has changed the members at the same time. This device will try again.";
    throw new RoomError("refused", message, { cause, retryable: true, relayCode: NOT_ADMITTED });
  }
}
