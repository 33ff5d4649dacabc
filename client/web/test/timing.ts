// Lets a test choose the moment at which something happens to a device, where chance would hardly ever hit it.

import type { Session } from "../src/device/session.js";
import type { Room } from "../src/index.js";
import { Tag } from "../src/relay/frames.js";
import { deviceOf } from "./support.js";

/** A promise, and the function that resolves it. */
export function gate(): { opened: Promise<void>; open: () => void } {
  let open: () => void = () => undefined;
  return { opened: new Promise((resolve) => (open = resolve)), open: () => open() };
}

/**
 * Makes a device slow: it stops in the middle of the next envelope of the room or conversation `id`, while further frames
 * arrive. `release` lets it go on, once it has received all that the relay has sent so far.
 */
export function holdReading(room: Room, id: string): { hasBegun: boolean; release: () => Promise<void> } {
  const device = deviceOf(room);
  const channel = device.conversations.all.find((subgroup) => subgroup.id === id) ?? device.room;
  const unseal = channel.unseal.bind(channel);
  const { opened, open } = gate();

  const release = async () => {
    const { live } = Reflect.get(room, "session") as Session;
    await Promise.allSettled([live?.request({ tag: Tag.WAKE, fields: [5, []] })]);
    channel.unseal = unseal;
    open();
  };
  const hold = { hasBegun: false, release };
  channel.unseal = async (envelope) => {
    hold.hasBegun = true;
    await opened;
    return unseal(envelope);
  };
  return hold;
}

/** Whether a device holds keys of an epoch before `epoch`, in the room or in a conversation. */
export function hasPastKeys(room: Room, epoch = deviceOf(room).roster.epoch): boolean {
  const device = deviceOf(room);
  const generations = device.conversations.followed.flatMap(({ state }) => state.generations);
  return device.room.oldestEpoch < epoch || generations.some((generation) => generation.epoch < epoch);
}
