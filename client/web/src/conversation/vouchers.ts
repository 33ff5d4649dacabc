// Lets a member's attestations in the room say how far it has written in each of its conversations. A relay that
// withholds the end of a quiet conversation then causes a gap. Only those who know a conversation's id can recognise
// its voucher.

import { concat, unhex, utf8, type Bytes } from "../bytes.js";
import { hash, random } from "../crypto.js";
import { acknowledgedHead } from "../log/sealed.js";
import type { Subgroup } from "./subgroup.js";

const SALT_BYTES = 8;

/** A voucher is a tag of eight bytes, and a masked counter of four. */
const TAG_BYTES = 8;
const VOUCHER_BYTES = 12;

/**
 * Returns a salt, followed by a voucher for each conversation in which the relay has acknowledged a payload of this
 * device. Returns `undefined` if there is none.
 */
export function writeVouchers(subgroups: Subgroup[]): Bytes | undefined {
  const salt = random(SALT_BYTES);
  const vouchers = [];
  for (const subgroup of subgroups) {
    const head = acknowledgedHead(subgroup);
    if (!head) continue;

    const voucher = maskOf(subgroup, subgroup.context.self.key, salt);
    const view = viewOf(voucher);
    view.setUint32(TAG_BYTES, view.getUint32(TAG_BYTES) ^ head.ctr);
    vouchers.push(voucher);
  }
  return vouchers.length === 0 ? undefined : concat(salt, ...vouchers);
}

/**
 * Finds the vouchers for this device's conversations, and saves each counter that it has not read up to. Call this
 * inside `Turns.change`.
 */
export function receiveVouchers(subgroups: Subgroup[], author: string, vouchers: Bytes | undefined): void {
  if (!vouchers) return;
  const salt = vouchers.slice(0, SALT_BYTES);
  const view = viewOf(vouchers);
  const counters = new Map<bigint, number>();
  for (let at = SALT_BYTES; at + VOUCHER_BYTES <= vouchers.length; at += VOUCHER_BYTES) {
    counters.set(view.getBigUint64(at), view.getUint32(at + TAG_BYTES));
  }

  for (const subgroup of subgroups.filter((one) => one.includes(author))) {
    const mask = viewOf(maskOf(subgroup, author, salt));
    const masked = counters.get(mask.getBigUint64(0));
    if (masked === undefined) continue;

    const ctr = (masked ^ mask.getUint32(TAG_BYTES)) >>> 0;
    const { chains, vouched } = subgroup.state;
    if (ctr >= (chains[author]?.next.ctr ?? 0)) vouched[author] = ctr;
  }
}

/** Derives a voucher's tag, and the bytes that hide its counter, from the conversation's secret id. */
function maskOf({ state }: Subgroup, author: string, salt: Bytes): Bytes {
  return hash(utf8("drover room v1 voucher"), state.group, unhex(author), salt).slice(0, VOUCHER_BYTES);
}

function viewOf(bytes: Bytes): DataView {
  return new DataView(bytes.buffer, bytes.byteOffset, bytes.length);
}
