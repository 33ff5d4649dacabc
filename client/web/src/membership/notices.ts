// Writes into the histories who has come, gone and become a host. This runs inside a change.

import type { Channel } from "../log/channel.js";
import type { RosterRecord } from "../roster/record.js";
import type { Guests } from "./guests.js";

/**
 * Adds a notice for each difference between the roster and its earlier record. `channels` begins with the room's. After
 * a Welcome there is no committer.
 */
export function noteChanges(
  channels: Channel[],
  guests: Guests,
  before: RosterRecord,
  committer: string | undefined,
): void {
  const [room] = channels as [Channel];
  const { roster, self } = room.context;
  const { members, hosts } = roster.record;

  for (const [key, { earlierKeys, admittedBy }] of Object.entries(members)) {
    if (key in before.members) continue;
    const [formerDevice] = earlierKeys;
    const invite = guests.inviteOf(key);
    if (formerDevice) room.appendNotice("readmitted", key, committer, { formerDevice });
    // The first admitter is the inviter, if that is known. Without having seen the commit, this device names nobody.
    else room.appendNotice("joined", key, committer && admittedBy[0], invite ? { invite } : {});
  }

  // A key that a readmission has replaced is no departure, unless it is this device's: a copy has then taken its place.
  const hasSuccessor = (key: string) => Object.values(members).some(({ earlierKeys }) => earlierKeys.includes(key));
  for (const key of Object.keys(before.members)) {
    if (!roster.has(key) && (key === self.key || !hasSuccessor(key))) noteDeparture(channels, key, committer);
  }
  room.state.leavers = room.state.leavers.filter((key) => roster.has(key));

  // Promotions are shown only for a commit, and only for those who were members before it.
  if (committer === undefined) return;
  for (const key of new Set(hosts)) {
    if (key in before.members && roster.has(key) && !before.hosts.includes(key))
      room.appendNotice("promoted", key, committer);
  }
}

/** Adds the notice that a member has left or was removed, to the room and to each conversation that it was in. */
function noteDeparture(channels: Channel[], key: string, committer: string | undefined): void {
  const [{ context, state }] = channels as [Channel];
  const hasLeft = key === context.self.key ? state.leaving === "announced" : state.leavers.includes(key);

  for (const channel of channels.filter((one) => one.includes(key))) {
    if (hasLeft) channel.appendNotice("left", key);
    else channel.appendNotice("removed", key, committer);
  }
}
