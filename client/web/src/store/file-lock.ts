// Keeps a second process or thread from opening a store in files.

import { createHash } from "node:crypto";
import { once } from "node:events";
import { constants } from "node:fs";
import { open } from "node:fs/promises";
import { createServer } from "node:net";
import { RoomError } from "../error.js";

/** The mode of a store's files. Only their owner may read them, because they hold keys and plaintext. */
export const OWNER_ONLY = 0o600;

/** The flag of macOS and the BSDs that locks a file while opening it. */
const O_EXLOCK = 0x20;

/** Takes a lock that the system releases when the process dies, and returns the function that releases it earlier. */
export async function lock(path: string): Promise<() => Promise<unknown>> {
  try {
    if (process.platform !== "linux" && process.platform !== "win32") {
      const file = await open(`${path}.lock`, constants.O_CREAT | constants.O_NONBLOCK | O_EXLOCK, OWNER_ONLY);
      return () => file.close();
    }

    // Node has no file locks on these systems, but only one process can listen on a name.
    const name = `drover-${createHash("sha256").update(path).digest("hex")}`;
    const server = createServer((socket) => socket.destroy()).unref();
    const address = process.platform === "linux" ? `\0${name}` : `\\\\.\\pipe\\${name}`;
    // Without `exclusive`, the workers of a `cluster` would share one socket, and each would think that it has the lock.
    await once(server.listen({ path: address, exclusive: true }), "listening");
    return () => once(server.close(), "close");
  } catch (cause) {
    // These two codes mean that another process has the name or the file lock.
    if (!["EADDRINUSE", "EAGAIN"].includes((cause as NodeJS.ErrnoException).code ?? "")) throw cause;
    const message = `${path} is open in another program. Stop that one, or use another file.`;
    throw new RoomError("store-in-use", message, { cause, retryable: true });
  }
}
