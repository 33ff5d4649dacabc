// A store in IndexedDB. A Web Lock keeps a second tab out, which would sign other messages with the same counters.
//
// Each write leaves a random stamp, and happens only if it finds the stamp of this page's last write. So a write can be
// repeated after a lost connection, and a page whose store has been taken over or erased can no longer change it.

import { RoomError } from "../error.js";
import { publicStore } from "./paged.js";
import type { Store } from "./store.js";

/** How long to wait for the lock. A page that is being reloaded may release it long after its successor has started. */
const LOCK_WAIT_MS = 20_000;
/** How long to wait for the lock once its holder has answered that the store is in use. */
const CLOSING_WAIT_MS = 1500;

/** The messages by which a page asks whether the store is open elsewhere, and by which a page that has it answers. */
const QUESTION = "in use?";
const ANSWER = "in use";

/** A page that has lost its connection to the database waits this long before each attempt to get a new one. */
const RECONNECT_PAUSES_MS = [0, 100, 500, 2000];

/** The errors of a transaction whose connection has been cut before it began, or while it ran. */
const CONNECTION_ERRORS = ["InvalidStateError", "UnknownError", "AbortError"];

/** The name of the state's object store, and the state's key in it. What `extend` adds is under ascending numbers. */
const STATE = "state";
const JOURNAL = "journal";

/** The name of the stamp's object store, and the stamp's key in it. Version 1 of the database lacks it. */
const STAMP = "stamp";
const VERSION = 2;

/** The message for a page that finds other contents in its database than it has left there. */
const TAKEN_OR_ERASED = "This device has been opened in another tab, or the browser has erased it. Reload the page.";

interface Tables {
  state: IDBObjectStore;
  journal: IDBObjectStore;
  stamps: IDBObjectStore;
}

/**
 * A store in this browser profile, under a name that is unique within the page's origin. With `takeOver`, it opens even
 * while another tab has it, and that tab's room stops with `store-failed` when it next saves.
 */
export function browserStore(name: string, { takeOver = false }: { takeOver?: boolean } = {}): Store {
  const database = new Database(`drover-${name}`);
  let unlock: (() => void) | undefined;
  let stamp: unknown;
  let extensions = 0;
  /** The key of the journal's first record. The keys are consecutive, but `clear` does not restart them. */
  let firstKey: number | undefined;
  let isCleared = false;

  /**
   * Runs `work` in a transaction and leaves a new stamp. Throws without writing if somebody else has changed the stamp.
   */
  async function write(work: (tables: Tables) => void): Promise<void> {
    const next = crypto.randomUUID();
    const found = await database.transact("readwrite", (tables) => {
      const request = tables.stamps.get(STAMP);
      request.onsuccess = () => {
        if (request.result !== stamp) return;
        work(tables);
        tables.stamps.put(next, STAMP);
      };
      return request;
    });

    // The new stamp is there already if an attempt was committed just before its connection was cut.
    if (found.result !== stamp && found.result !== next) throw new RoomError("store-failed", TAKEN_OR_ERASED);
    stamp = next;
    isCleared = false;
  }

  /** The key of the journal's first record for `next`, and of its last for `prev`. */
  async function keyAt(direction: IDBCursorDirection): Promise<number | undefined> {
    const found = await database.transact("readonly", ({ journal }) => journal.openKeyCursor(null, direction));
    return found.result?.key as number | undefined;
  }

  return publicStore({
    async open() {
      unlock = await lock(database.name, takeOver);
      database.open();

      // A new stamp makes the writes of the tab that has lost the lock fail. That tab may be frozen, and try one when
      // it wakes up.
      if (takeOver) await database.transact("readwrite", ({ stamps }) => stamps.put(crypto.randomUUID(), STAMP));
      stamp = (await database.transact("readonly", ({ stamps }) => stamps.get(STAMP))).result;

      firstKey = await keyAt("next");
      const length = firstKey === undefined ? 0 : ((await keyAt("prev")) ?? firstKey) - firstKey + 1;

      // Numbers sort before strings, so the state comes after its extensions.
      const parts = (await database.transact("readonly", ({ state }) => state.getAll())).result as string[];
      const state = parts.pop();
      extensions = parts.length;
      return { state: state?.concat(parts.join("")), length };
    },

    async read(first, end) {
      // The first key is not known yet if the journal was empty when the store was opened or cleared.
      firstKey ??= await keyAt("next");
      if (first >= end) return [];
      if (firstKey === undefined) throw new RoomError("store-failed", TAKEN_OR_ERASED);

      const range = IDBKeyRange.bound(firstKey + first, firstKey + end - 1);
      const { result } = await database.transact("readonly", ({ journal }) => journal.getAll(range));
      if (result.length < end - first) throw new RoomError("store-failed", TAKEN_OR_ERASED);
      return result as string[];
    },

    async save(text, records) {
      await write(({ state, journal }) => {
        state.clear();
        state.put(text, STATE);
        for (const record of records) journal.add(record);
      });
      extensions = 0;
    },

    async extend(suffix, records) {
      await write(({ state, journal }) => {
        state.put(suffix, extensions);
        for (const record of records) journal.add(record);
      });
      extensions++;
    },

    async clear() {
      await write(({ state, journal }) => {
        state.clear();
        journal.clear();
      });
      firstKey = undefined;
      isCleared = true;
    },

    async close() {
      // An empty database would still show that the device was here, and its file may keep the cleared records.
      if (isCleared) await database.delete();
      database.close();
      isCleared = false;
      unlock?.();
    },
  });
}

