// A group's chain of retention keys at the relay (docs/protocol/retention.md). Its latest key signs the *manifest*,
// which lists the files that the relay must keep.
//
// Any device that the relay admits can begin the chain of a group whose id it knows. Whoever has a key of the chain can
// *freeze* the group, so that the relay refuses its envelopes, and can also end a freeze. So the first key must be one
// that the honest members have. That is the *shared key*, which every member derives from the room's retention seed.

import type { Bytes } from "../bytes.js";
import { Identity } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import type { Venue } from "../format/statement.js";
import { asArray, asBytes, asUint, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag } from "../relay/frames.js";
import { signed } from "../relay/records.js";

const Request = { CONTROL: 6, MANIFEST: 7, RESOLUTION: 11, POSITION: 12 } as const;

/** The answer to a record that does not fit the chain, as when another member's has taken its place. */
export const DOES_NOT_FIT = "reject/malformed_header";
const FROZEN = "denied/group_frozen";

/** The retention epoch of every record. It stays 0, because rooms never change their retention key. */
const EPOCH = 0;

const MANIFEST_FILES_MAX = 4096;
const CLAIM_ATTEMPTS_MAX = 10;

/** How much longer the pause after a lost claim may be with each attempt. That is about one attempt on a usual path. */
const CLAIM_PAUSE_MS = 100;

/** Makes a BLOB request, and returns which form its answer has, and the answer's fields. */
export async function askBlob(connection: Connection, request: number, fields: Value[]) {
  const [form, answer] = await connection.ask(Tag.BLOB, [request, fields]);
  return { form: asUint(form), fields: asArray(answer) };
}

/** Begins the chain with the shared key, unless somebody has begun it. */
export async function beginChain(connection: Connection, { group, retentionSeed }: Venue): Promise<void> {
  const signer = await Identity.fromSeed(retentionSeed);
  try {
    await askBlob(connection, Request.CONTROL, await signed(signer, [group, EPOCH, signer.publicKey, null]));
  } catch (error) {
    // This refusal means that the chain has begun with another record. That may well have the shared key too, since
    // Safari's signatures are randomised and so make each record differ.
    if (!isRefusal(error, DOES_NOT_FIT)) throw error;
  }
}

/**
 * Returns whether the shared key can sign the group's manifests, since a member may have moved the chain on to a key of
 * its own. On the way, it begins a missing chain and ends a freeze.
 */
export async function holdsChain(connection: Connection, venue: Venue): Promise<boolean> {
  // `control` stands for the chain's latest record, and `epoch` rises whenever the chain moves on to another key.
  const [epoch, control] = (await askBlob(connection, Request.POSITION, [venue.group])).fields;
  if (control === null) await beginChain(connection, venue);
  return epoch === EPOCH && (await unfreeze(connection, venue));
}

/** Adds files to the group's manifest, without which the relay would delete them after a day. */
export async function claim(connection: Connection, venue: Venue, added: Bytes[]): Promise<void> {
  // A file that has been claimed once stays, so the oldest can leave a full manifest.
  await storeManifest(connection, venue, (listed) => [...listed, ...added].slice(-MANIFEST_FILES_MAX));
}

/** Like `claim`, but leaves the manifest empty, because a listed file never expires and cannot be deleted. */
export async function claimUnlisted(connection: Connection, venue: Venue, added: Bytes[]): Promise<void> {
  const { sequence, digest } = await storeManifest(connection, venue, () => added);
  // If this does not fit, another member's manifest has replaced the list already.
  await offerManifest(connection, venue, [sequence + 1, digest, []]);
}

/**
 * Lets the relay delete a group's files when they are due: begins a missing chain, ends a freeze, and empties the
 * manifest. Returns the files that stay listed, because somebody else has the chain's latest key.
 */
