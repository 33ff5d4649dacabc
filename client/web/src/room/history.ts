// What a room's history consists of.

interface Common {
  /** The entry's position in this device's history. Other devices number their entries differently. */
  readonly id: number;
  /** The key of the device that the entry is from or about, in hex. It is empty if a warning names nobody. */
  readonly device: string;
  /** The name which that device has chosen for itself. Names are not unique. */
  readonly name: string;
  /** Unix milliseconds, by the author's clock for a message and by this device's clock otherwise. */
  readonly at: number;
}

export interface Message extends Common {
  readonly type: "message";
  /** The text, which is empty if the message is a file. */
  readonly text: string;
  readonly file?: Attachment;
  /** Set if the message fills a gap, and so belongs before others of its author that came earlier. */
  readonly late?: true;
  /** Whether this is an own message that the relay has not acknowledged yet. */
  pending: boolean;
}

/** Messages that their author has sent, but that this device has not got. Its attestations count as messages here. */
export interface Gap extends Common {
  readonly type: "gap";
  /** How many are missing at least. It falls to 0 if they arrive after all. */
  missing: number;
}

/**
 * A change of the members, or a warning.
 *
 * - `readmitted`: a host has let a member back in, which now has this key in place of its earlier one.
 * - `unreadable`: the relay delivered something that this device cannot decrypt.
 * - `fork`: a member has signed a message that contradicts its earlier ones. The notice holds its text.
 * - `split-view`: the relay seems to show this member, or everybody else, another history than it shows this device.
 */
export interface Notice extends Common {
  readonly type: "joined" | "removed" | "readmitted" | "unreadable" | "fork" | "split-view";
  readonly text?: string;
}

export type Entry = Message | Gap | Notice;

/** A file that `Room.download` can fetch. Its name and type are whatever its sender claims. */
export interface Attachment {
  readonly name: string;
  readonly type: string;
  readonly size: number;
  /** The hash of the encrypted file and its key, both in hex. */
  readonly hash: string;
  readonly key: string;
}
