/**
 * Where a device keeps its keys and history. It holds them unencrypted, and serves one `Room` at a time.
 *
 * A store of your own, also one that wraps `fileStore` or `browserStore`, is read whole when the room opens, and gets
 * the whole state with each save.
 */
export interface Store {
  /** Locks the store and reads it. Fails with `store-in-use` while another room has it open. */
  open(): Promise<{ state: string | undefined; journal: string[] }>;
  /** Replaces the state and appends to the journal, in one atomic and durable step. No record has a line break. */
  save(state: string, records: string[]): Promise<void>;
  /** Deletes the contents of the open store. */
  clear(): Promise<void>;
  /** Releases the lock. A room calls this when it is closed, or as soon as another method has failed. */
  close(): Promise<void>;
}