export async function unlist(connection: Connection, venue: Venue): Promise<Bytes[]> {
  const [epoch, control, , , files] = (await askBlob(connection, Request.POSITION, [venue.group])).fields;
  const listed = asArray(files).map((hash) => asBytes(hash, 32));
  if (control === null) await beginChain(connection, venue);
  // Only a chain that has moved on can be frozen.
  if (epoch === EPOCH && listed.length === 0) return [];

  const hasBegunWithKey = await unfreeze(connection, venue);
  if (!hasBegunWithKey || epoch !== EPOCH) return listed;
  await storeManifest(connection, venue, () => []);
  return [];
}

/** The number of the group's latest manifest, or 0 if it has none. */
export async function lastSequence(connection: Connection, { group }: Venue): Promise<number> {
  const [, , next] = (await askBlob(connection, Request.POSITION, [group])).fields;
  return asUint(next) - 1;
}

/** Stores a manifest with the files that `choose` makes of the latest one's, and returns its number and digest. */
export async function storeManifest(connection: Connection, venue: Venue, choose: (listed: Value[]) => Value[]) {
  for (let attempt = 1; attempt <= CLAIM_ATTEMPTS_MAX; attempt++) {
    const [, , next, previous = null, files] = (await askBlob(connection, Request.POSITION, [venue.group])).fields;
    const sequence = asUint(next);
    const digest = await offerManifest(connection, venue, [sequence, previous, choose(asArray(files))]);
    if (digest) return { sequence, digest };

    // Another member's manifest has come first, and the next attempt builds on that. The pause is random, so that the
    // members that have lost do not all collide again.
    await new Promise((resolve) => setTimeout(resolve, Math.random() * attempt * CLAIM_PAUSE_MS));
  }

  const message = "Too many members are sending files just now. Try again in a moment.";
  throw new RoomError("refused", message, { relayCode: DOES_NOT_FIT, retryable: true });
}

/** Sends a manifest, and returns its digest unless it does not fit the chain. */
async function offerManifest(
  connection: Connection,
  { group, retentionSeed }: Venue,
  fields: [sequence: number, previous: Value, files: Value[]],
): Promise<Bytes | undefined> {
  const manifest = await signed(await Identity.fromSeed(retentionSeed), [group, EPOCH, ...fields]);
  try {
    return asBytes((await askBlob(connection, Request.MANIFEST, manifest)).fields[0], 32);
  } catch (error) {
    if (isRefusal(error, DOES_NOT_FIT)) return undefined;
    throw error;
  }
}

/**
 * Has the relay store an envelope, and returns its number. If the group is frozen, this tries to end the freeze, and
 * throws an error that is retryable if it could. Ending a freeze is safe, because a freeze guards against deletions,
 * which in a room only the hosts can order.
 */
export async function storeEnvelope(connection: Connection, venue: Venue, envelope: Bytes): Promise<number> {
  try {
    const [, seq] = await connection.request({ tag: Tag.SEND, fields: [envelope] }, Tag.SEND_ACK);
    return asUint(seq);
  } catch (cause) {
    if (!isRefusal(cause, FROZEN)) throw cause;
    const retryable = await unfreeze(connection, venue);
    const advice = retryable ? "If that goes on, a host must remove that member." : "Leave it, and start another.";
    const message = `A member has frozen a conversation at the relay. ${advice}`;
    throw new RoomError("refused", message, { cause, retryable, relayCode: FROZEN });
  }
}

/** Whether `storeEnvelope` has failed because of a freeze that no honest member can end. */
export function isFrozenForGood(error: unknown): boolean {
  return isRefusal(error, FROZEN) && !(error as RoomError).retryable;
}

/** Ends the group's freeze, if it has one. Returns `false` if the chain has not begun with the shared key. */
async function unfreeze(connection: Connection, { group, retentionSeed }: Venue): Promise<boolean> {
  const signer = await Identity.fromSeed(retentionSeed);
  try {
    await askBlob(connection, Request.RESOLUTION, await signed(signer, [group, EPOCH, signer.publicKey]));
    return true;
  } catch (error) {
    if (isRefusal(error, NOT_ADMITTED)) return false;
    throw error;
  }
}
