// The calls by which a host has files expire or deletes one, and by which any member learns how much room is left.
// A call only publishes its order. The duties in device/order-keeper.ts then give the relay the record.

import { equal, unhex } from "../bytes.js";
import { random } from "../crypto.js";
import { Meter, type TransferOptions } from "../device/meter.js";
import { OrderSteps } from "../device/order-steps.js";
import { Patience } from "../device/patience.js";
import { RoomError } from "../error.js";
import type { Attachment } from "../format/entries.js";
import { DAY_MS, DAYS_MAX, DAYS_MIN, isValidDays, periodOf, type Deletion, type Subject } from "../format/order.js";
import { askBlob, beginChain, unlist } from "../log/retention.js";
import { asUint } from "../relay/cbor.js";
import type { Connection } from "../relay/connection.js";
import type { Runtime } from "./runtime.js";

const QUOTA_REQUEST = 13;

/** How long a call waits for the record of an order that this device can complete. The order stands in any case. */
const RECORD_WAIT_MS = 30_000;

/** The room's quota on files. Messages have a quota of their own, which the relay does not tell. */
export interface FileStorage {
  /** The bytes of the files that the relay has, or has reserved room for, in all conversations. */
  usedBytes: number;
  /** `undefined` if there is no limit. The operator may have lowered it below `usedBytes`. */
  limitBytes: number | undefined;
}

export class FileOrders {
  private readonly patience: Patience;
  private lastPeriod: Promise<unknown> = Promise.resolve();

  constructor(private readonly runtime: Runtime) {
    this.patience = new Patience(runtime.session, runtime.device.turns);
  }

  async storage(): Promise<FileStorage> {
    const ask = (connection: Connection) => askBlob(connection, QUOTA_REQUEST, [this.runtime.device.state.group]);
    const { fields } = await this.runtime.transfer("the relay to tell its quota", {}, () => this.ask(ask));
    const [stored, reserved, limit] = fields;
    // An operator can set a limit that is beyond the safe integers.
    const limitBytes = limit === null ? undefined : typeof limit === "bigint" ? Number(limit) : asUint(limit);
    return { usedBytes: asUint(stored) + asUint(reserved), limitBytes };
  }

  async expireFiles(days: number | undefined): Promise<void> {
    if (days !== undefined && !isValidDays(days)) {
      throw new RoomError("invalid", `A period is a whole number of days from ${DAYS_MIN} to ${DAYS_MAX}.`);
    }

    // The calls take turns, so that the last one sets the period.
    const ordering = this.lastPeriod.then(async () => {
      await this.requireHost();
      const ordered = this.ask((connection) => this.orderPeriod(connection, days));
      return this.runtime.progress.during("the relay to store an order", ordered);
    });
    this.lastPeriod = ordering.catch(() => undefined);
    const period = await ordering;
    if (period) await this.awaitRecord(period);
  }

  async deleteFile(file: Attachment, options: TransferOptions): Promise<void> {
    const { runtime } = this;
    const { orders } = runtime.device;
    if (!isAttachment(file)) throw new RoomError("invalid", "Only the file of a message can be deleted.");
    await this.requireHost();

    // The date follows from the sender's clock. If the relay still has the file a day later, that date means nothing.
    const date = Number.isSafeInteger(file.expiresAt) ? file.expiresAt : undefined;
    const expiresAt = date !== undefined && date > orders.now - DAY_MS ? date : undefined;
    const deletion: Deletion = { type: "deletion", group: orders.groupOf(file), hash: file.hash, expiresAt };
    if (orders.isMoot(deletion)) return;

    if (!orders.find(deletion)) {
      try {
        await runtime.transfer("a file to be deleted", options, async () => {
          // A message can name the hash of a file in somebody else's conversation. Only its key shows that it is this file.
          await runtime.files.download(file, options);
          await this.ask((connection) => this.orderDeletion(connection, deletion), options.signal);
        });
      } catch (error) {
        if (error instanceof RoomError && error.code === "expired") return;
        throw error;
      }
    }
    await this.awaitRecord(deletion, options.signal);
  }

  /** Publishes a new period, unless the room has this one in a group that takes files. Returns the room's period. */
  private async orderPeriod(connection: Connection, days: number | undefined): Promise<Subject | undefined> {
    const { orders, state } = this.runtime.device;
    const steps = this.stepsOn(connection);
    const present = orders.period?.subject;
    if (present?.days === days) {
      if (present?.days === undefined || (await steps.takesFiles(steps.venueOf(present.group)))) return present;
    }

    // The chain is begun before the members learn of the group, so that none can begin it with a key of its own.
    const period = periodOf(state.group, orders.nextNumber, random(32), days);
    if (days !== undefined) {
      await steps.claim(steps.venueOf(period.group));
      await beginChain(connection, steps.venueOf(period.group));
    }
    await steps.publish(period);
    return period;
  }

  private async orderDeletion(connection: Connection, deletion: Deletion): Promise<void> {
    const steps = this.stepsOn(connection);
    const listed = await steps.inGroup(steps.venueOf(deletion.group), unlist);
    if (listed.some((hash) => equal(hash, unhex(deletion.hash)))) {
      const message = "This file cannot be deleted, because a member keeps it at the relay under a key of its own.";
      throw new RoomError("refused", message);
    }
    await steps.publish(deletion);
  }

  /** Waits until the relay has an order's record, unless that needs another host. */
  private async awaitRecord(subject: Subject, signal?: AbortSignal): Promise<void> {
    const { device, progress } = this.runtime;
    const { orders } = device;
    const isDone = () => !orders.isOpen(subject);
    await progress.until("the relay to carry out an order", isDone, { timeoutMs: RECORD_WAIT_MS, signal });
  }

  /** Reads the room first, since this device may have become a host while it was away. */
  private async requireHost(): Promise<void> {
    await this.runtime.writableConnection();
    if (!this.runtime.device.roster.isHost) {
      throw new RoomError("not-host", "Only a host can have files deleted. Ask one.");
    }
  }

  /** Makes requests that are safe to repeat, and waits out an outage or a rate limit. */
  private ask<T>(requests: (connection: Connection) => Promise<T>, signal?: AbortSignal): Promise<T> {
    return this.patience.ask(requests, new Meter(0, { signal }));
  }

  private stepsOn(connection: Connection): OrderSteps {
    return new OrderSteps(this.runtime.device, connection, this.runtime.session.options);
  }
}

/** JavaScript lets a caller pass anything, such as the message in place of its file. */
function isAttachment(file: Partial<Attachment> | undefined): boolean {
  const isId = (text: unknown) => typeof text === "string" && /^[0-9a-f]{64}$/.test(text);
  return isId(file?.hash) && isId(file?.key) && (file?.group === undefined || isId(file.group));
}
