// A host's side of invites: issuing them, sharing them with the other hosts, finding their guests, and ending them.
//
// An invite lasts only as long as everybody who knows its secret is a host. A guest *knocks* by publishing a request to
// join, with a proof that it has that secret.

import { equal, hex, unhex, type Bytes } from "../bytes.js";
import { hpkeOpen, hpkeSeal, random } from "../crypto.js";
import type { Diagnose } from "../diagnostics.js";
import { isRefusal, RoomError } from "../error.js";
import { fetchRecord, formatLink, InviteKeys, knockerOf, parseLink } from "../format/invite.js";
import { decodeCancellation, decodeSharedInvite, encodeCancellation, encodeSharedInvite } from "../format/notes.js";
import { limits } from "../limits.js";
import { ownerOf } from "../mls/leaf.js";
import { asArray, asBytes, asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import { NO_SEAT_LEFT, NOT_ADMITTED, Tag } from "../relay/frames.js";
import { encodeInvite, formatCode, hashCode, newCode } from "../relay/records.js";
import { whyOut } from "../roster/may.js";
import { Chore } from "./chore.js";
import { Guests, type GuestsState } from "./guests.js";
import { Knocks, type Knock } from "./knocks.js";
import type { RoomChannel } from "./room-channel.js";

const INVITE_LIFE_MS = 7 * 24 * 3600 * 1000;
const Request = { CREATE: 1, LIST: 2, REVOKE: 3, REVOKE_ORPHANS: 100 } as const;
const KEYS_FETCH = 3;
const SECRET_INFO = "invite";

/** What a relay answers to a request that it does not know. */
const UNKNOWN_REQUEST = "reject/malformed_header";

/** How long other hosts wait for the inviter to add its guest. Competing commits would stay in the log for good. */
const INVITER_FIRST_MS = 2000;

export interface InvitesState extends GuestsState {
  open: OpenInvite[];
  /** The invites that have been used or cancelled, until they expire. A restored relay takes them for open. */
  closed: ClosedInvite[];
  knocks: readonly Knock[];
}

/** An invite that this or another host has issued, and whose holder has not become a member yet. */
export interface OpenInvite {
  token: Bytes;
  secret: Bytes;
  expiresAt: number;
  makesHost: boolean;
  /** The other hosts that may know the secret. */
  knownTo: string[];
  /** The host that has issued the invite, unless that is this device. */
  issuer?: string;
  /** The signed record of this device's own invite, which is sent again if the relay loses it. */
  record?: Bytes;
  /** The first device that has proved to hold the link. No other can use the invite afterwards. */
  guest?: string;
  /** The guest's key package. It is kept, because the relay serves it only once. */
  keyPackage?: Bytes | undefined;
}

export interface ClosedInvite {
  token: Bytes;
  expiresAt: number;
  /** The device that has become a member with it. An invite without one has been cancelled. */
  guest?: string;
  /** Set until the relay has revoked the invite, which also shuts out a guest that has redeemed it. */
  mustRevoke: boolean;
}

/** A host's invites. The methods that change the state and take no connection must run inside `Turns.change`. */
export class Invites {
  /** Pending while the relay's invites have to be checked by `correctRelay`. */
  readonly chore = new Chore();
  readonly guests: Guests;

  private readonly knocks: Knocks;
  private readonly diagnose: Diagnose;
  /** When this program first saw each invite's guest knock. */
  private readonly knockedAt = new WeakMap<OpenInvite, number>();
  /** The invites whose guests have knocked, and whose key packages this program has asked for in vain. */
  private readonly withoutKeyPackage = new WeakSet<OpenInvite>();
  /** For each connection, the epoch in which the relay last revoked the invites of former hosts. */
  private readonly orphansRevokedIn = new WeakMap<Connection, number>();

  constructor(
    private readonly state: InvitesState,
    private readonly room: RoomChannel,
  ) {
    this.guests = new Guests(state, room.context.roster, [...state.closed, ...state.open]);
    this.knocks = new Knocks(state);
    this.diagnose = room.context.diagnostics.of("invites");
  }

  /** The invites that have not expired, and whose secret only current hosts know. */
  get usable(): OpenInvite[] {
    const { roster } = this.room.context;
    const isSecret = ({ knownTo }: OpenInvite) => knownTo.every((host) => roster.may(host, "host"));
    return this.state.open.filter((invite) => Date.now() < invite.expiresAt && isSecret(invite));
  }

  /** The invite whose guest is to be added next. */
  get ready(): OpenInvite | undefined {
    const { roster } = this.room.context;
    return this.usable.find(({ guest, keyPackage }) => guest && keyPackage && roster.may(guest, "join"));
  }

  /**
   * The invites whose guests have knocked, and whose key packages are now to be fetched. For another host's invite,
   * that host gets a head start.
   */
  get awaitingKeyPackages(): OpenInvite[] {
    return this.usable.filter((invite) => {
      const waitedMs = performance.now() - (this.knockedAt.get(invite) ?? Infinity);
      return invite.guest && !invite.keyPackage && (!invite.issuer || waitedMs >= INVITER_FIRST_MS);
    });
  }

  /** Creates an invite at the relay, shares its secret with the other hosts, and returns its id, link and code. */
  async issue(connection: Connection, makesHost: boolean) {
    const { room } = this;
    const { clock, self, turns } = room.context;
    const token = random(16);
    const secret = random(32);
    const code = newCode();
    const keys = this.keysOf(secret);

    // The relay lets the record expire by its own clock, and the hosts go by theirs.
    const issuedAt = Date.now() + clock.skewMs;
    const expiresAt = Date.now() + INVITE_LIFE_MS;
    const fields = {
      token,
      group: room.state.group,
      issuedAt,
      expiresAt: issuedAt + INVITE_LIFE_MS,
      codeHash: await hashCode(code, token),
      sealKey: await keys.publicKey(),
      epoch: room.epoch,
      bundle: await keys.sealBundle(self.state.retentionSeed),
    };
    const record = await encodeInvite(fields, self.identity);
    await connection.ask(Tag.INVITE, [Request.CREATE, record]).catch((cause: unknown) => {
      if (!isRefusal(cause, NO_SEAT_LEFT)) throw cause;
      const message = "This room has reached its limit on devices. Remove one, or ask the relay's operator for more.";
      throw new RoomError("refused", message, { cause, relayCode: NO_SEAT_LEFT });
    });

    // Nobody has the link before this method returns, so an invite that is lost here harms no one.
    await turns.change(async () => {
      this.state.open.push({ token, secret, expiresAt, makesHost, knownTo: [], record });
      await this.share();
    });
    return { id: hex(token), link: formatLink(self.state.relay, token, secret), code: formatCode(code), expiresAt };
  }

  /** Cancels the invite with this link or id. */
  cancel(linkOrId: string): void {
    const { state } = this;
    const link = linkOrId.includes("/") ? parseLink(linkOrId) : undefined;
    const id = link ? hex(link.token) : linkOrId;
    // An invite from release 0.3.0 was saved without its real token, so only the link's secret finds it.
    const invite = state.open.find(
      ({ token, secret }) => hex(token) === id || (link?.secret && equal(link.secret, secret)),
    );

    const closed = state.closed.find(({ token }) => hex(token) === id);
    if (closed?.guest) throw new RoomError("invite-used", "This invite has been used. Remove its device instead.");
    if (!invite && !closed && !link) throw new RoomError("invalid", "There is no open invite with this id.");
    if (invite) this.cancelForAll(invite);

    // The link's token is revoked even if this device does not know the invite, since a host on release 0.3.0 shares
    // none.
    if (link) this.close(link.token);
  }

  /** Takes in an invite that another host shares. Throws if the body is malformed. */
  async receiveShared(issuer: string, body: Bytes): Promise<void> {
    const { state, room } = this;
    const { roster, self } = room.context;
    // Invites pass only from one host to another.
    if (!roster.isHost || !roster.may(issuer, "host") || issuer === self.key) return;
    const { token, expiresAt, makesHost, copies } = decodeSharedInvite(body);

    // All present hosts are taken to know the secret, because the issuer tells each only once, and this note need not
    // list them all. Keys that the roster has never had are ignored, and only the issuer can update a known invite.
    const hosts = [...roster.record.hosts.filter((host) => roster.has(host)), ...copies.keys()];
    const known = state.open.find((invite) => equal(invite.token, token));
    const knownTo = [...new Set([...(known?.knownTo ?? []), ...hosts])].filter(
      (host) => roster.nameOf(host) !== undefined,
    );
    if (known?.issuer === issuer) known.knownTo = knownTo;

    const sealed = copies.get(self.key);
    // Nothing is added if the invite is known or closed already, or if the note has no copy of the secret for this
    // host.
    if (known || !sealed || state.closed.some((invite) => equal(invite.token, token))) return;
    if (state.open.filter((invite) => invite.issuer === issuer).length >= limits.invites) {
      return this.diagnose("a host has more open invites than this device takes in");
    }

    const secret = asBytes(await hpkeOpen(self.identity.sealSeed, SECRET_INFO, sealed), 32);
    const invite = {
      token,
      secret,
      expiresAt: Math.min(expiresAt, Date.now() + INVITE_LIFE_MS),
      makesHost,
      knownTo,
      issuer,
    };
    state.open.push(invite);
    // The guest may have knocked already, and the commit that adds it may be applied before the next `review`.
    this.findGuest(invite);
  }

  /** Closes an invite that another host has cancelled, and removes its guest if that has been let in meanwhile. */
  receiveCancellation(author: string, body: Bytes): void {
    const { state } = this;
    const { roster } = this.room.context;
    if (!roster.isHost || !roster.may(author, "host")) return;
    const token = decodeCancellation(body);

    const guest = [...state.open, ...state.closed].find((invite) => equal(invite.token, token))?.guest;
    if (guest) roster.remove(guest, author);
    this.close(token);
  }

  /** Saves a guest's request to be added, and matches it against the open invites. */
  receiveKnock(hash: string, message: Bytes): void {
    // A knock in a member's name is ignored. Whoever knows a secret can knock in any name, and cancelling the invite
    // would then remove that member.
    if (this.room.context.roster.knows(knockerOf(message) ?? "")) return;
    this.knocks.add(hash, message);

    // Only the latest knocks are kept. Each is matched at once, so that a flood cannot push out a real guest's.
    for (const invite of this.state.open) this.findGuest(invite);
  }

  /** Brings the invites up to date with the knocks and with the members. Call this when the room is up to date. */
  async review(): Promise<void> {
    const { state } = this;
    const { roster } = this.room.context;
    this.knocks.expire();
    state.open = state.open.filter(({ expiresAt }) => Date.now() < expiresAt);
    state.closed = state.closed.filter(({ expiresAt }) => Date.now() < expiresAt).slice(-limits.invites);

    const usable = new Set(this.usable);
    for (const invite of [...state.open]) {
      const { token, expiresAt } = invite;
      const guest = this.findGuest(invite);
      if (guest && roster.nameOf(guest) !== undefined) {
        // The roster has a name only for a present or former member, so the invite has been used.
        state.open = state.open.filter((other) => other !== invite);
        state.closed.push({ token, expiresAt, guest, mustRevoke: false });
      } else if (!usable.has(invite)) {
        // Somebody who knows the secret is no longer a host.
        this.cancelForAll(invite);
      }
    }
    await this.share();
  }

  /** Gives up an invite whose guest has made a key package that MLS refuses. */
  waste(invite: OpenInvite): void {
    this.close(invite.token);
  }

  /** Ends all invites after this device's readmission, because another copy of it may know their secrets. */
  closeAll(): void {
    for (const { token } of [...this.state.open]) this.close(token);
  }

  /**
   * Marks the cancelled invites, and those of removed guests, to be revoked again. A restored relay may have forgotten
   * the revocations, and would admit their devices.
   */
  revokeAgain(): void {
    const { record } = this.room.context.roster;
    for (const invite of this.state.closed) invite.mustRevoke ||= !invite.guest || !!whyOut(record, invite.guest);
    this.chore.request();
  }

  /** Fetches and saves the key packages of the waiting guests. Throws a retryable error if one is still missing. */
  async fetchKeyPackages(connection: Connection): Promise<void> {
    const missing = [];
    for (const invite of this.awaitingKeyPackages) {
      // One guest whose package is missing or damaged must not hold up the others.
      const keyPackage = await this.fetchKeyPackage(connection, invite).catch((error: unknown) =>
        this.diagnose("a guest's key package is missing or unusable", error),
      );
      if (keyPackage) await this.room.context.turns.change(() => (invite.keyPackage = keyPackage));
      else missing.push(invite);
    }

    // A restore may have lost the invite along with the package, and the guest needs the invite to leave another.
    for (const invite of missing) {
      if (!this.withoutKeyPackage.has(invite)) this.chore.request();
      this.withoutKeyPackage.add(invite);
    }

    if (missing.some((invite) => this.state.open.includes(invite))) {
      const message =
        "A guest's keys are not on the relay. They should open the room again, or you cancel their invite.";
      throw new RoomError("protocol", message, { retryable: true });
    }
  }

  /**
   * Makes the relay's invites agree with the room's: it revokes those that are closed or whose issuer is not trusted as
   * a host, and puts back own ones that a restore has lost. `issuers` caches the issuer of each token that it looks up.
   */
  async correctRelay(connection: Connection, issuers: Map<string, string>): Promise<void> {
    const { state } = this;
    const { roster, turns } = this.room.context;
    await this.revokeOrphans(connection);

    const [, summaries] = await connection.ask(Tag.INVITE, [Request.LIST]);
    const live = new Set(asArray(summaries).map((summary) => hex(asBytes(asArray(summary)[0]))));

    // Each known invite is taken out of `live`. A closed one is revoked if the relay lists it, or if a revocation is
    // owed.
    for (const invite of [...state.closed]) {
      if (!live.delete(hex(invite.token)) && !invite.mustRevoke) continue;
      await connection.ask(Tag.INVITE, [Request.REVOKE, invite.token]);
      await turns.change(() => (invite.mustRevoke = false));
    }

    for (const invite of this.usable) {
      const { token, record, guest } = invite;
      const isListed = live.delete(hex(token));
      // Only the issuer has the signed record with which an invite can be put back.
      if (isListed || !record) continue;
      // The relay does not list an invite that a guest has redeemed, and its operator sees the refusal to create that
      // one again as a failure. A guest that has knocked and left its key package gets in without the invite.
      if (guest && !this.withoutKeyPackage.has(invite)) continue;

      // The invite may still be a redeemed one, and a full room takes none. Such a final refusal is ignored, unless it
      // says that this device lacks the right to invite.
      await connection.ask(Tag.INVITE, [Request.CREATE, record]).catch((error: unknown) => {
        const isFinal = error instanceof RoomError && error.code === "refused" && !error.retryable;
        if (!isFinal || isRefusal(error, NOT_ADMITTED)) throw error;
      });
    }

    // No host has shared the remaining invites. A removed host may have made them in order to get back in, and a relay
    // that lacks `revokeOrphans` leaves them open. So once there has been a removal, their issuers are looked up.
    if (roster.record.lastRemoval === 0) return;
    await turns.settled();
    for (const token of live) {
      const issuer = issuers.get(token) ?? (await fetchRecord(connection, unhex(token)))?.issuer;
      // An invite without a record has ended since it was listed.
      if (issuer === undefined) continue;
      issuers.set(token, issuer);
      // The keys that may `heal` are the room's hosts, and also the hosts that a trusted report names for a later epoch
      // or for another side of a split. Testing for `host` would revoke the invites of the latter.
      if (!roster.may(issuer, "heal")) await connection.ask(Tag.INVITE, [Request.REVOKE, unhex(token)]);
    }
  }

  keysOf(secret: Bytes): InviteKeys {
    return new InviteKeys(secret, this.room.state.group);
  }

  /**
   * Has the relay revoke the invites of all keys that are no longer hosts, if it knows that request. This includes used
   * invites, which the relay does not list, and by which a removed host's second device could go on connecting.
   */
  private async revokeOrphans(connection: Connection): Promise<void> {
    const { epoch } = this.room;
    // Hosts change only with the epoch, so once for each epoch and connection is enough.
    if (this.orphansRevokedIn.get(connection) === epoch) return;

    try {
      // The relay revokes a batch at a time, and answers how many are left.
      for (let left = 1; left > 0;) left = asUint((await connection.ask(Tag.INVITE, [Request.REVOKE_ORPHANS]))[1]);
    } catch (error) {
      if (!isRefusal(error, UNKNOWN_REQUEST)) throw error;
    }
    this.orphansRevokedIn.set(connection, epoch);
  }

  /** Returns an invite's guest, which is the first device that has proved to know its secret, and remembers it. */
  private findGuest(invite: OpenInvite): string | undefined {
    const guest = invite.guest ?? this.knocks.firstGuest(invite, () => this.keysOf(invite.secret));
    if (!guest) return undefined;
    invite.guest = guest;
    this.guests.note(guest, invite.token);
    if (!this.knockedAt.has(invite)) this.knockedAt.set(invite, performance.now());
    return guest;
  }

  /**
   * Cancels an invite and tells the other hosts. Its guest is marked for removal, since another host may be adding it.
   */
  private cancelForAll({ token, guest }: OpenInvite): void {
    if (guest) this.room.context.roster.remove(guest);
    this.close(token);
    this.room.state.notes.push(encodeCancellation(token));
  }

  /** Moves an invite to the closed ones, and has it revoked at the relay. */
  private close(token: Bytes): void {
    const { state } = this;
    const isOther = (invite: { token: Bytes }) => !equal(invite.token, token);
    state.open = state.open.filter(isOther);
    state.closed = [
      ...state.closed.filter(isOther),
      { token, expiresAt: Date.now() + INVITE_LIFE_MS, mustRevoke: true },
    ];
    this.chore.request();
  }

  /** Tells the secrets of own invites to the hosts that lack them. Other members must not learn them. */
  private async share(): Promise<void> {
    const { room } = this;
    const { roster, self } = room.context;
    for (const invite of this.usable.filter(({ issuer }) => !issuer)) {
      const copies = new Map<string, Bytes>();
      for (const host of roster.record.hosts) {
        const sealKey = room.leafOf(host)?.profile?.sealKey;
        // A host whose client publishes no key to encrypt to cannot be told. One whose key is unusable is tried only
        // once.
        if (!sealKey || host === self.key || !roster.may(host, "host") || invite.knownTo.includes(host)) continue;
        invite.knownTo.push(host);

        const sealed = await hpkeSeal(sealKey, SECRET_INFO, invite.secret).catch((error: unknown) =>
          this.diagnose("a host's seal key is unusable, so it does not learn of an invite", error),
        );
        if (sealed) copies.set(host, sealed);
      }
      if (copies.size > 0) room.state.notes.push(encodeSharedInvite({ ...invite, copies }));
    }
  }

  /** Fetches and decrypts one guest's key package. Throws unless it is the guest's and its claims are true. */
  private async fetchKeyPackage(connection: Connection, invite: OpenInvite): Promise<Bytes> {
    const { guest = "", secret, issuer = this.room.context.self.key } = invite;
    const [, packages] = await connection.request({ tag: Tag.KEYS, fields: [KEYS_FETCH, [unhex(guest), 1]] });
    const keyPackage = await this.keysOf(secret).openKeyPackage(asBytes(asArray(packages)[0]));

    // The knock vouches for a device key, and that key signs the package. The relay cannot put another in its place.
    // A guest must not pose as a member's new key either, which needs a host's consent, or name the wrong inviter.
    const { device, profile } = ownerOf(keyPackage);
    const isTruthful = !profile?.predecessors.length && (profile?.inviter ?? issuer) === issuer;
    if (device !== guest || !isTruthful) throw new Error("the package is not the guest's, or makes false claims");
    return keyPackage;
  }
}
