// Tells the kinds of message in a room's handshake log apart (docs/protocol/rooms.md).

import type { Bytes } from "../bytes.js";
import { epochOfCommit } from "../mls/message.js";
import { asArray, decode } from "../relay/cbor.js";

/** The first field of the handshake messages that are not MLS messages. */
export const Handshake = {
  KNOCK: 1,
  WELCOME: 2,
  REPORT: 3,
  READMISSION: 4,
  GENERATION: 5,
  PERIOD: 6,
  DELETION: 7,
} as const;

/** The size of the largest knock, which is a guest's request to join. It holds only a key and a proof. */
const KNOCK_BYTES_MAX = 80;

/** The size of the largest order on files, with room for further fields. */
const ORDER_BYTES_MAX = 1024;

export type Header =
  { is: "commit"; epoch: number } | { is: "knock" | "welcome" | "report" | "readmission" | "order" | "junk" };

/** Classifies a handshake message by its unencrypted fields. Any admitted device can forge those. */
export function headerOf(message: Bytes): Header {
  const epoch = epochOfCommit(message);
  if (epoch !== undefined) return { is: "commit", epoch };

  const kind = firstField(message);
  if (kind === Handshake.KNOCK && message.length <= KNOCK_BYTES_MAX) return { is: "knock" };
  if (kind === Handshake.WELCOME) return { is: "welcome" };
  if (kind === Handshake.REPORT) return { is: "report" };
  if (kind === Handshake.READMISSION) return { is: "readmission" };
  const isOrder = kind === Handshake.PERIOD || kind === Handshake.DELETION;
  if (isOrder && message.length <= ORDER_BYTES_MAX) return { is: "order" };
  // An oversized knock is junk too, because every member stores the knocks that it sees.
  return { is: "junk" };
}

/** The first item of a CBOR array, or `undefined` if the bytes are not one. */
function firstField(message: Bytes): unknown {
  try {
    return asArray(decode(message))[0];
  } catch {
    return undefined;
  }
}
