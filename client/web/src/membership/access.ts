// Tells the relay whom to admit (docs/protocol/access.md).
//
// No frame returns an access set's lists. So a host trusts only a set that it has published itself, and otherwise
// publishes a new one. That is also what brings a restored relay up to date.
//
// The relay demands a recovery key, which can connect and can lock the hosts out, so rooms use one that nobody owns.
// Releases up to 0.5.0 always name the room's id as that key. A new room's id is therefore an ownerless key itself. In
// a room that those releases have founded, the founder may have the id's private key, so the recovery key is replaced
// once all hosts run a later release. That move is final, and so only members on a later release become hosts after it.

import { EMPTY, equal, hex, unhex, type Bytes } from "../bytes.js";
import { hash, type Identity } from "../crypto.js";
import { isRefusal, RoomError } from "../error.js";
import { isOwnerless, ownerlessKey } from "../format/ownerless-key.js";
import type { Leaf } from "../mls/leaf.js";
import { asArray, asBytes, asUint, decode, encode } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NOT_ADMITTED, Tag } from "../relay/frames.js";
import { encodeAccessSet, type AccessSet } from "../relay/records.js";
import type { Action } from "../roster/may.js";
import { Chore } from "./chore.js";
import type { Invites } from "./invites.js";
import type { Rejoin } from "./rejoin.js";
import type { RoomChannel } from "./room-channel.js";

/** How often a refused set is tried before that counts as a failure. Another host may just have been faster. */
const ATTEMPTS_MAX = 3;

/** How long a host waits for a commit, or for the committer's access set, before it publishes a set itself. */
export const ACCESS_DELAY_MS = 2000;

/** For how long a host takes its own set to be the relay's newest. The relay's limit on ACCESS counts by the minute. */
const ASSUMED_NEWEST_MS = 60_000;

/** What a new access set builds on: the workspace's salt, and its newest set if it has one. */
type Head = Pick<AccessSet, "salt" | "previous">;

export interface AccessState {
  /** The epoch of an own change of the members that the relay's access set does not reflect yet. */
  staleSince?: number | undefined;
  /** The last access set that this device has published, and a hash of whom it lists. */
  published?: { version: number; digest: Bytes; lists: Bytes } | undefined;
  /** Set once this device has seen a room of an earlier release move to the ownerless recovery key. */
  hasMoved?: true;
}

/** Keeps the relay's access set, its list of the keys that may connect, in line with the room's members. */
export class Access {
  /** Pending while the relay's access set has to be checked. */
  readonly chore = new Chore();
  /** Whether a member is online. */
  isOnline: (member: string) => boolean = () => false;
  /** For each connection, the last set that the relay has accepted on it, and when that was. */
  private readonly lastStored = new WeakMap<Connection, { head: Head; at: number }>();

  constructor(
    private readonly state: AccessState,
    private readonly room: RoomChannel,
    private readonly rejoin: Rejoin,
    private readonly invites: Invites,
  ) {}

  /** Whether an own change of the members has not reached the relay's set. */
  get isStale(): boolean {
    return this.state.staleSince !== undefined;
  }

  /**
   * Whether this device may publish an access set. Only a host may, and only if it has changed the members itself or
   * still applies the room's commits. On the losing side of a split (`isOutranked`), its list of members is not the
   * room's, so it then publishes only to shut out a member whose removal is certain.
   */
  get mayPublish(): boolean {
    const { rejoin } = this;
    const { roster } = this.room.context;
    if (!roster.isHost) return false;
    return this.isStale || (rejoin.followsCommits && (!rejoin.isOutranked || roster.certainlyUnwanted.length > 0));
  }

  /**
   * Whether this device must replace its leaf, to tell the others that it no longer needs the room's id as recovery
   * key.
   */
  get needsNewLeaf(): boolean {
    const { room } = this;
    const leaf = room.leafOf(room.context.self.key);
    return leaf !== undefined && !knowsOwnerlessKey(leaf) && !isOwnerless(room.state.group);
  }

  /** Has the access set checked if a member's new leaf may change the choice of the recovery key. */
  noteNewLeaf(before: Leaf | undefined, after: Leaf | undefined): void {
    const isHost = after !== undefined && this.room.context.roster.may(after.device, "host");
    if (isHost && knowsOwnerlessKey(before) !== knowsOwnerlessKey(after)) this.chore.request();
  }

