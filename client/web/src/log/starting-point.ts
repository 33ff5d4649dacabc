// A *starting point* tells a guest how far its host has read the log. The guest begins there, and so does not download
// the history that it cannot decrypt.
//
// The guest must still notice if an author's first message to it is withheld. Each payload *follows* its author's
// previous envelope, which it names by hash. So the host lists every envelope that a member's next payload could
// follow, and a payload that follows any other shows the guest a gap. The functions here run inside a change.

import { hex, unhex } from "../bytes.js";
import { limits } from "../limits.js";
import { asArray, asBytes, asUint, type Value } from "../relay/cbor.js";
import { headOf } from "./chain.js";
import type { Channel } from "./channel.js";
import { acknowledgedHead, hashOf } from "./sealed.js";

/** A device lists at most this many envelopes from before its time. */
const EARLIER_MAX = 2000;

/**
 * Remembers an envelope from before this device joined. If there are too many, the whole list is dropped, because an
 * incomplete one would make a guest show false gaps.
 */
export function noteEarlier({ state }: Channel, hash: string): void {
  const { earlier } = state;
  if (!earlier || earlier.includes(hash)) return;
  state.earlier = earlier.length < EARLIER_MAX ? Object.freeze([...earlier, hash]) : undefined;
}

/** Remembers an envelope of the room that was unreadable or refused, since its author's next payload may follow it. */
export function notePassedOver({ isRoom, state }: Channel, hash: string): void {
  const { passedOver = [] } = state;
  if (isRoom) state.passedOver = Object.freeze([...passedOver.slice(1 - limits.passedOver), hash]);
}

/**
 * Makes a guest's starting point: the last envelope that this device has read, and all that a member's next payload
 * could follow. Returns `undefined` if those are unknown or too many, and the guest then reads the whole log.
 */
export async function writeStartingPoint(room: Channel): Promise<Value | undefined> {
  const { context, ledger, state } = room;
  const others = room.members.filter((member) => member !== context.self.key);

  // A member that has not written since this device joined will follow an envelope from before then. This device could
  // not decrypt those to learn their authors, so it lists them all, unless every member has written since.
  const earlier = others.every((member) => member in state.chains) ? [] : state.earlier;
  const last = (await ledger.envelopesFrom(state.cursor)).findLast(({ seq }) => seq <= state.cursor);
  if (!earlier || !last) return undefined;

  // A payload may follow its author's last envelope, or the one before if the author withdraws the last. It may also
  // follow one that this device only knows from an attestation, could not read, or has sealed and not yet had
  // acknowledged.
  const chains = others.flatMap((member) => state.chains[member] ?? []);
  const ends = chains.flatMap(({ next }) => [headOf(next)?.hash, next.beforeLast]);
  const heads = [...ends, acknowledgedHead(room)?.hash].flatMap((hash) => (hash ? [hex(hash)] : []));
  const vouched = others.flatMap((member) => state.awaited[member]?.hash ?? []);
  const hashes = [...earlier, ...(state.passedOver ?? []), ...heads, ...vouched, ...state.sealed.map(hashOf)];
  return hashes.length > EARLIER_MAX ? undefined : [last.seq, unhex(last.hash), hashes.map(unhex)];
}

/** Moves a guest's cursor to its starting point, and records the envelopes in that as being from before it joined. */
export function takeStartingPoint({ ledger, state }: Channel, point: Value): void {
  const [seq, last, hashes] = asArray(point);
  const earlier = [last, ...asArray(hashes).slice(0, EARLIER_MAX)].map((hash) => hex(asBytes(hash, 32)));

  state.cursor = asUint(seq);
  state.earlier = Object.freeze([...new Set(earlier)]);
  ledger.note(earlier[0] as string, "earlier", state.cursor);
}
