// The package's public interface. Whatever is exported here is promised for good.

export type { Diagnostic } from "./diagnostics.js";
export { RoomError, type ErrorCode } from "./error.js";
export type { ConnectOptions, Transport } from "./relay/transport.js";
export type { Signal } from "./live/app-signals.js";
export type { Call, CallFrame, CallStats } from "./live/call.js";
export type { Conversation, Member, SendFileOptions } from "./api/conversation.js";
export type { Attachment, Data, Entry, Gap, Message, Notice } from "./format/entries.js";
export type { TransferOptions, TransferProgress } from "./device/meter.js";
export type { FileExpiry } from "./device/orders.js";
export type { FileStorage } from "./api/file-orders.js";
export type { Status } from "./api/progress.js";
export {
  Room,
  type Invite,
  type JoinOptions,
  type OpenInvite,
  type OpenOptions,
  type Readmission,
} from "./api/room.js";
export { browserStore } from "./store/browser.js";
export type { Store } from "./store/store.js";
