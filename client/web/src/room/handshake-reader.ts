// Reads the handshake log on one connection. The relay replays all of it for each page of envelopes, so most messages
// are known, and are recognised by their hashes.

import { hex, type Bytes } from "../bytes.js";
import { hash } from "../crypto.js";
import type { Device } from "./device.js";
import { receiveCommit, receiveReadmission, receiveWelcome } from "./epochs.js";
import type { Group } from "./group.js";
import { headerOf, type Header } from "./handshake.js";
import { InviteKeys } from "./invite.js";
import { reviewInvites } from "./hosting.js";
import { PRESENT } from "./ledger.js";
import { followsCommits } from "./rejoin.js";
import { readReport } from "./report.js";
import { receiveReport, weighReports } from "./split.js";

/** Commits for later epochs are held up to this size. The rest is read again once the group has moved on. */
const LATER_COMMITS_BYTES_MAX = 16 * 1024 * 1024;

/** A larger message is not kept for putting back. No commit or Welcome of a room with a thousand members is. */
const COPY_BYTES_MAX = 512 * 1024;

/** Only the latest knocks are remembered. */
const KNOCKS_MAX = 10_000;

interface Item {
  hash: string;
  header: Header;
  message: Bytes;
}

export class HandshakeReader {
  private hasJoined = false;
  private queue: Item[] = [];
  /** Commits that have come before their epoch, as they do when several members put them back. */
  private early: Item[] = [];
  private laterCommitsBytes = 0;
  /** The epoch in which commits for later ones had to be dropped. */
  private droppedInEpoch: number | undefined;
  private readonly knocks = new Map<string, Bytes>();
  /** The hashes of the known messages that the relay has shown. */
  private readonly shown = new Set<string>();
  private readonly epochAtStart: number;

  constructor(private readonly device: Device) {
    this.epochAtStart = device.group?.epoch ?? 0;
  }

  /** Whether both logs must be read again: after a Welcome, or for dropped commits that can now be applied. */
  get mustStartOver(): boolean {
    const hasMovedOn = (this.droppedInEpoch ?? Infinity) < (this.device.group?.epoch ?? 0);
    return this.hasJoined || (hasMovedOn && this.queue.length === 0);
  }

  /** Prepares for a replay of the whole log. */
  restart(): void {
    this.hasJoined = false;
    this.queue = [];
    this.early = [];
    this.laterCommitsBytes = 0;
    this.droppedInEpoch = undefined;
  }

  /** Takes a message from the relay, and returns whether it now waits for `apply`. */
  offer(message: Bytes, hasRoom: boolean): boolean {
    const { ledger } = this.device;
    const item = { hash: hex(hash(message)), header: headerOf(message), message };
    const isKnown = ledger.kindOf(item.hash) !== undefined;
    if (isKnown) {
      this.shown.add(item.hash);
      ledger.note(item.hash, "handshake", PRESENT);
    }
    if (!hasRoom || !this.isWanted(item, isKnown)) return false;

    this.queue.push(item);
    return true;
  }

  /** Applies messages in the relay's order, for as long as `goesOn` says so. This runs inside `Device.change`. */
  async apply(goesOn: () => boolean): Promise<void> {
    const { device } = this;
    while (goesOn() && !this.hasJoined && !device.state.isRemoved) {
      const item = this.queue.shift();
      if (!item) return;
      if (device.group) await this.applyOne(device.group, item);
      else this.hasJoined = await receiveWelcome(device, item.message);
    }
  }

  /** Acts on the knocks and reports. This runs inside `Device.change`, when the device is up to date. */
  async settle(group: Group): Promise<void> {
    const { device } = this;
    await weighReports(device, group);
    await reviewInvites(device, [...this.knocks.values()]);
  }

  /** Marks what the relay has not shown on this connection. Call it after a whole replay, inside `Device.change`. */
  noteLosses(): void {
    const { ledger } = this.device;
    for (const hash of ledger.handshakes()) {
      if (!this.shown.has(hash)) ledger.noteLost(hash);
    }
  }

  private isWanted({ hash, header, message }: Item, isKnown: boolean): boolean {
    const { group, state, reports } = this.device;
    if (!group) {
      const keys = state.joining && new InviteKeys(state.joining.secret, state.group);
      return header.is === "welcome" && keys?.readWelcome(message) !== undefined;
    }

    if (header.is === "commit" && header.epoch > group.epoch) {
      this.laterCommitsBytes += message.length;
      if (this.laterCommitsBytes <= LATER_COMMITS_BYTES_MAX) return true;
      this.droppedInEpoch ??= group.epoch;
      return false;
    }
    if (header.is === "commit") return !isKnown || header.epoch === group.epoch;
    if (header.is === "knock") return !this.knocks.has(hash);
    if (header.is === "report") return !reports.has(hash);
    return !isKnown || (header.is === "readmission" && state.rejoining !== undefined);
  }

  private async applyOne(group: Group, item: Item): Promise<void> {
    const { device } = this;
    const { header, message } = item;

    const isNew = !device.ledger.kindOf(item.hash);
    this.note(item);

    if (header.is === "commit") await this.applyCommit(group, item, header.epoch, isNew);
    if (header.is === "readmission") this.hasJoined = await receiveReadmission(device, group, message);
    if (header.is === "report") await this.applyReport(group, item, isNew);
    if (header.is === "knock") this.knocks.set(item.hash, message);
    if (this.knocks.size > KNOCKS_MAX) this.knocks.delete(this.knocks.keys().next().value ?? "");
  }

  private async applyReport(group: Group, { hash, message }: Item, isNew: boolean): Promise<void> {
    const { device } = this;
    const report = await readReport(device.state, message);
    device.reports.set(hash, report);
    if (report && isNew) await receiveReport(device, group, report);
  }

  private async applyCommit(group: Group, item: Item, epoch: number, isNew: boolean): Promise<void> {
    const { device } = this;
    const { state } = device;
    if (epoch > group.epoch) return void this.early.push(item);

    // A commit that has merely lost a race follows the winner at once. One that appears for an epoch that this device
    // had left before it connected may have been made on a restored relay, where others have followed it.
    const isRemembered = group.epoch - epoch < state.epochIds.length;
    if (isNew && epoch < this.epochAtStart && isRemembered) state.owesReport ||= device.isHost;
    if (epoch < group.epoch || !followsCommits(device)) return;

    await receiveCommit(device, group, item.message);
    const reached = device.group?.epoch;
    const isDue = ({ header }: Item) => header.is === "commit" && header.epoch === reached;
    this.queue.unshift(...this.early.filter(isDue));
    this.early = this.early.filter((other) => !isDue(other));
  }

  private note({ hash, header, message }: Item): void {
    const { ledger, state } = this.device;

    // What was in the log before this device was added is for those to put back who were members then.
    const isSinceJoining =
      ledger.copiesHandshakes ||
      state.firstEpoch === 0 ||
      (header.is === "commit" && header.epoch >= state.firstEpoch - 1);
    const isWorthACopy = isSinceJoining && message.length <= COPY_BYTES_MAX && !ledger.kindOf(hash);
    ledger.note(hash, "handshake", PRESENT, isWorthACopy ? message : undefined);
    this.shown.add(hash);
  }
}
