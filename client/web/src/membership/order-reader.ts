// Takes the hosts' orders on files out of the room's handshake log, on one connection.

import { readOrder, type SignedOrder } from "../format/order.js";
import type { Channel } from "../log/channel.js";
import type { Item } from "../log/handshake-reader.js";

/** How many orders wait for their signers to become hosts. Any member can sign one, so the oldest are dropped. */
const EARLY_MAX = 256;

export class OrderReader {
  /** The hashes of the orders that have been read. */
  private readonly seen = new Set<string>();
  /** The orders whose signers are no hosts yet. After a restore, a promotion can come later than its host's order. */
  private early: SignedOrder[] = [];
  private lastQueued: Item | undefined;

  constructor(private readonly room: Channel) {}

  /** Whether an order waits in the queue. */
  get hasQueued(): boolean {
    return this.lastQueued !== undefined && this.lastQueued.epochAfter === undefined;
  }

  /**
   * Whether to queue an order. One that the ledger knows is wanted too, since an earlier release has taken it for junk.
   * But it is wanted only once, or a log with more of them than the backlog holds could never be read to its end.
   */
  wants(item: Item): boolean {
    if (this.seen.has(item.hash)) return false;
    this.lastQueued = item;
    return true;
  }

  /** Notes that the queue has been emptied. After a Welcome, the hosts may be others, so all orders are read again. */
  restart(hasJoined: boolean): void {
    this.lastQueued = undefined;
    if (hasJoined) this.seen.clear();
  }

  /** Verifies an order, and passes it on if it is a host's. This runs inside a change. */
  async apply({ seq, hash, message }: Item): Promise<void> {
    const { room } = this;
    this.seen.add(hash);
    const order = await readOrder(room.venue, message).catch((error: unknown) =>
      room.diagnose(`handshake message ${seq} is no valid order`, error),
    );
    if (order && !this.passOn(order)) this.early = [...this.early, order].slice(-EARLY_MAX);
  }

  /** Passes on the waiting orders whose signers have become hosts. This runs inside a change. */
  settle(): void {
    this.early = this.early.filter((order) => !this.passOn(order));
  }

  private passOn(order: SignedOrder): boolean {
    const { listener, roster } = this.room.context;
    // Only the commits count here. A host that has decided on a removal while it was away must take the orders that the
    // other members have taken meanwhile.
    if (!roster.has(order.signer) || !roster.record.hosts.includes(order.signer)) return false;
    listener.receiveOrder(order);
    return true;
  }
}
