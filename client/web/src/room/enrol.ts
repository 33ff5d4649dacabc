// Turns an invite into a device that the relay admits (docs/protocol/invites.md).
//
// The device is saved before it takes the invite's only seat, so that an interrupted attempt can be continued.

import { equal, hex, utf8, type Bytes } from "../bytes.js";
import { Identity, random } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import { asBytes } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { JOIN_REFUSED, Tag } from "../relay/frames.js";
import { decodeInvite, hashCode } from "../relay/records.js";
import type { Store } from "../store/store.js";
import { Device } from "./device.js";
import { Group, newKeyPackage } from "./group.js";
import { InviteKeys, type InviteLink } from "./invite.js";
import { publishAccessSet } from "./membership.js";
import { newState } from "./state.js";

const Join = { RESERVE: 0, COMMIT: 2, RECORD: 3 } as const;

/** Makes and saves a new device: the founder for a relay's first invite, and otherwise a guest. */
export async function newDevice(connection: Connection, store: Store, link: InviteLink, code: string, name: string) {
  const record = await fetchRecord(connection, link.token);
  if (!record) throw inviteUsed();
  const identity = await Identity.fromSeed(random(32));
  const keyPackage = await newKeyPackage(identity, name);
  const basics = { relay: link.relay, token: link.token, name, seed: identity.seed, seat: { code, nonce: random(16) } };

  // The link decides whether this device founds or joins. If the relay did, it could divert a guest to an empty room.
  if (!link.secret) {
    if (record.bundle)
      throw new RoomError("bad-link", "The part of this link after # is missing. Ask for the whole link.");
    const { publicKey: group } = await Identity.fromSeed(random(32));
    const device = await Device.of(store, newState({ ...basics, group, retentionSeed: random(32) }));
    await device.change(async () => {
      device.group = await Group.create(group, keyPackage);
      device.state.hosts = [hex(identity.publicKey)];
    });
    return device;
  }

  const retentionSeed = await openBundle(new InviteKeys(link.secret, record.group), record.bundle);
  const state = newState({ ...basics, group: record.group, retentionSeed });
  state.joining = { secret: link.secret, keyPackage };
  const device = await Device.of(store, state);
  await device.change(() => undefined);
  return device;
}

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
  const { identity, state } = device;
  if (!state.seat) return;
  const { code, nonce } = state.seat;

  // A refusal may mean that an earlier attempt has used the invite up. If so, the steps after it succeed.
  let refusal: RoomError | undefined;
  try {
    await connection.ask(Tag.JOIN, [Join.RESERVE, state.token, utf8(code), nonce, identity.publicKey]);
  } catch (error) {
    if (!isRefusal(error, JOIN_REFUSED)) throw error;
    refusal = await explainRefusal(connection, state.token, code);
  }

  try {
    if (state.joining) {
      await connection.ask(Tag.JOIN, [Join.COMMIT, state.token, nonce, identity.publicKey, state.group]);
    } else {
      await connection.authenticate(identity, state.group);
      await publishAccessSet(device, connection);
    }
  } catch (error) {
    const isFinal = error instanceof RoomError && error.code === "refused" && !error.retryable;
    throw isFinal && refusal ? refusal : error;
  }
  await device.change(() => (state.seat = undefined));
}

/** The relay gives one answer for every refusal, but the invite's record tells them apart. */
async function explainRefusal(connection: Connection, token: Bytes, code: string): Promise<RoomError> {
  const record = await fetchRecord(connection, token);
  if (!record) return inviteUsed();
  if (!equal(await hashCode(code, token), record.codeHash)) {
    return new RoomError("wrong-code", "This code does not belong to the link. Check the code, and try again.");
  }

  const message =
    "Another device is using this invite, or it got too many wrong codes. Wait 15 minutes, or ask for a new one.";
  return new RoomError("invite-used", message);
}

async function fetchRecord(connection: Connection, token: Bytes) {
  const [, record] = await connection.ask(Tag.JOIN, [Join.RECORD, token]);
  const bytes = asBytes(record);
  return bytes.length === 0 ? undefined : decodeInvite(bytes);
}

function inviteUsed(): RoomError {
  return new RoomError(
    "invite-used",
    "This invite has been used or has expired. Ask a host of the room for a new one.",
  );
}
