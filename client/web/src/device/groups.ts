// Registers further groups at the relay as belonging to the room's workspace (docs/protocol/access.md).

import type { Bytes } from "../bytes.js";
import type { Identity } from "../crypto.js";
import { Connection } from "../relay/connection.js";
import type { ConnectOptions } from "../relay/transport.js";
import type { SelfState } from "../roster/self.js";

/** Claims `groups` for the workspace. Only a login can do that, so this opens a second connection for a moment. */
export function claimGroups(connection: Connection, room: SelfState, options: ConnectOptions, groups: Bytes[]) {
  const identity = connection.identity as Identity;
  // A device that is on WebSocket loses no time on a WebTransport that is blocked or stalls.
  const transport = connection.transport === "websocket" ? "websocket" : options.transport;
  return Connection.during(room.relay, { ...options, transport }, (second) =>
    second.authenticate(identity, room.group, ...groups),
  );
}
