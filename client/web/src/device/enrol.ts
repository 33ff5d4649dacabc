// Turns an invite into a device that the relay admits (docs/protocol/invites.md).
//
// A *seat* is one use of an invite, which a device first reserves and then commits. The device is saved before it takes
// the invite's only seat, so that an interrupted attempt can be continued.

import { equal, hex, utf8, type Bytes } from "../bytes.js";
import { Identity, random } from "../crypto.js";
import type { Diagnostics } from "../diagnostics.js";
import { asRoomError, isRefusal, RoomError } from "../error.js";
import { fetchRecord, InviteKeys, type InviteLink } from "../format/invite.js";
import { ownerlessKey } from "../format/ownerless-key.js";
import { newJoinPackages } from "../membership/packages.js";
import { Group } from "../mls/group.js";
import { asBytes } from "../relay/cbor.js";
import { Connection } from "../relay/connection.js";
import { JOIN_REFUSED, Tag } from "../relay/frames.js";
import { hashCode } from "../relay/records.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { Store } from "../store/store.js";
import { Device } from "./device.js";
import { newState, type Seat } from "./state.js";

const Join = { RESERVE: 0, COMMIT: 2 } as const;
const KEYS_PUBLISH = 1;

/**
 * How many copies of its key package a guest leaves with the relay, which serves each once. The spare ones are for
 * other hosts, and for a second try after a lost answer.
 */
const KEY_PACKAGE_COPIES = 8;

/** What is needed to make a device from an invite. */
export interface Application {
  link: InviteLink;
  code: string;
  name: string;
  store: Store;
  diagnostics: Diagnostics;
}

/** Makes and saves a new device: the founder for a relay's first invite, and otherwise a guest. */
export async function newDevice(connection: Connection, { link, code, name, store, diagnostics }: Application) {
  const { relay, token, secret } = link;
  const record = await fetchRecord(connection, token);
  if (!record) throw inviteUsed();

  // The link decides whether this device founds or joins. If the relay did, it could divert a guest to an empty room.
  if (!secret && record.bundle) {
    throw new RoomError("bad-link", "The part of this link after # is missing. Ask for the whole link.");
  }
  // A founder chooses the room's id. That is also the workspace's recovery key, whose owner could lock the hosts out,
  // so it is a key that nobody owns.
  const group = secret ? record.group : ownerlessKey(random(16));
  const retentionSeed = secret ? await openBundle(new InviteKeys(secret, group), record.bundle) : random(32);

  const identity = await Identity.fromSeed(random(32));
  const seat = { code, nonce: random(16), expiresAt: record.expiresAt };
  const state = newState({ relay, group, retentionSeed, name, seed: identity.seed }, hex(identity.publicKey), {
    token,
    seat,
  });
  const device = await Device.of(store, state, diagnostics);

  const { epochs, packages } = device.membership;
  const { keyPackage, conversationPackage } = await newJoinPackages(
    identity,
    name,
    secret ? { inviter: record.issuer } : {},
  );
  await device.turns.change(async () => {
    packages.keep(conversationPackage);
    if (secret) epochs.awaitWelcome({ secret, keyPackage });
    else await epochs.found(await Group.create(group, keyPackage));
  });
  return device;
}

/**
 * Returns the room's retention seed from an invite's bundle. Throws `bad-link` if the link's secret does not open it.
 */
async function openBundle(keys: InviteKeys, bundle: Bytes | undefined): Promise<Bytes> {
  try {
    return await keys.openBundle(asBytes(bundle));
  } catch (cause) {
    const message =
      "This link does not match the invite that the relay holds. Copy the whole link, or ask for a new one.";
    throw new RoomError("bad-link", message, { cause });
  }
}

/** Takes the invite's seat, on a connection that is not authenticated yet. Every step may be repeated. */
export async function takeSeat(device: Device, connection: Connection): Promise<void> {
  const { membership, self, state } = device;
  const { enrolment } = state;
  const { seat } = enrolment;
  // The seat is cleared once the relay has admitted the device.
  if (!seat) return;
  const isGuest = membership.epochs.joining !== undefined;

  // A refusal may mean that an earlier attempt has used the invite up. If so, the steps after it succeed.
  let refusal: RoomError | undefined;
  try {
    await reserve(device, connection, seat);
  } catch (error) {
    if (!isRefusal(error, JOIN_REFUSED)) throw error;
    refusal = await explainRefusal(connection, enrolment.token, seat.code);
  }

  try {
    if (isGuest) {
      await commitSeat(device, connection, seat);
    } else {
      // A founder uses its seat up by logging in and publishing the workspace's first access set.
      await connection.authenticate(self.identity, state.group);
      await membership.access.publish(connection);
    }
  } catch (error) {
    // If the reservation was refused too, its explanation tells the user more than this error.
    const isFinal = error instanceof RoomError && error.code === "refused" && !error.retryable;
    throw isFinal && refusal ? refusal : error;
  }
  await device.turns.change(() => {
    enrolment.seat = undefined;
    // `explainExclusion` asks for this seat again, to tell a removal from a restored relay.
    if (isGuest) enrolment.takenSeat = seat;
  });
}

