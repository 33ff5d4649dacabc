// Files (docs/operating/media.md). Each is encrypted with a key of its own, which travels only inside an MLS message.

import { equal, hex, unhex, type Bytes } from "../bytes.js";
import { Cipher, hash, NONCE_BYTES, random, TAG_BYTES } from "../crypto.js";
import { malformed, RoomError } from "../error.js";
import type { Attachment } from "../format/entries.js";
import type { Venue } from "../format/statement.js";
import type { Channel } from "../log/channel.js";
import { claim, claimUnlisted, holdsChain } from "../log/retention.js";
import type { Connection } from "../relay/connection.js";
import type { Device } from "./device.js";
import { Download, Upload, type Means, type Origins } from "./file-directions.js";
import { transfer } from "./file-loop.js";
import { Lost } from "./file-requests.js";
import { claimGroups } from "./groups.js";
import { Meter, type TransferOptions } from "./meter.js";
import { OrderSteps } from "./order-steps.js";
import { Patience } from "./patience.js";
import type { Session } from "./session.js";
import type { FilesState } from "./state.js";
import { Transfers } from "./transfers.js";

/** A file is held in memory, and goes to the relay in one request. */
const FILE_BYTES_MAX = 50 * 1024 * 1024;

/** The nonce for every file. It can be constant, because each key encrypts only one file. */
const NONCE = new Uint8Array(NONCE_BYTES);

/** A missing file counts as expired from this long before its date, which follows from its sender's clock. */
const EXPIRY_MARGIN_MS = 3600 * 1000;

/** A file's key, and the hash of the ciphertext that it has made. The relay reserves storage under that hash. */
interface Sealing {
  key: Bytes;
  digest: Bytes;
}

/** Uploaded files that one manifest will claim together. */
interface Claim {
  connection: Connection;
  venue: Venue;
  digests: Bytes[];
  done: Promise<void>;
}

export class Files {
  private readonly state: FilesState;
  private readonly room: Channel;
  private readonly transfers = new Transfers();
  private readonly patience: Patience;
  /** For each connection, the search for a venue that is under way on it. */
  private readonly searches = new WeakMap<Connection, Promise<Venue>>();
  /** The claims that wait for their turn, and can still take further files. */
  private readonly waitingClaims = new Set<Claim>();
  /** The files whose upload has failed. Their keys have not left this device. */
  private readonly unfinished = new WeakMap<File, Sealing>();
  private lastClaim: Promise<unknown> = Promise.resolve();

  constructor(
    private readonly device: Device,
    private readonly session: Session,
    private readonly origins: Origins,
  ) {
    this.state = device.state.files;
    this.room = device.room;
    this.patience = new Patience(session, device.turns);
  }

  /**
   * Encrypts a file, uploads it, and has the relay keep it. Returns what a message needs to refer to it. A file whose
   * upload has failed keeps its key, and so its reservation and the bytes that have arrived.
   */
  async upload(file: File, options: TransferOptions): Promise<Attachment> {
    if (file.size > FILE_BYTES_MAX) throw new RoomError("invalid", "This file is over 50 MiB. Choose a smaller one.");
    const meter = new Meter(file.size, options);
    const venue = await this.patience.ask((connection) => this.venueOn(connection), meter);

    // The entry is taken out, so that two messages with the same file never share a key.
    const earlier = this.unfinished.get(file);
    this.unfinished.delete(file);
    const { key, digest, ciphertext } = await seal(await contentsOf(file), earlier);

    const upload = new Upload(this.meansWith(meter), { group: venue.group, digest }, ciphertext, key === earlier?.key);
    try {
      await this.storeAndClaim(upload, venue, digest, meter);
    } catch (error) {
      this.unfinished.set(file, { key, digest });
      throw error;
    }
    const elsewhere = !equal(venue.group, this.room.venue.group) && { group: hex(venue.group) };
    return { name: file.name, type: file.type, size: file.size, hash: hex(digest), key: hex(key), ...elsewhere };
  }

  /** Fetches a file, checks it against the hash in its message, and decrypts it. */
  async download(file: Attachment, options: TransferOptions): Promise<Bytes> {
    if (file.size > FILE_BYTES_MAX) throw new RoomError("invalid", "This file is over 50 MiB, which is too large.");
    const meter = new Meter(file.size, options);
    const group = file.group === undefined ? this.room.state.group : unhex(file.group);
    const digest = unhex(file.hash);

    const download = new Download(this.meansWith(meter), { group, digest }, file.size + TAG_BYTES);
    await transfer(download, this.patience, meter).catch(async (error: unknown) => {
      if (!(error instanceof Lost)) throw error;
      if (this.isDue(file)) {
        throw new RoomError("expired", "This file has expired, or a host has deleted it. Ask its sender for it again.");
      }
      if (!this.device.orders.isFilesGroup(hex(group))) throw error;

      // A restored relay may have the file, but have forgotten its group.
      const { state } = this.device;
      await this.patience.ask((connection) => claimGroups(connection, state, this.session.options, [group]), meter);
      await transfer(download, this.patience, meter);
    });
    const { ciphertext } = download;

    const damaged = (cause?: unknown) =>
      new RoomError("protocol", "This file arrived damaged. Ask for it again.", { cause });
    if (!equal(hash(ciphertext), digest)) throw damaged();
    const cipher = await Cipher.fromKey(unhex(file.key));
    return cipher.decrypt(NONCE, ciphertext).catch((cause: unknown) => Promise.reject(damaged(cause)));
  }

