// The side of a readmission that asks for it.
//
// A device is *out of step*, and stops writing, if another copy of it has been in use, or if it is *outranked*: on the
// losing side of a split. It then asks a host to let it back in. It keeps its history, but comes back with a new key.
// Its old key is removed like any member's, which shuts out every other copy of it.

import type { Bytes } from "../bytes.js";
import { Identity, random } from "../crypto.js";
import { RoomError } from "../error.js";
import { writeReport, type Draft } from "../format/report.js";
import { EARLIER_KEYS_MAX, signOver } from "../format/succession.js";
import { ownerOf, type KeyPackageSecrets } from "../mls/leaf.js";
import type { Connection } from "../relay/connection.js";
import { Tag } from "../relay/frames.js";
import { formatCode } from "../relay/records.js";
import { healers } from "../roster/may.js";
import { forkEpoch } from "../roster/record.js";
import { newJoinPackages } from "./packages.js";
import type { RoomChannel, Step } from "./room-channel.js";

/** The new keys of this many own requests are remembered, so that a repeat of one is not taken for a copy's. */
const ASKED_MAX = 256;

export interface RejoinState {
  /** Set while this device is out of step. */
  rejoining?: Rejoining | undefined;
  /**
   * The last request that this device has withdrawn. It is kept, because a host may have been granting it just then.
   */
  withdrawn?: Rejoining | undefined;
  /** Set until the withdrawal has been published. */
  owesWithdrawal?: boolean;
  /** The new keys that this copy of the device has asked for. */
  askedFor: string[];
}

/** Why this device is out of step, and what it needs to come back. */
export interface Rejoining {
  /** Whether another copy of this device has signed something. Only a new key makes it safe to write again. */
  isCopied: boolean;
  /**
   * The signers of the reports that put this device on the losing side of a split. With an empty list, `recover` cannot
   * undo that.
   */
  outrankedBy?: string[];
  /**
   * Whether this device can still apply commits. It cannot after one that replaces its leaf's keys or drops the leaf.
   */
  canFollow: boolean;
  /** The key that this device will have, its seed, and its packages. */
  successor: string;
  seed: Bytes;
  keyPackage: KeyPackageSecrets;
  conversationPackage?: KeyPackageSecrets;
  /** The report that asks for readmission, and a summary of what it says. */
  request?: { message: Bytes; summary: string };
  /** The cursor when this device got out of step. It reads on from there when it is back. */
  cursor: number;
}

/**
 * The code of a request for readmission. The asking device and the host both show it, so that a person can tell the
 * device from a stolen copy.
 */
export function codeOf(successor: string): string {
  return formatCode(successor.slice(0, 16));
}

/**
 * Tracks whether this device is out of step. The methods that change the state run inside a change, except for `ask`.
 */
export class Rejoin implements Step {
  constructor(
    private readonly state: RejoinState,
    private readonly room: RoomChannel,
  ) {}

  get rejoining(): Readonly<Rejoining> | undefined {
    return this.state.rejoining;
  }

  get isOutOfStep(): boolean {
    return this.state.rejoining !== undefined;
  }

  /** Whether this device is on the losing side of a split. */
  get isOutranked(): boolean {
    return this.state.rejoining?.outrankedBy !== undefined;
  }

  /**
   * Whether this device still applies commits. It stops at one that it cannot apply, and after the one that adds its
   * new key, because it then continues from that key's Welcome.
   */
  get followsCommits(): boolean {
    const { rejoining } = this.state;
    return !rejoining || (rejoining.canFollow && !this.room.context.roster.has(rejoining.successor));
  }

  /** Whether a request or its withdrawal is missing at the relay, or no longer says what it should. */
  get mustAsk(): boolean {
    const { rejoining, owesWithdrawal = false } = this.state;
    return owesWithdrawal || (rejoining !== undefined && rejoining.request?.summary !== this.summary);
  }

  /** What to tell the device's owner while it is out of step. */
  get problem(): RoomError | undefined {
    const { rejoining } = this.state;
    if (!rejoining) return undefined;
    // A split is named as the cause even if there is a copy too.
    const cause =
      this.isOutranked || !rejoining.isCopied
        ? "The room has gone on with other keys than this device has."
        : "This device has been restored from an older copy, or another copy of it is in use.";

    if (this.needsInvite) {
      return new RoomError("out-of-step", `${cause} No host can let it back in, so it needs a new invite.`);
    }
    const advice = `Ask a host to let it back in, and tell them its code: ${codeOf(rejoining.successor)}.`;
    const lastResort = "If no host sees its request, it needs a new invite.";
    return new RoomError("out-of-step", `${cause} ${advice} ${lastResort}`, { retryable: true });
  }

  /** Whether this copy of the device has asked for this new key. An own request for any other proves a second copy. */
  hasAskedFor(successor: string): boolean {
    return this.state.askedFor.includes(successor);
  }

  /** Records that another copy of this device exists, which stops this one from writing until it is readmitted. */
  async noteCopy(): Promise<void> {
    (await this.fallOutOfStep()).isCopied = true;
  }

  /**
   * Records that these signers report a side of a split that is further ahead, which stops this device from writing.
   */
  async noteOutranked(signers: string[]): Promise<void> {
    const rejoining = await this.fallOutOfStep();
    rejoining.outrankedBy = [...new Set([...signers, ...(rejoining.outrankedBy ?? [])])].slice(0, ASKED_MAX);
  }

