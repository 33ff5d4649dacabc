// Puts back what a relay has lost, as after its restore from a backup.

import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import type { Channel } from "./channel.js";
import { PRESENT, type Place } from "./ledger.js";
import { storeEnvelope } from "./retention.js";

/** A restored relay takes its next number from the clock, and never one below this. */
const RESTORED_SEQ_MIN = 2 ** 32;
/** The least distance between two numbers that counts as a restore. It is low, because rooms make no DROPs themselves. */
const JUMP_MIN = 2 ** 16;

/**
 * Returns those of the missing envelopes that the relay has lost, and leaves out those that a DROP has deleted
 * (docs/protocol/recon.md). `held` has the numbers of the relay's envelopes. Both lists ascend.
 */
export function lostAmong(missing: Place[], held: number[]): Place[] {
  let dropped = 0;
  for (const [at, { seq }] of missing.entries()) {
    const next = held.find((other) => other >= seq);
    if (next === undefined || next === seq) break;

    // A restore would have lost the next envelope too, unless that is newer. A DROP covers all earlier numbers.
    const isAfterRestore = next >= RESTORED_SEQ_MIN && next - seq >= JUMP_MIN;
    if (!isAfterRestore) dropped = at + 1;
  }
  return missing.slice(dropped);
}

/** Whether the relay has lost something of this channel that this device should publish again. */
export function mustPutBack(channel: Channel): boolean {
  return channel.state.ledger.hasLost && channel.mayPutBack;
}

/**
 * Publishes the lost handshake messages and envelopes in the order in which this device dealt with them. A member that
 * reads along then gets each epoch's messages before the commit that ends it. The relay stores each only once, however
 * many members send it.
 */
export async function putBack(channel: Channel, connection: Connection): Promise<void> {
  const { context, ledger, state } = channel;
  // The relay's access set and invites may be outdated too. An attestation of all authors shows others what they lack.
  context.listener.noteLoss(channel);
  channel.oweFullAttestation();

  for await (const { hash, kind, bytes } of ledger.lostItems()) {
    if (kind === "handshake") {
      // The 0 stands for the message's number, which the relay assigns.
      await connection.post({ tag: Tag.HANDSHAKE, fields: [state.group, 0, bytes] });
      ledger.note(hash, kind, PRESENT);
    } else {
      // The ledger takes the number 0 for "lost", so a relay that answers 0 would be sent the envelope for ever.
      ledger.note(hash, kind, Math.max(1, await storeEnvelope(connection, channel.venue, bytes)));
    }
  }

  // The empty change saves the ledger. A crash before it only repeats what the relay has by now.
  await context.turns.change(() => undefined);
}
