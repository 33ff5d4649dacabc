// What the library needs of a store beyond `Store`: to add to the state without rewriting it, and to read a part of the
// journal. Its own stores can do both. Any other is read whole and held in memory.

import type { Store } from "./store.js";

export interface PagedStore {
  /** Locks the store, and returns its state and the number of records in its journal. */
  open(): Promise<{ state: string | undefined; length: number }>;
  /** Returns the records from the position `first` up to, but without, `end`. */
  read(first: number, end: number): Promise<string[]>;
  save(state: string, records: string[]): Promise<void>;
  /** Like `save`, but the state is extended by `suffix`. */
  extend?(suffix: string, records: string[]): Promise<void>;
  clear(): Promise<void>;
  close(): Promise<void>;
}

/** For each result of `publicStore`, the store behind it and the methods that it had at first. */
const originals = new WeakMap<Store, { methods: Store; paged: PagedStore }>();

/** Wraps one of the library's own stores as a `Store`. `pagedStore` unwraps it again. */
export function publicStore(paged: PagedStore): Store {
  const store: Store = {
    async open() {
      const { state, length } = await paged.open();
      return { state, journal: await paged.read(0, length) };
    },
    save: (state, records) => paged.save(state, records),
    clear: () => paged.clear(),
    close: () => paged.close(),
  };
  originals.set(store, { methods: { ...store }, paged });
  return store;
}

/**
 * Returns the paged store behind one of the library's own. Any other gets an adapter that holds its journal in memory.
 */
export function pagedStore(store: Store): PagedStore {
  // A program may have replaced a method, perhaps to encrypt what is saved. Unwrapping the store would bypass that.
  const original = originals.get(store);
  if (original?.methods.open === store.open && original.methods.save === store.save) return original.paged;

  let journal: string[] = [];
  return {
    async open() {
      const opened = await store.open();
      journal = [...opened.journal];
      return { state: opened.state, length: journal.length };
    },
    read: (first, end) => Promise.resolve(journal.slice(first, end)),
    async save(state, records) {
      await store.save(state, [...records]);
      for (const record of records) journal.push(record);
    },
    clear: () => store.clear(),
    close: () => store.close(),
  };
}