/** A database whose connection is renewed when the browser cuts it, as WebKit does to a page in the background. */
class Database {
  private isOpen = false;
  private connection: IDBDatabase | undefined;
  private frame: HTMLIFrameElement | undefined;

  constructor(readonly name: string) {}

  open(): void {
    this.isOpen = true;
  }

  close(): void {
    this.isOpen = false;
    this.disconnect();
    this.frame?.remove();
    this.frame = undefined;
  }

  /** Deletes the database. If another tab holds that up, this resolves anyway, and the deletion happens later. */
  delete(): Promise<unknown> {
    return new Promise((resolve) => {
      const request = this.factory.deleteDatabase(this.name);
      request.onsuccess = request.onerror = request.onblocked = resolve;
    });
  }

  /** Runs a transaction, and returns what `work` has returned. After a lost connection it calls `work` again. */
  async transact<T>(mode: IDBTransactionMode, work: (tables: Tables) => T): Promise<T> {
    for (let failures = 0; ; failures++) {
      try {
        return await this.attempt(mode, work);
      } catch (cause) {
        // Errors are told apart by name, because one from the iframe is no instance of this page's classes.
        const { name, message: reason } = cause as Error;
        if (!CONNECTION_ERRORS.includes(name)) throw cause;
        const pauseMs = RECONNECT_PAUSES_MS[failures];
        if (pauseMs === undefined) {
          const message = `The browser has cut this page off from its storage (${reason}). Reload the page.`;
          throw new RoomError("store-failed", message, { cause });
        }

        const couldNotConnect = !this.connection;
        this.disconnect();
        await new Promise((resolve) => setTimeout(resolve, pauseMs));
        if (couldNotConnect) this.useNewFrame();
      }
    }
  }

  /** Connects if necessary, runs `work` in one transaction, and waits until that is durable. */
  private async attempt<T>(mode: IDBTransactionMode, work: (tables: Tables) => T): Promise<T> {
    if (!this.isOpen) throw new Error("the store is not open");
    this.connection ??= await connect(this.factory, this.name);

    const transaction = this.connection.transaction([STATE, JOURNAL, STAMP], mode, { durability: "strict" });
    const result = work({
      state: transaction.objectStore(STATE),
      journal: transaction.objectStore(JOURNAL),
      stamps: transaction.objectStore(STAMP),
    });
    await new Promise((resolve, reject) => {
      transaction.oncomplete = resolve;
      transaction.onabort = () => reject(transaction.error ?? new DOMException("it was aborted", "AbortError"));
    });
    return result;
  }

