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
import { asArray, asUint, type Value } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag } from "../relay/frames.js";
import { signed } from "../relay/records.js";

const Request = { CONTROL: 6, MANIFEST: 7, RESOLUTION: 11, POSITION: 12 } as const;

/** The answer to a record that does not fit the chain, as when another member's has taken its place. */
const DOES_NOT_FIT = "reject/malformed_header";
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
export async function claim(connection: Connection, { group, retentionSeed }: Venue, added: Bytes[]): Promise<void> {
  const signer = await Identity.fromSeed(retentionSeed);
  for (let attempt = 1; attempt <= CLAIM_ATTEMPTS_MAX; attempt++) {
    const [, , sequence, previous = null, files] = (await askBlob(connection, Request.POSITION, [group])).fields;

    // A file that has been claimed once stays, so the oldest can leave a full manifest.
    const listed = [...asArray(files), ...added].slice(-MANIFEST_FILES_MAX);
    const manifest = await signed(signer, [group, EPOCH, asUint(sequence), previous, listed]);
    try {
      await askBlob(connection, Request.MANIFEST, manifest);
      return;
    } catch (error) {
      if (!isRefusal(error, DOES_NOT_FIT)) throw error;
    }

    // Another member's manifest has come first, and the next attempt builds on that. The pause is random, so that the
    // members that have lost do not all collide again.
    await new Promise((resolve) => setTimeout(resolve, Math.random() * attempt * CLAIM_PAUSE_MS));
  }

  const message = "Too many members are sending files just now. Try again in a moment.";
  throw new RoomError("refused", message, { relayCode: DOES_NOT_FIT, retryable: true });
}

/**
 * Has the relay store an envelope, and returns its number. If the group is frozen, this tries to end the freeze, and
 * throws an error that is retryable if it could. Ending a freeze is safe, because a freeze guards against deletions,
 * which rooms do not make.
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
