// Tells the relay whom to admit (docs/protocol/access.md).
//
// No frame returns an access set's lists. So a host trusts only a set that it has published itself, and otherwise
// publishes a new one. That is also what brings a restored relay up to date.

import { EMPTY, equal, hex, unhex } from "../bytes.js";
import { hash, type Identity } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import { asArray, asBytes, asUint, decode, encode } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag } from "../relay/frames.js";
import { encodeAccessSet } from "../relay/records.js";
import type { Device } from "./device.js";
import { revokeAgain } from "./hosting.js";
import { followsCommits } from "./rejoin.js";
import { knownHosts } from "./trust.js";

/** Hosts that publish at once take turns, and that is no failure. */
const ATTEMPTS_MAX = 3;

/** Whether this device is a host that knows the room's current members. */
export function mayPublishAccess(device: Device): boolean {
  const { rejoining, accessStaleSince } = device.state;
  const knowsMembers = !rejoining || (rejoining.reason === "copy" && followsCommits(device));
  return device.isHost && (knowsMembers || accessStaleSince !== undefined);
}

/** Makes the relay admit exactly the members and the strays, and accept the next set from any host. */
export async function publishAccessSet(device: Device, connection: Connection): Promise<void> {
  const signer = connection.identity as Identity;
  for (let attempt = 1; ; attempt++) {
    try {
      await publishUnlessCurrent(device, connection, signer);
      break;
    } catch (cause) {
      if (!isRefusal(cause, NOT_ADMITTED)) throw cause;
      if (attempt < ATTEMPTS_MAX) continue;
      const message =
        "The relay does not accept this host's list of members. If it has been restored, an earlier host must connect.";
      throw new RoomError("refused", message, { cause, retryable: true, relayCode: NOT_ADMITTED });
    }
  }

  // The relay demands that a set keeps one of the earlier authorizers, so an earlier key can only be dropped in a second
  // step. The next connection takes it, with the device's present key.
  if (hex(signer.publicKey) !== device.key) connection.close();
}

async function publishUnlessCurrent(device: Device, connection: Connection, signer: Identity): Promise<void> {
  const [answer] = await connection.request({ tag: Tag.ACCESS, fields: [EMPTY] });
  const [salt, head] = asArray(decode(asBytes(answer)), 2);
  const [version, digest] = head === null ? [] : asArray(head, 2);
  const previous = head === null ? undefined : { version: asUint(version), digest: asBytes(digest, 32) };

  // The commits behind the relay's newest set have arrived before its answer. Once they are applied, this set cannot
  // undo another host's change.
  await device.settled();
  const { group, state } = device;
  if (!group || !mayPublishAccess(device)) return;
  const { access, accessStaleSince } = state;
  const members = [...group.members.map((member) => member.device), ...Object.keys(state.strays)];
  const keysOf = (list: string[]) => [...new Set([...list, hex(signer.publicKey)])].sort().map(unhex);
  const admitted = [state.group, ...keysOf(members)];
  // The other side of a split may yet be the one that goes on, and its hosts must then be able to say so.
  const authorizers = keysOf(knownHosts(device));

  const lists = hash(encode([admitted, authorizers]));
  const isOwn = access && previous && equal(access.digest, previous.digest);
  if (isOwn && equal(access.lists, lists) && accessStaleSince === undefined) return;
  const hasGoneBack = access && previous && !isOwn && previous.version <= access.version;

  const set = {
    workspace: state.group,
    salt: asBytes(salt, 32),
    previous,
    issuedAt: Date.now(),
    admitted,
    authorizers,
    // The relay insists on a recovery key. The group's id is a public key whose private half nobody has kept.
    recovery: state.group,
  };
  const [published] = await connection.request({ tag: Tag.ACCESS, fields: [await encodeAccessSet(set, signer)] });

  await device.change(() => {
    state.access = { version: previous ? previous.version + 1 : 0, digest: asBytes(published, 32), lists };
    if (state.accessStaleSince === accessStaleSince) state.accessStaleSince = undefined;
    if (hasGoneBack) revokeAgain(device);
  });
}