  /**
   * Whether a member or a guest with this leaf may become a host. One on an earlier release could publish an access set
   * only with the room's id as recovery key, so it may not once the room has moved away from that.
   */
  acceptsAsHost(leaf: Pick<Leaf, "profile"> | undefined): boolean {
    return knowsOwnerlessKey(leaf) || !this.hasMoved;
  }

  /**
   * Remembers a move to the ownerless recovery key, so that no host can undo it by going back to an earlier release.
   * Call this inside `Turns.change`, when the room is up to date.
   */
  rememberMove(): void {
    if (this.hasMoved) this.state.hasMoved = true;
  }

  /** Records the epoch of an own commit that needs a new access set, or clears it. Call this inside `Turns.change`. */
  noteStale(epoch: number | undefined): void {
    this.state.staleSince = epoch;
  }

  /**
   * Makes the relay admit exactly the members that may read, and accept the next set from any host. A host that is not
   * up to date replaces only a set of its own, since it could otherwise undo another host's removal.
   */
  async publish(connection: Connection, isUpToDate = true): Promise<void> {
    const signer = connection.identity as Identity;
    // An attempt on an assumed head comes before those that count.
    const assumed = this.assumedHead(connection);
    for (let attempt = assumed ? 0 : 1; ; attempt++) {
      try {
        await this.publishUnlessCurrent(connection, signer, isUpToDate, attempt === 0 ? assumed : undefined);
        break;
      } catch (cause) {
        if (!isRefusal(cause, NOT_ADMITTED)) throw cause;
        if (attempt < ATTEMPTS_MAX) continue;
        const message =
          "The relay does not accept this host's list of members. If it has been restored, an earlier host must connect.";
        throw new RoomError("refused", message, { cause, retryable: true, relayCode: NOT_ADMITTED });
      }
    }

    // Around a readmission, the connection may have logged in with a key other than the device's present one. That key
    // had to stay in the set, because each set must keep one of the previous set's authorizers. Reconnecting under the
    // present key lets the next set drop it.
    if (hex(signer.publicKey) !== this.room.context.self.key) connection.close();
  }

  /**
   * Whether the room has moved from its id to another recovery key, which it does as soon as all hosts support that. A
   * room whose id is ownerless never needs to.
   */
  private get hasMoved(): boolean {
    const { room } = this;
    if (this.state.hasMoved) return true;
    if (isOwnerless(room.state.group)) return false;

    const hosts = room.members.filter((member) => room.context.roster.may(member, "host"));
    return hosts.length > 0 && hosts.every((host) => knowsOwnerlessKey(room.leafOf(host)));
  }

  /**
   * Returns this host's last set, if the set for an own commit can follow that without asking the relay. Asking would
   * take half of the ACCESS frames that a connection may send, and hold up a row of guests for a minute.
   *
   * A wrong assumption is safe, because the relay refuses a set that does not follow its newest. But it costs a frame,
   * so none is made while another host is online, since that publishes a set of its own after each change.
   */
  private assumedHead(connection: Connection): Head | undefined {
    const { roster, self } = this.room.context;
    const last = this.lastStored.get(connection);
    if (!this.isStale || !last || performance.now() - last.at > ASSUMED_NEWEST_MS) return undefined;
    return roster.record.hosts.some((host) => host !== self.key && this.isOnline(host)) ? undefined : last.head;
  }