  /** Ends the transfers that are under way, whose calls then fail with `reason`. */
  abort(reason: RoomError): void {
    this.transfers.abort(reason);
  }

  /** Whether it is time for the relay to delete a file. The app's copy of `file` may be older than its deletion. */
  private isDue(file: Attachment): boolean {
    const { orders } = this.device;
    const dueAt = Math.min(file.expiresAt ?? Infinity, orders.deletionOf(file)?.stored ?? Infinity);
    return orders.now >= dueAt - EXPIRY_MARGIN_MS;
  }

  private meansWith(meter: Meter): Means {
    const { origins, patience, session, transfers } = this;
    return { meter, origins, patience, session, transfers };
  }

  /**
   * Stores a file, and claims it on the same connection. In an outage between the two, the relay may have deleted the
   * file, and would accept its claim all the same. Storing it again takes only a question if it is still there.
   */
  private async storeAndClaim(upload: Upload, venue: Venue, digest: Bytes, meter: Meter): Promise<void> {
    const claimUnlessReplaced = async (connection: Connection) => {
      if (connection !== upload.askedOn) return false;
      await this.claimInTurn(connection, venue, digest);
      return true;
    };

    do {
      await transfer(upload, this.patience, meter);
      meter.noteBytes(upload.length);
    } while (!(await this.patience.ask(claimUnlessReplaced, meter)));
  }

  /**
   * Returns the group for a new file. Files that are sent at once share one search, because its requests count against
   * the relay's rate limit, and because each search might create a group.
   */
  private venueOn(connection: Connection): Promise<Venue> {
    let search = this.searches.get(connection);
    if (!search) {
      search = this.findVenue(connection).finally(() => this.searches.delete(connection));
      this.searches.set(connection, search);
    }
    return search;
  }

  /**
   * Finds a group whose retention key can sign for a file, without which the relay would not keep it. That is the files
   * group of the room's period, or else the room. If a member has taken over their keys, the file goes to a group of
   * this device's own.
   */
  private async findVenue(connection: Connection): Promise<Venue> {
    const period = this.device.orders.period?.subject;
    if (period?.days !== undefined) {
      const steps = new OrderSteps(this.device, connection, this.session.options);
      const venue = steps.venueOf(period.group);
      if (await steps.takesFiles(venue)) return venue;
    }

    const { venue: shared } = this.room;
    return (await holdsChain(connection, shared)) ? shared : this.ownVenue(connection);
  }

  /**
   * Has the relay keep a file. Each manifest builds on the one before it, so this device makes one at a time, and the
   * next one claims all files that have been uploaded meanwhile.
   */
  private claimInTurn(connection: Connection, venue: Venue, digest: Bytes): Promise<void> {
    for (const waiting of this.waitingClaims) {
      if (waiting.connection !== connection || !equal(waiting.venue.group, venue.group)) continue;
      waiting.digests.push(digest);
      return waiting.done;
    }

    const begin = () => {
      this.waitingClaims.delete(next);
      // A host can empty the room's manifest when it deletes a file, but not that of this device's own group.
      const staysListed = equal(venue.group, this.room.venue.group) || this.device.orders.all.length === 0;
      return (staysListed ? claim : claimUnlisted)(connection, venue, next.digests);
    };
    const next: Claim = { connection, venue, digests: [digest], done: this.lastClaim.then(begin) };
    this.waitingClaims.add(next);
    this.lastClaim = next.done.catch(() => undefined);
    return next.done;
  }

  /** Returns this device's own group for files, and creates one if it has none whose retention chain it controls. */
  private async ownVenue(connection: Connection): Promise<Venue> {
    const { self, turns } = this.room.context;
    const isUsable = async (venue: Venue) => {
      // A restored relay may have forgotten the group, and a member that knows its id may then have taken it.
      await claimGroups(connection, self.state, this.session.options, [venue.group]);
      return holdsChain(connection, venue);
    };
    if (this.state.own && (await isUsable(this.state.own))) return this.state.own;

    const venue = { group: random(32), retentionSeed: random(32) };
    if (!(await isUsable(venue))) throw malformed("a refusal to begin the retention chain of a new group");
    await turns.change(() => (this.state.own = venue));
    return venue;
  }
}

/** Encrypts a file's contents under the `earlier` key if they are still the same, and otherwise under a new one. */
async function seal(contents: Bytes, earlier?: Sealing): Promise<Sealing & { ciphertext: Bytes }> {
  const key = earlier?.key ?? random(32);
  const cipher = await Cipher.fromKey(key);
  const ciphertext = await cipher.encrypt(NONCE, contents);
  const digest = hash(ciphertext);
  // The nonce is constant, so a second ciphertext under one key must never leave this device.
  return earlier && !equal(digest, earlier.digest) ? seal(contents) : { key, digest, ciphertext };
}

/** Reads a file. That fails if it has been changed or deleted on the disk since it was chosen. */
async function contentsOf(file: File): Promise<Bytes> {
  try {
    return new Uint8Array(await file.arrayBuffer());
  } catch (cause) {
    throw new RoomError("invalid", "This file cannot be read. If it has changed, choose it again.", { cause });
  }
}