/**
 * Leaves a guest's key package with the relay, and publishes its request to join. The relay stores a repeat only once.
 */
export async function askToJoin({ membership, self, state }: Device, connection: Connection): Promise<void> {
  const { joining } = membership.epochs;
  // Only a guest that still waits for its Welcome has anything to ask.
  if (!joining) return;
  const keys = new InviteKeys(joining.secret, state.group);

  const missing = KEY_PACKAGE_COPIES - connection.keyPackages;
  if (missing > 0) {
    const sealed = await keys.sealKeyPackage(joining.keyPackage.message);
    await connection.request({ tag: Tag.KEYS, fields: [KEYS_PUBLISH, Array<Bytes>(missing).fill(sealed)] });
    connection.keyPackages += missing;
  }
  await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, keys.knock(self.identity.publicKey)] });
}

/**
 * Finds out why the relay does not admit the device. Either a host has shut it out, or the relay has been restored from
 * a backup that is older than the device. The refusal is the same, but only in the first case does the relay remember
 * the device's seat.
 */
export async function explainExclusion(device: Device, options: ConnectOptions): Promise<RoomError> {
  const { state } = device;
  const { joining } = device.membership.epochs;
  const seat = state.enrolment.takenSeat;
  // Without an unexpired seat, the relay cannot be tested. A member then assumes its removal, and a guest stops for
  // good.
  if (!seat || Date.now() + device.clock.skewMs >= (seat.expiresAt ?? 0)) {
    if (!joining) return removed();
    const expired = new RoomError(
      "invite-used",
      "This invite has expired before a host let you in. Ask for a new one.",
    );
    device.turns.stop(expired);
    return expired;
  }

  const succeeds = (request: Promise<unknown>) =>
    request.then(
      () => true,
      (error: unknown) => (isRefusal(error, JOIN_REFUSED) ? false : Promise.reject(asRoomError(error))),
    );
  return Connection.during(state.relay, options, async (connection) => {
    // Committing a seat again succeeds only if the relay still has its reservation.
    const isRemembered = await succeeds(commitSeat(device, connection, seat));
    if (!joining) return isRemembered ? removed() : forgotten();

    // A forgotten guest takes the seat again if the invite is open. The error is retryable, so it then reconnects.
    if (!isRemembered && (await succeeds(reserve(device, connection, seat)))) {
      await commitSeat(device, connection, seat);
      return forgotten();
    }
    const message = "This invite has been cancelled, the relay has lost it, or the room is full. Ask for a new one.";
    return new RoomError("invite-used", message);
  });
}

export function removed(): RoomError {
  return new RoomError(
    "removed",
    "This device has been removed from the room. To come back, ask a host for a new invite.",
  );
}

/** The error for a device that the relay has lost by a restore, and that has not necessarily been removed. */
function forgotten(): RoomError {
  const message =
    "The relay does not know this device, as after a restore from a backup. Unless it has been removed, it gets back in when a host connects.";
  return new RoomError("waiting", message, { retryable: true });
}

/** Reserves the invite's seat for this device. This is the step in which the relay checks the code. */
function reserve({ state, self }: Device, connection: Connection, { code, nonce }: Seat) {
  return connection.ask(Tag.JOIN, [Join.RESERVE, state.enrolment.token, utf8(code), nonce, self.identity.publicKey]);
}

/** Uses up the reserved seat, after which the relay admits this device. */
function commitSeat({ state, self }: Device, connection: Connection, { nonce }: Seat) {
  return connection.ask(Tag.JOIN, [Join.COMMIT, state.enrolment.token, nonce, self.identity.publicKey, state.group]);
}

/** Finds out from the invite's record why a seat was refused, since the relay gives one answer for every cause. */
async function explainRefusal(connection: Connection, token: Bytes, code: string): Promise<RoomError> {
  const record = await fetchRecord(connection, token);
  if (!record) return inviteUsed();
  if (!equal(await hashCode(code, token), record.codeHash)) {
    return new RoomError("wrong-code", "This code does not belong to the link. Check the code, and try again.");
  }

  const message =
    "The room may be full, another device may be using this invite, or it got too many wrong codes. Ask a host, or try again in 15 minutes.";
  return new RoomError("invite-used", message);
}

function inviteUsed(): RoomError {
  return new RoomError(
    "invite-used",
    "This invite has been used or has expired. Ask a host of the room for a new one.",
  );
}
