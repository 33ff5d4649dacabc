// Hands a program the messages of all conversations, and remembers in the store how far it has got with them.

import type { Device } from "../device/device.js";
import type { Session } from "../device/session.js";
import { isPost, type Post } from "../format/entries.js";
import type { Channel } from "../log/channel.js";

/** This many entries of one conversation are read at a time, before the next conversation has its turn. */
const BATCH_ENTRIES = 100;

/**
 * Yields the messages of the other members. Each counts as handled when the next is asked for. Returns once
 * `isCancelled`, and throws when the device stops, or when the relay shuts it out.
 */
export async function* unhandledMessages(
  device: Device,
  session: Session,
  isCancelled: () => boolean,
): AsyncGenerator<{ channel: Channel; message: Post }> {
  const { self, turns } = device;
  // Conversations that this device is leaving or has left are skipped, since a program could not answer there.
  const isOpen = ({ isRoom, state }: Channel) => isRoom || !state.leaving;
  const hasMore = (channel: Channel) => isOpen(channel) && channel.state.history.handled < channel.history.length;
  const hasWork = () => turns.failure === undefined && device.channels.some(hasMore);

  for (;;) {
    // `until` throws the reason why the device has stopped, but only if its condition is false. So on a stopped device,
    // neither unhandled messages nor the relay's refusal (`exclusion`) may make it true. A cancelled loop ends quietly.
    await turns.until(() => isCancelled() || (!turns.failure && session.exclusion !== undefined) || hasWork());
    if (isCancelled()) return;
    if (session.exclusion) throw session.exclusion;

    for (const channel of device.channels.filter(hasMore)) {
      const progress = channel.state.history;
      const entries = await turns.read(() => channel.history.range(progress.handled, progress.handled + BATCH_ENTRIES));
      device.orders.dateFiles(entries);

      for (const entry of entries) {
        if (isCancelled()) return;
        if (!isOpen(channel)) break;
        if (!isPost(entry) || self.isOwn(entry.device)) {
          // Skipping needs no save of its own: after a crash, the entry is only skipped again.
          progress.handled = entry.id + 1;
          continue;
        }
        yield { channel, message: entry };
        await turns.change(() => (progress.handled = entry.id + 1));
      }
    }
  }
}

/**
 * Makes a generator's `return` call `cancel` first, which must end a pending `next`. Otherwise `return` would wait
 * behind that `next` until another message arrives.
 */
export function cancellable<T>(generator: AsyncGenerator<T, void, undefined>, cancel: () => void) {
  const end = generator.return.bind(generator);
  generator.return = (value) => {
    cancel();
    return end(value);
  };
  return generator;
}