  private get factory(): IDBFactory {
    return this.frame?.contentWindow?.indexedDB ?? indexedDB;
  }

  /**
   * Makes further connections go through a new, hidden iframe. Once WebKit's process for storage has ended, only a
   * document that was created afterwards can connect.
   */
  private useNewFrame(): void {
    // A worker has no document to put an iframe in, and a store that was closed meanwhile must not leave one behind.
    if (typeof document === "undefined" || !this.isOpen) return;
    this.frame?.remove();
    this.frame = document.createElement("iframe");
    this.frame.hidden = true;
    document.documentElement.append(this.frame);
  }

  private disconnect(): void {
    this.connection?.close();
    this.connection = undefined;
  }
}

/** Takes a lock, and returns the function that releases it. With `steal`, it does not wait for whoever has it. */
async function lock(name: string, steal: boolean): Promise<() => void> {
  const channel = new BroadcastChannel(name);
  const waiting = new AbortController();
  const giveUp = () => waiting.abort();
  let timer = setTimeout(giveUp, LOCK_WAIT_MS);

  // This page asks who has the store. An answer shows that the holder is alive and will probably keep the lock, so the
  // wait is cut to the short time that a holder needs if it is just closing its room.
  channel.onmessage = ({ data }) => {
    if (data !== ANSWER) return;
    clearTimeout(timer);
    timer = setTimeout(giveUp, CLOSING_WAIT_MS);
  };
  channel.postMessage(QUESTION);

  const release = await new Promise<() => void>((resolve, reject) => {
    // The browser holds the lock until this promise resolves, so its resolver is the function that releases the lock.
    const hold = () => new Promise<void>((release) => resolve(release));
    navigator.locks.request(name, steal ? { steal } : { signal: waiting.signal }, hold).catch((cause: unknown) => {
      channel.close();
      const message = "This device is open in another tab or window. Use that one, or close it and try again.";
      reject(new RoomError("store-in-use", message, { cause, retryable: true }));
    });
  }).finally(() => clearTimeout(timer));

  // Now this page answers such questions. It stops when it is unloaded, so that its successor waits the full time.
  const stopAnswering = () => channel.close();
  channel.onmessage = ({ data }) => {
    if (data === QUESTION) channel.postMessage(ANSWER);
  };
  addEventListener("pagehide", stopAnswering);
  return () => {
    removeEventListener("pagehide", stopAnswering);
    stopAnswering();
    release();
  };
}

/** Opens the database, and creates the object stores that it lacks. */
function connect(factory: IDBFactory, name: string): Promise<IDBDatabase> {
  return new Promise((resolve, reject) => {
    const request = factory.open(name, VERSION);
    request.onupgradeneeded = ({ oldVersion }) => {
      // Version 0 means a new database. One of version 1 lacks only the stamps.
      if (oldVersion === 0) {
        request.result.createObjectStore(STATE);
        request.result.createObjectStore(JOURNAL, { autoIncrement: true });
      }
      request.result.createObjectStore(STAMP).put(crypto.randomUUID(), STAMP);
    };
    request.onsuccess = () => {
      // An open connection would block the database's deletion or upgrade.
      request.result.onversionchange = () => request.result.close();
      resolve(request.result);
    };
    request.onerror = () => reject(request.error ?? new Error("the database could not be opened"));

    // The upgrade is blocked by a tab with an earlier release, which keeps its connection open. That tab ignores the
    // stamps, and so cannot be taken over. Opening fails unless it closes in time.
    request.onblocked = () => {
      const message = "This device is open in a tab with an earlier version of the app. Close that, and try again.";
      setTimeout(() => reject(new RoomError("store-failed", message)), LOCK_WAIT_MS);
    };
  });
}
