// One device's state and history, in memory and in its store. Changes run one at a time, and each is saved before the
// next begins and before anything that depends on it is sent. That is what keeps a crash from forking the author chain.

import { hex } from "../bytes.js";
import { Identity } from "../crypto.js";
import { RoomError } from "../error.js";
import type { Store } from "../store/store.js";
import { Monitor } from "./attestation.js";
import { missingAfter, missingIn, type Hole } from "./chain.js";
import { Chore } from "./chore.js";
import { Group } from "./group.js";
import type { Entry, Notice } from "./history.js";
import { Ledger, type LedgerRecord } from "./ledger.js";
import type { Report } from "./report.js";
import { deserialize, serialize, type State } from "./state.js";

/** The journal holds the history's entries and the ledger. */
type JournalRecord = Entry | LedgerRecord;

/** Clocks that differ by more than this cause a warning. A signal that is older may have been replayed by the relay. */
export const CLOCK_SKEW_MS_MAX = 5 * 60 * 1000;

type WithoutId<T> = T extends Entry ? Omit<T, "id"> : never;

export class Device {
  /** The device's public key in hex. */
  key!: string;
  identity!: Identity;
  /** The keys that this device had before it was readmitted, newest first. */
  formerIdentities: Identity[] = [];
  /** The MLS group, once this device is a member. */
  group: Group | undefined;
  readonly history: Entry[] = [];
  /** Why the device has stopped, once it has. */
  failure: RoomError | undefined;
  /** Called after anything has changed, with the entries that have just been saved. */
  onChange: (added: Entry[]) => void = () => undefined;

  readonly ledger = new Ledger((record) => this.unsaved.push(record));
  monitor = new Monitor();
  /** The reports in the handshake log by their hashes, with `undefined` for those that are not valid. */
  readonly reports = new Map<string, Report | undefined>();
  /** For a host: to compare the relay's access set, and its invites, with what they should be. */
  readonly chores = { access: new Chore(), invites: new Chore() };
  /** Whether any member is in the room's call. */
  hasCall: () => boolean = () => false;
  /** How far the relay's clock was ahead of this device's, when they were last compared. */
  clockSkewMs = 0;

  private unsaved: JournalRecord[] = [];
  private savedGroup: Group | undefined;
  private lastChange: Promise<unknown> = Promise.resolve();
  private readonly waiters = new Set<() => void>();

  private constructor(
    private readonly store: Store,
    readonly state: State,
  ) {
    this.group = state.mls && Group.decode(state.mls);
    this.savedGroup = this.group;
  }

  /** Opens the store, and returns the device in it if it has one. */
  static async load(store: Store): Promise<Device | undefined> {
    try {
      const { state, journal } = await store.open();
      if (state === undefined) return undefined;

      const device = await Device.of(store, deserialize(state));
      device.replay(journal.map((line) => JSON.parse(line) as JournalRecord));
      return device;
    } catch (error) {
      const failure = storeFailure(error);
      if (failure.code !== "store-in-use") await store.close();
      throw failure;
    }
  }

  /** A device on a store that is open already. */
  static async of(store: Store, state: State): Promise<Device> {
    const device = new Device(store, state);
    await device.loadIdentities();
    return device;
  }

  /** Derives the device's keys from the seeds in its state. */
  async loadIdentities(): Promise<void> {
    const { seed, formerSeeds } = this.state;
    this.formerIdentities = await Promise.all(formerSeeds.map((former) => Identity.fromSeed(former)));
    this.identity = await Identity.fromSeed(seed);
    this.key = hex(this.identity.publicKey);
  }

  /** Whether a key is this device's, or has been. */
  isOwn(key: string): boolean {
    return key === this.key || this.formerIdentities.some(({ publicKey }) => hex(publicKey) === key);
  }

  /** Whether the current epoch's keys are fit to encrypt with: they are the room's, and no removed device has them. */
  get mayWrite(): boolean {
    const { rejoining, renewAt, removals, isRemoved } = this.state;
    return this.group !== undefined && !isRemoved && !rejoining && renewAt !== undefined && removals.length === 0;
  }

  get isHost(): boolean {
    return this.state.hosts.includes(this.key);
  }

