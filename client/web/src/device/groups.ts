// Registers further groups at the relay as belonging to the room's workspace (docs/protocol/access.md).

import type { Bytes } from "../bytes.js";
import type { Identity } from "../crypto.js";
import { Connection } from "../relay/connection.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { SelfState } from "../roster/self.js";

/** Claims `groups` for the workspace. Only a login can do that, so this opens a second connection for a moment. */
export function claimGroups(connection: Connection, room: SelfState, options: ConnectOptions, groups: Bytes[]) {
  const identity = connection.identity as Identity;
  return Connection.during(room.relay, options, (second) => second.authenticate(identity, room.group, ...groups));
}
