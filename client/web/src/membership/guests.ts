// Remembers with which invite each device has come. A host learns that only from its own check of the device's *knock*,
// the request to join that proves knowledge of the invite's secret. So a guest cannot name another invite than its own.

import { hex, type Bytes } from "../bytes.js";
import { limits } from "../limits.js";
import type { Roster } from "../roster/roster.js";

export interface GuestsState {
  /** The ids of the invites, by the keys that have knocked with them, oldest first. Releases up to 0.13.0 saved none. */
  guests?: Readonly<Record<string, string>>;
}

/** The invites of the guests whose knocks this host has checked. They outlast the invites themselves. */
export class Guests {
  /** `invites` are the saved invites. They name the last week's guests that an earlier release has let in. */
  constructor(
    private readonly state: GuestsState,
    private readonly roster: Roster,
    invites: { token: Bytes; guest?: string }[],
  ) {
    const known = invites.flatMap(({ guest, token }) => (guest ? [[guest, hex(token)] as const] : []));
    if (known.length > 0) state.guests = { ...Object.fromEntries(known), ...state.guests };
    Object.freeze(state.guests);
  }

  /** The id of the invite with which a member's device has come, under this key or one from before a readmission. */
  inviteOf(member: string): string | undefined {
    const { guests = {} } = this.state;
    const { members, successors } = this.roster.record;
    const earlierKeys = members[member]?.earlierKeys ?? [];
    if (guests[member] !== undefined || earlierKeys.length === 0) return guests[member];

    // A leaf lists only the last few of its device's keys. The roster also has those that this device has seen replaced.
    const replaced = Object.keys(successors).filter((key) => successors[key] === member);
    return [...earlierKeys, ...replaced].map((key) => guests[key]).find((id) => id !== undefined);
  }

  /**
   * Records that a key has knocked with an invite. Only a key's first knock counts, because from then on the key is in
   * the log, and the holder of another invite could knock in its name. This runs inside a change.
   */
  note(key: string, token: Bytes): void {
    const { state, roster } = this;
    if (state.guests?.[key] !== undefined) return;
    const guests = [...Object.entries(state.guests ?? {}), [key, hex(token)] as const];

    // Members are never forgotten. The others have gone or are still to be let in, and only the latest of those stay.
    const isMember = (guest: string) => roster.knows(roster.currentKey(guest));
    const others = guests.length > limits.invites ? guests.filter(([guest]) => !isMember(guest)) : [];
    const forgotten = new Set(others.slice(0, -limits.invites));
    state.guests = Object.freeze(Object.fromEntries(guests.filter((entry) => !forgotten.has(entry))));
  }
}