  /** Makes one attempt at `publish`. It stores nothing if the relay's newest set is this device's and still right. */
  private async publishUnlessCurrent(
    connection: Connection,
    signer: Identity,
    isUpToDate: boolean,
    assumed?: Head,
  ): Promise<void> {
    const { state, room } = this;
    const { roster, turns } = room.context;
    const { salt, previous } = assumed ?? (await askForHead(connection));

    // If another host has published the newest set, the commits that led to it have arrived before this answer. They
    // are applied first, so that this set cannot undo that host's change.
    await turns.settled();
    if (!this.mayPublish) return;
    const { published, staleSince } = state;
    // The signer is always listed, because it may be the only one of this device's keys that the relay knows.
    const keysThatMay = (action: Action) => {
      const keys = room.members.filter((member) => roster.may(member, action));
      return [...new Set([...keys, hex(signer.publicKey)])].sort().map(unhex);
    };
    const admitted = keysThatMay("read");
    const authorizers = keysThatMay("host");

    const recoveryKey = this.hasMoved ? ownerlessKey(room.state.group) : room.state.group;
    const lists = hash(encode([[recoveryKey, ...admitted], authorizers]));
    const isOwn = published && previous && equal(published.digest, previous.digest);
    const isCurrent = isOwn && equal(published.lists, lists);
    // Only a new set would test the assumption, so without one the relay has to be asked after all.
    if (assumed && (isCurrent || !isOwn)) return this.publishUnlessCurrent(connection, signer, isUpToDate);
    if (!isOwn && !isUpToDate) return;
    if (isCurrent) {
      // The set may have preceded its commit, as for a removal. A workspace that is full could refuse a second one.
      if (staleSince !== undefined) await turns.change(() => this.notePublished(staleSince));
      return;
    }
    // Another set whose version is not above this device's last shows a restore, which may have reopened invites too.
    const hasGoneBack = published && previous && !isOwn && previous.version <= published.version;

    const set = { workspace: room.state.group, salt, previous, issuedAt: Date.now(), admitted, authorizers };
    const stored = await storeSet(connection, signer, set, recoveryKey);
    this.lastStored.set(connection, { head: { salt, previous: stored }, at: performance.now() });

    await turns.change(() => {
      state.published = { ...stored, lists };
      this.notePublished(staleSince);
      if (hasGoneBack) this.invites.revokeAgain();
    });
  }

  /** Records that the relay's set reflects the own commit of this epoch. One that was made since needs another set. */
  private notePublished(epoch: number | undefined): void {
    if (this.state.staleSince === epoch) this.state.staleSince = undefined;
  }
}

/** Whether a member's release can publish access sets whose recovery key is not the room's id. */
function knowsOwnerlessKey(leaf: Pick<Leaf, "profile"> | undefined): boolean {
  return leaf?.profile?.knowsOwnerlessKey ?? false;
}

/** Sends an empty ACCESS, which asks for the workspace's salt, and for the version and digest of its newest set. */
async function askForHead(connection: Connection): Promise<Head> {
  const [answer] = await connection.request({ tag: Tag.ACCESS, fields: [EMPTY] });
  const [salt, newest] = asArray(decode(asBytes(answer)), 2);
  if (newest === null) return { salt: asBytes(salt, 32), previous: undefined };

  const [version, digest] = asArray(newest, 2);
  return { salt: asBytes(salt, 32), previous: { version: asUint(version), digest: asBytes(digest, 32) } };
}

/** Has the relay store a set with the recovery key `wanted`, and returns the version and digest of the stored set. */
async function storeSet(connection: Connection, signer: Identity, set: Omit<AccessSet, "recovery">, wanted: Bytes) {
  const storeAfter = async (previous: AccessSet["previous"], recovery: Bytes[]) => {
    const next = { ...set, previous, admitted: [...recovery, ...set.admitted], recovery };
    const [digest] = await connection.request({ tag: Tag.ACCESS, fields: [await encodeAccessSet(next, signer)] });
    return { version: previous ? previous.version + 1 : 0, digest: asBytes(digest, 32) };
  };

  try {
    return await storeAfter(set.previous, [wanted]);
  } catch (error) {
    // A room whose id is ownerless has only that one recovery key, so there is no other to try.
    if (!isRefusal(error, NOT_ADMITTED) || isOwnerless(set.workspace)) throw error;
  }

  // The relay's set may name the other of the room's two possible recovery keys. Each set must keep a recovery key of
  // the previous one, so the switch goes through a set with both. A set with only the old key comes first, so that a
  // removal takes effect even if the workspace is too full for both. If the refusal had another cause, that fails too.
  const other = isOwnerless(wanted) ? set.workspace : ownerlessKey(set.workspace);
  const withOther = await storeAfter(set.previous, [other]);
  const withBoth = await storeAfter(withOther, [other, wanted]);
  return storeAfter(withBoth, [wanted]);
}
