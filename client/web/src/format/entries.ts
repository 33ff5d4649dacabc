// What a conversation's history consists of.

interface Common {
  /** How many entries of its conversation came before this one on this device. Other devices count differently. */
  readonly id: number;
  /** The key of the device that the entry is from or about, in hex. It is empty if a warning names nobody. */
  readonly device: string;
  /** The name which that device has chosen for itself. Names are not unique. */
  readonly name: string;
  /** Unix milliseconds, by the author's clock for a message and by this device's clock otherwise. */
  readonly at: number;
}

interface Written extends Common {
  /** The message's id, which is the same on every device. It is known while the message is still pending. */
  readonly messageId: string;
  /** Set if the message fills a gap, and so has arrived after later ones of its author. */
  readonly late?: true;
  /** Whether this is an own message that the relay has not acknowledged yet. */
  pending: boolean;
  /**
   * Set on an own message that was still pending when all other members had gone from its conversation. It is sent all
   * the same, but nobody can read it. If the relay had stored it before and only its answer was lost, it may have been read.
   */
  undelivered?: true;
}

export interface Message extends Written {
  readonly type: "message";
  /** The text, which is empty if the message is a file. */
  readonly text: string;
  readonly file?: Attachment;
}

/**
 * A message of an app's own kind. A message that only a later version of the library understands also appears in this
 * form, with the kind `drover/NUMBER`.
 */
export interface Data extends Written {
  readonly type: "data";
  readonly kind: string;
  readonly data: Uint8Array;
}

/** What a member has sent. */
export type Post = Message | Data;

export function isPost(entry: Entry): entry is Post {
  return entry.type === "message" || entry.type === "data";
}

/**
 * Messages that their author has sent, but that this device has not got. What the library sends by itself, such as an
 * attestation, counts too.
 */
export interface Gap extends Common {
  readonly type: "gap";
  /** How many are missing at least. It falls to 0 if they arrive after all. */
  missing: number;
}

/**
 * A change of the members, or a warning.
 *
 * - `left`: a member has gone of its own accord.
 * - `promoted`: a member has become a host.
 * - `readmitted`: a host has let a member back in, which now has this key in place of its earlier one.
 * - `renamed`: a member now claims the name in `text`. The library goes on showing the one that it had at first.
 * - `unreadable`: the relay delivered something that this device cannot decrypt.
 * - `fork`: a member has signed two different messages for one place in its chain. The notice holds its text.
 * - `split-view`: the relay seems to show this member, or everybody else, another history than it shows this device.
 */
export interface Notice extends Common {
  readonly type:
    "joined" | "removed" | "left" | "promoted" | "readmitted" | "renamed" | "unreadable" | "fork" | "split-view";
  readonly text?: string;
  /** The host that has invited, removed, promoted or readmitted the member, if this device has seen who it was. */
  readonly by?: { readonly device: string; readonly name: string };
  /** The key that a readmitted member has had until now. */
  readonly formerDevice?: string;
  /** The id of the invite with which a member has `joined` the room, as in `Member.invite`. */
  readonly invite?: string;
}

export type Entry = Message | Data | Gap | Notice;

/** A file that `Room.download` can fetch. Its name and type are whatever its sender claims. */
export interface Attachment {
  readonly name: string;
  readonly type: string;
  readonly size: number;
  /** The hash of the encrypted file, in hex. The relay stores the file under it. */
  readonly hash: string;
  /** The key that decrypts the file, in hex. */
  readonly key: string;
  /** Set if the relay keeps the file elsewhere than with the room's other files. Pass it on to `download`. */
  readonly group?: string;
  /**
   * When the relay deletes the file, in Unix milliseconds: at the end of its period, counted from the message's time,
   * or on the date of its deletion. A deletion changes this later, so read the entry again on `change`. A file that
   * the program has frozen keeps its earlier date.
   */
  readonly expiresAt?: number;
  /** Set while a host's deletion of the file waits for a second host, and so has no date yet. */
  readonly isDeletionPending?: true;
}