  get hasWrongClock(): boolean {
    return Math.abs(this.clockSkewMs) > CLOCK_SKEW_MS_MAX;
  }

  noteClockSkew(skewMs: number): void {
    const hadWrongClock = this.hasWrongClock;
    this.clockSkewMs = skewMs;
    if (this.hasWrongClock !== hadWrongClock) this.notify();
  }

  get holes(): Hole[] {
    return Object.values(this.state.chains).flatMap((chain) => chain.holes);
  }

  /** Runs `work` alone and saves what it has changed. If `work` throws, it must leave the state consistent. */
  change<T>(work: () => T | Promise<T>): Promise<T> {
    const result = this.lastChange.then(async () => {
      if (this.failure) throw this.failure;
      const value = await work();
      await this.save();
      return value;
    });
    this.lastChange = result.catch(() => undefined);
    return result;
  }

  /** Waits for the changes that have been started so far. */
  async settled(): Promise<void> {
    await this.lastChange;
  }

  /** Adds an entry to the history. Only the work of a change may call this. */
  append(fields: WithoutId<Entry>): Entry {
    const entry = { ...fields, id: this.history.length };
    this.history.push(entry);
    this.unsaved.push(entry);
    return entry;
  }

  /** Adds a notice about a member to the history, or one about nobody. */
  appendNotice(type: Notice["type"], about = { device: "", name: "" }): void {
    this.append({ type, device: about.device, name: about.name, at: Date.now() });
  }

  /** Tells the listener and those who wait that something has changed, in the state or beside it. */
  notify(added: Entry[] = []): void {
    this.recheck();
    this.onChange(added);
  }

  /** Has those who wait look at their conditions again, some of which depend on the time. */
  recheck(): void {
    for (const waiter of [...this.waiters]) waiter();
  }

  /** Waits until `condition` holds, and returns whether it did within the time. Fails if the device stops first. */
  until(condition: () => boolean, timeoutMs?: number): Promise<boolean> {
    return new Promise((resolve, reject) => {
      const timer = timeoutMs === undefined ? undefined : setTimeout(() => finish(false), timeoutMs);
      const finish = (outcome: boolean | RoomError) => {
        clearTimeout(timer);
        this.waiters.delete(check);
        if (outcome instanceof RoomError) reject(outcome);
        else resolve(outcome);
      };
      const check = () => {
        if (condition()) finish(true);
        else if (this.failure) finish(this.failure);
      };
      this.waiters.add(check);
      check();
    });
  }

  stop(failure: RoomError): void {
    this.failure ??= failure;
    this.notify();
  }

  private async save(): Promise<void> {
    const records = this.unsaved;
    this.unsaved = [];
    if (this.group !== this.savedGroup) this.state.mls = this.group?.encode();
    this.savedGroup = this.group;

    try {
      await this.store.save(
        serialize(this.state),
        records.map((record) => JSON.stringify(record)),
      );
    } catch (error) {
      // Memory is now ahead of the store, so nothing more may be sent until the device has been loaded again.
      const failure = storeFailure(error);
      this.stop(failure);
      throw failure;
    }
    this.notify(records.filter((record) => record.type !== "earlier"));
  }

  private replay(journal: JournalRecord[]): void {
    // The journal is never rewritten, so the fields that change later are taken from the state.
    const pending = new Set([...this.state.drafts, ...this.state.sealed].map(({ id }) => id));
    const missing = new Map(this.holes.map((hole) => [hole.entryId, missingIn(hole)]));
    for (const [author, tail] of Object.entries(this.state.awaited)) {
      missing.set(tail.entryId, missingAfter(this.state.chains[author], tail));
    }

    for (const record of journal) {
      if (record.type === "message") record.pending = pending.has(record.id);
      if (record.type === "gap") record.missing = missing.get(record.id) ?? 0;
      if (record.type === "earlier") this.ledger.replay(record);
      else this.history.push(record);
    }
  }
}

function storeFailure(cause: unknown): RoomError {
  if (cause instanceof RoomError) return cause;
  const reason = cause instanceof Error ? cause.message : String(cause);
  const message = `This device's store failed (${reason}). Check its free space and permissions, and open the room again.`;
  return new RoomError("store-failed", message, { cause });
}