  /**
   * Gets back in step without a readmission, once all signers that have outranked this device have lost its trust, as
   * by their removal. Their reports may have been lies. Returns whether it is back, and has withdrawn its request.
   */
  recover(isTrusted: (signer: string) => boolean): boolean {
    const { state } = this;
    const { rejoining } = state;
    const signers = rejoining?.outrankedBy ?? [];
    if (!rejoining || signers.length === 0 || signers.some(isTrusted)) return false;

    Reflect.deleteProperty(rejoining, "outrankedBy");
    // The split no longer counts. But a copied device, or one that has stopped applying commits, still needs its new
    // key.
    if (rejoining.isCopied || !this.followsCommits) return false;
    state.rejoining = undefined;
    state.withdrawn = rejoining;
    // A request that was never written needs no withdrawal.
    state.owesWithdrawal = rejoining.request !== undefined;
    return true;
  }

  /** Stops applying commits until the readmission, after one that this device cannot apply. */
  stopFollowing(): void {
    if (this.state.rejoining) this.state.rejoining.canFollow = false;
  }

  /**
   * Resumes a withdrawn request if the new epoch shows that a host has granted it anyway. The old key is then about to
   * be removed, so the device has to go on with the new one.
   */
  noteEpoch(): void {
    const { state, room } = this;
    if (!state.withdrawn || !room.context.roster.has(state.withdrawn.successor)) return;
    // The empty list keeps `recover` from withdrawing the request a second time.
    state.rejoining = { ...state.withdrawn, outrankedBy: [], cursor: room.state.cursor };
    state.withdrawn = undefined;
    state.owesWithdrawal = false;
  }

  /** Notes that the device is back in, with its new key. */
  finish(): void {
    Object.assign(this.state, { rejoining: undefined, withdrawn: undefined, owesWithdrawal: false, askedFor: [] });
  }

  /** Publishes the request, or its withdrawal. The relay stores a repeated request only once. */
  async ask(connection: Connection): Promise<void> {
    const { state, room } = this;
    const { turns } = room.context;
    const post = (message: Bytes) => connection.post({ tag: Tag.HANDSHAKE, fields: [room.state.group, 0, message] });

    const { withdrawn } = state;
    if (withdrawn && state.owesWithdrawal) {
      await post(await turns.change(() => this.writeReport({ withdraws: withdrawn.successor })));
      // If another request has been withdrawn meanwhile, that withdrawal is still owed.
      await turns.change(() => (state.owesWithdrawal &&= state.withdrawn !== withdrawn));
    }
    if (!state.rejoining) return;

    const request = await turns.change(async () => {
      const { rejoining } = state;
      const { summary } = this;
      // The saved request is sent again unless it is outdated. It lists the hosts whose Welcome this device would
      // accept.
      if (rejoining && rejoining.request?.summary !== summary) {
        const hosts = healers(room.context.roster.record);
        const message = await this.writeReport({ hosts, keyPackage: rejoining.keyPackage.message });
        rejoining.request = { message, summary };
      }
      return rejoining?.request;
    });
    if (request) await post(request.message);
  }

  /** Signs and encrypts a report of this device's view of the room. `changes` make it a request or a withdrawal. */
  writeReport(changes: Partial<Draft> = {}): Promise<Bytes> {
    const { room } = this;
    const { roster, self } = room.context;
    const predecessors = room.leafOf(self.key)?.profile?.predecessors ?? [];
    return writeReport(room.venue, self.identity, { ...roster.standpoint, predecessors, ...changes });
  }

  /**
   * A fingerprint of the hosts and the removals that a request would list now. When it changes, a new request is due.
   */
  private get summary(): string {
    const { record } = this.room.context.roster;
    return [record.lastRemoval, ...healers(record)].join();
  }

  /** Whether no host can readmit this device, so that only a new invite brings it back. */
  private get needsInvite(): boolean {
    const { context, state } = this.room;
    const { roster, self } = context;
    const knowsOtherHost = healers(roster.record).some((host) => !self.isOwn(host));
    // The only host could readmit itself, but not once it has lost the ability to apply commits.
    if (!knowsOtherHost && this.state.rejoining?.canFollow === false) return true;

    // The side that goes on has never heard of a device that has joined since the split.
    const rivals = roster.reports.filter(({ signer }) => this.state.rejoining?.outrankedBy?.includes(signer));
    return rivals.some((rival) => (forkEpoch(roster.record, rival) ?? Infinity) <= state.firstEpoch);
  }

  /**
   * Marks this device as out of step, unless it is already. It makes the new key to ask for, and signs that with its
   * present and earlier keys to prove that it is the same device.
   */
  private async fallOutOfStep(): Promise<Rejoining> {
    const { state, room } = this;
    if (state.rejoining) return state.rejoining;
    const { self } = room.context;

    const identity = await Identity.fromSeed(random(32));
    const earlier = [self.identity, ...self.formerIdentities].slice(0, EARLIER_KEYS_MAX);
    const predecessors = await Promise.all(earlier.map((key) => signOver(room.state.group, key, identity.publicKey)));
    const packages = await newJoinPackages(identity, self.state.name, { predecessors });
    const successor = ownerOf(packages.keyPackage.message).device;

    state.askedFor = [...state.askedFor.slice(1 - ASKED_MAX), successor];
    const { cursor } = room.state;
    state.rejoining = { isCopied: false, canFollow: true, successor, seed: identity.seed, ...packages, cursor };
    return state.rejoining;
  }
}
