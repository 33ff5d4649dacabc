// The package's public interface. Whatever is exported here is promised for good.

export { RoomError, type ErrorCode } from "./error.js";
export type { ConnectOptions, Transport } from "./relay/transport.js";
export type { Call, CallFrame, CallStats } from "./room/call.js";
export type { Attachment, Entry, Gap, Message, Notice } from "./room/history.js";
export type { Status } from "./room/progress.js";
export {
  Room,
  type Invite,
  type JoinOptions,
  type Member,
  type OpenInvite,
  type OpenOptions,
  type Readmission,
} from "./room/room.js";
export { browserStore } from "./store/browser.js";
export type { Store } from "./store/store.js";
