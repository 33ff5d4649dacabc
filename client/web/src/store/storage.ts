// An open store, as a device uses it: a state of which only the changes are written, and a journal whose records are
// read by their positions.
//
// The state's text is a snapshot in JSON, followed by a tab and a list of patches for each save since then.

import { RoomError } from "../error.js";
import { pagedStore, type PagedStore } from "./paged.js";
import { applyPatch, compare, copyOf, fromJson, toJson, type Patch } from "./patch.js";
import type { Store } from "./store.js";

const SEPARATOR = "\t";

/**
 * A new snapshot is written once the patches are twice as long as the last snapshot, and longer than this. Snapshots
 * then add at most half to the bytes that are saved.
 */
const PATCHES_LENGTH_MIN = 64 * 1024;

/** Records that are at most this far apart are read in one go, up to a number that bounds the memory for that. */
const READ_GAP_MAX = 8;
const READ_RECORDS_MAX = 512;

export class Storage {
  /** Called when the store has failed. Memory may then be ahead of it, so nothing is saved any more. */
  onFailure: (failure: RoomError) => void = () => undefined;

  private readonly store: PagedStore;
  private failure: RoomError | undefined;
  /** A copy of the state as the store has it, unless the next save must write all of it. */
  private savedState: unknown;
  private savedRecords = 0;
  private readonly unsaved: string[] = [];
  private snapshotLength = 0;
  private patchesLength = 0;

  /** Wraps a store. Call `open` next, unless the store is open already and empty. */
  constructor(store: Store) {
    this.store = pagedStore(store);
  }

  /** The number of records in the journal, including those for the next save. */
  get length(): number {
    return this.savedRecords + this.unsaved.length;
  }

  /** Whether patches follow the snapshot. The store may then still hold keys that have been deleted from the state. */
  get hasPatches(): boolean {
    return this.patchesLength > 0;
  }

  /** Opens the store, and returns its state if it has one. */
  async open(): Promise<unknown> {
    const { state, length } = await this.store.open();
    if (state === undefined) return undefined;

    const [snapshot = "", ...saves] = state.split(SEPARATOR);
    const tree = fromJson(snapshot);
    for (const patch of saves.flatMap((patches) => fromJson(patches) as Patch[])) applyPatch(tree, patch);

    this.savedState = copyOf(tree);
    this.savedRecords = length;
    this.snapshotLength = snapshot.length;
    this.patchesLength = state.length - snapshot.length;
    return tree;
  }

  /** Has the next save write the whole state, so that no patch keeps a key that has been deleted. */
  rewrite(): void {
    this.savedState = undefined;
  }

  /** Adds a record to the next save, and returns its position. */
  add(record: string): number {
    return this.savedRecords + this.unsaved.push(record) - 1;
  }

  /**
   * Returns the records at these positions, which must ascend. Positions that lie close together are fetched in one
   * read, a *run*.
   */
  async read(positions: number[]): Promise<string[]> {
    const records: string[] = [];
    let run = { first: 0, records: [] as string[] };
    for (const [at, position] of positions.entries()) {
      if (position >= run.first + run.records.length) {
        run = { first: position, records: await this.readRange(position, endOfRun(positions, at)) };
      }
      records.push(run.records[position - run.first] as string);
    }
    return records;
  }

  /** Calls `visit` with every record of the journal, oldest first. */
  async scan(visit: (record: string, position: number) => void): Promise<void> {
    for (let position = 0; position < this.length;) {
      const end = Math.min(this.length, position + READ_RECORDS_MAX);
      for (const record of await this.readRange(position, end)) visit(record, position++);
    }
  }

  /** Saves the state and the new records in one step, and returns whether anything had changed. Calls must not overlap. */
  async save(state: object): Promise<boolean> {
    const records = [...this.unsaved];
    const isFirst = this.savedState === undefined;
    const { patches, copy } = compare(this.savedState, state);
    this.savedState = copy;
    if (patches.length === 0 && records.length === 0) return false;

    const isLong = this.patchesLength > Math.max(2 * this.snapshotLength, PATCHES_LENGTH_MIN);
    await this.guard(async () => {
      // The whole state is written if there is none to patch, if the patches have grown long, or if the store cannot
      // append.
      if (isFirst || isLong || !this.store.extend) return this.saveSnapshot(records);
      const suffix = SEPARATOR + toJson(patches);
      this.patchesLength += suffix.length;
      return this.store.extend(suffix, records);
    });

    this.savedRecords += records.length;
    this.unsaved.splice(0, records.length);
    return true;
  }

  /** Replaces the snapshot and its patches with a new snapshot, so that deleted keys leave the store. */
  async compact(): Promise<void> {
    // Without `savedState` there is nothing to write, and the next save makes a snapshot anyway.
    if (!this.hasPatches || this.savedState === undefined) return;
    await this.guard(() => this.saveSnapshot([]));
  }

  private saveSnapshot(records: string[]): Promise<void> {
    const snapshot = toJson(this.savedState);
    this.snapshotLength = snapshot.length;
    this.patchesLength = 0;
    return this.store.save(snapshot, records);
  }

  /** Returns the records from `first` up to, but without, `end`, including those that are not saved yet. */
  private readRange(first: number, end: number): Promise<string[]> {
    const { savedRecords } = this;
    const unsaved = this.unsaved.slice(Math.max(0, first - savedRecords), Math.max(0, end - savedRecords));
    return this.guard(async () => {
      const saved = first < savedRecords ? await this.store.read(first, Math.min(end, savedRecords)) : [];
      if (saved.length + unsaved.length !== end - first) throw new Error("its journal is incomplete");
      return [...saved, ...unsaved];
    });
  }

  /**
   * Runs an operation on the store. After one has failed, all later ones fail too, since memory may be ahead of the
   * store.
   */
  private async guard<T>(work: () => Promise<T>): Promise<T> {
    if (this.failure) throw this.failure;
    try {
      return await work();
    } catch (error) {
      this.failure = storeFailure(error);
      this.onFailure(this.failure);
      throw this.failure;
    }
  }
}

/** The journal position before which a read from `positions[start]` ends, so that it covers those nearby too. */
function endOfRun(positions: number[], start: number): number {
  const first = positions[start] ?? 0;
  let last = first;
  for (const position of positions.slice(start + 1, start + READ_RECORDS_MAX)) {
    if (position - last > READ_GAP_MAX || position - first >= READ_RECORDS_MAX) break;
    last = position;
  }
  return last + 1;
}

/** Wraps a store's error as `store-failed`, unless it is a `RoomError` already. */
export function storeFailure(cause: unknown): RoomError {
  if (cause instanceof RoomError) return cause;
  const reason = cause instanceof Error ? cause.message : String(cause);
  const advice = "Check its free space and permissions, and open the room again. If it is damaged, restore a backup.";
  const message = `This device's store failed (${reason}). ${advice}`;
  return new RoomError("store-failed", message, { cause });
}
