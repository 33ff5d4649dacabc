// Remembers the knocks of the last days. A *knock* is a guest's request to join, with a proof that it has an invite's
// secret. Every member keeps them, because it may yet become a host and learn that secret.

import type { Bytes } from "../bytes.js";
import type { InviteKeys } from "../format/invite.js";

/** Only the latest knocks are remembered, and only for as long as their invites can be open. */
const KNOCKS_MAX = 10_000;
const KNOCK_LIFE_MS = 8 * 24 * 3600 * 1000;

export interface Knock {
  hash: string;
  message: Bytes;
  at: number;
}

/** The saved knocks, oldest first. The methods that change the list run inside a change. */
export class Knocks {
  /** The last knock that was checked for each invite, so that thousands are not checked again after every message. */
  private readonly lastChecked = new WeakMap<object, Knock>();

  constructor(private readonly state: { knocks: readonly Knock[] }) {
    Object.freeze(state.knocks);
  }

  /** Saves a knock unless it is known. At the limit, the oldest makes room. */
  add(hash: string, message: Bytes): void {
    const { state } = this;
    if (state.knocks.some((knock) => knock.hash === hash)) return;
    state.knocks = Object.freeze([...state.knocks.slice(1 - KNOCKS_MAX), { hash, message, at: Date.now() }]);
  }

  /**
   * Drops the expired knocks. The list is replaced only if its oldest has expired, so that it is not saved needlessly.
   */
  expire(): void {
    const { state } = this;
    const isRecent = ({ at }: Knock) => Date.now() - at < KNOCK_LIFE_MS;
    if (state.knocks[0] && !isRecent(state.knocks[0])) state.knocks = Object.freeze(state.knocks.filter(isRecent));
  }

  /**
   * Checks the knocks that have not been checked for this invite yet, and returns the device of the first valid one.
   */
  firstGuest(invite: object, keysOf: () => InviteKeys): string | undefined {
    const { knocks } = this.state;
    const checked = knocks.findLastIndex((knock) => knock === this.lastChecked.get(invite)) + 1;
    if (checked === knocks.length) return undefined;

    const keys = keysOf();
    for (const knock of knocks.slice(checked)) {
      this.lastChecked.set(invite, knock);
      const guest = keys.readKnock(knock.message);
      if (guest) return guest;
    }
    return undefined;
  }
}
