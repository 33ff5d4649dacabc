// What a device remembers of one channel besides its journal. Device keys are in hex.

import type { Bytes } from "../bytes.js";
import type { Body, Head, Position } from "../format/payload.js";
import type { Chain, Tail } from "./chain.js";
import { emptyHistory, type HistoryState } from "./history.js";
import { emptyLedger, type LedgerState, type Place } from "./ledger.js";

/** The saved state of a channel. Its `readonly` lists are frozen, so change one by replacing it. */
export interface ChannelState {
  /** The id of the group at the relay. */
  group: Bytes;
  history: HistoryState;
  ledger: LedgerState;

  /** The first epoch in which this device was a member. It is 0 for a conversation, which is read from its start. */
  firstEpoch: number;
  /**
   * A handshake message up to which this device has applied all. Without one, it reads their whole log. In the room,
   * `hasOrders` is missing if the place was saved by a release up to 0.13.0, which takes orders on files for junk.
   */
  lastHandshake?: (Place & { hasOrders?: true }) | undefined;
  /** The relay's number of the last envelope that was read. */
  cursor: number;
  /** This device has read all envelopes that the relay had stored when this epoch began. */
  readEpoch: number;
  /** By author, how far this device has read its payloads, and which are missing. */
  chains: Record<string, Chain>;
  /** By author, the payloads after the end of its chain that are said to exist. */
  awaited: Record<string, Tail>;
  /**
   * The latest envelopes since this device joined that are in no chain here. An author's next payload may follow one.
   */
  passedOver?: readonly string[];
  /**
   * The hashes of envelopes from before this device joined, which an author's next payload may follow. The list is
   * missing if it would be too long, and in a conversation.
   */
  earlier?: readonly string[] | undefined;
  /** The epoch in which this device last warned of an unreadable envelope. */
  warnedInEpoch?: number;
  /** When it last warned of a split view, for each member, or for all of them under the empty key. */
  suspectedAt: Record<string, number>;
  /** The last epoch that release 0.3.0 has read in this store. That release did not record which envelopes it read. */
  unrecorded?: { epoch: number } | undefined;

  /** The counter and the preceding hash for this device's next payload. */
  ownChain: Position;
  /** The history's ids of own messages that have no place in the chain yet. */
  drafts: number[];
  /** Own notes that have no place in the chain yet. */
  notes: Body[];
  /** Set if the next payload must be a *reset*, which withdraws this device's payloads after the one named here. */
  reset?: Head | undefined;
  /** Own payloads that are part of the chain. Until they are acknowledged or withdrawn, these bytes are sent again. */
  sealed: Sealed[];
  /** Whether a message or a change of the members has come since this device last attested. */
  owesAttestation: boolean;
  /** The authors that the next attestation lists. Without this field, it lists all. */
  unattested?: string[] | undefined;

  /** Set once this device wants to leave. It says so after its last message. */
  leaving?: "wished" | "announced" | undefined;
  /** The members that have said that they leave. */
  leavers: string[];
}

/** The `id` of a sealed payload that has no entry in the history. */
export const NO_ENTRY = -1;

/** A payload of this device that is signed and encrypted, and that the relay has not acknowledged. */
export interface Sealed {
  /** The id of the message's entry in the history, or `NO_ENTRY`. */
  id: number;
  envelope: Bytes;
  /** The envelope's place in the chain, and the first bytes of its payload's signature. */
  position?: Position;
  mark?: string;
  /** When the connection began on which the envelope was sealed. Its epoch cannot have ended before that. */
  connectedAt?: number;
  /** How many members had left the channel when the envelope was sealed. */
  leavers?: number;
  /** The note or the reset in the envelope, which is kept to be sealed again if the envelope is withdrawn. */
  note?: Body;
  reset?: Head;
  /** If the envelope is an attestation, the authors that it lists. */
  attested?: string[];
}

export function newChannelState(group: Bytes): ChannelState {
  return {
    group,
    history: emptyHistory(),
    ledger: emptyLedger(),
    firstEpoch: 0,
    cursor: 0,
    readEpoch: 0,
    chains: {},
    awaited: {},
    suspectedAt: {},
    ownChain: { ctr: 0, previous: new Uint8Array(32) },
    drafts: [],
    notes: [],
    sealed: [],
    owesAttestation: false,
    unattested: [],
    leavers: [],
  };
}
