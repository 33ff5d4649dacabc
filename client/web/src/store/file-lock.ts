// Keeps a second process or thread from opening a store in files.

import { createHash, randomUUID } from "node:crypto";
import { once } from "node:events";
import { constants } from "node:fs";
import { open } from "node:fs/promises";
import { createServer, type Server } from "node:net";
import { RoomError } from "../error.js";

/** The mode of a store's files. Only their owner may read them, because they hold keys and plaintext. */
export const OWNER_ONLY = 0o600;

/** The flag of macOS and the BSDs that locks a file while opening it. */
const O_EXLOCK = 0x20;

/** The greatest length of a socket's address on Linux. */
const ADDRESS_BYTES = 108;

type Release = () => Promise<unknown>;

/** Takes a lock that the system releases when the process dies, and returns the function that releases it earlier. */
export async function lock(path: string): Promise<Release> {
  try {
    if (process.platform !== "linux" && process.platform !== "win32") {
      const file = await open(`${path}.lock`, constants.O_CREAT | constants.O_NONBLOCK | O_EXLOCK, OWNER_ONLY);
      return () => file.close();
    }

    // Node has no file locks on these systems, but only one process can listen on a name.
    const name = `drover-${createHash("sha256").update(path).digest("hex")}`;
    return await listenOnAll(process.platform === "linux" ? await addressesOnLinux(name) : [`\\\\.\\pipe\\${name}`]);
  } catch (cause) {
    // These two codes mean that another process has the name or the file lock.
    if (!hasCode(cause, "EADDRINUSE", "EAGAIN")) throw cause;
    const message = `${path} is open in another program. Stop that one, or use another file.`;
    throw new RoomError("store-in-use", message, { cause, retryable: true });
  }
}

/**
 * The abstract sockets that make up a lock. Node 20 pads a short address with zeros, Node 22 does not, and some builds
 * refuse zeros altogether. So the first address has the full length without any, and is the same on every Node.
 *
 * The others keep out releases up to 0.10.0, which use the short address, on this Node and if possible on Node 20.
 */
async function addressesOnLinux(name: string): Promise<string[]> {
  const short = `\0${name}`;
  const addresses = [short.padEnd(ADDRESS_BYTES, "-"), short];
  if (await canHoldBothSpellings()) addresses.push(short.padEnd(ADDRESS_BYTES, "\0"));
  return addresses;
}

/**
 * Whether this Node can listen on a short address, and also on the same one padded with zeros. Its version does not
 * tell, because that depends on the libuv that it is linked with.
 */
async function canHoldBothSpellings(): Promise<boolean> {
  const short = `\0drover-${randomUUID()}`;
  try {
    const release = await listenOnAll([short, short.padEnd(ADDRESS_BYTES, "\0")]);
    await release();
    return true;
  } catch (error) {
    if (hasCode(error, "EADDRINUSE", "EINVAL")) return false;
    throw error;
  }
}

/** Listens on all of these addresses, or fails and keeps none. */
async function listenOnAll(addresses: string[]): Promise<Release> {
  const servers: Server[] = [];
  const release = () => Promise.all(servers.map((server) => once(server.close(), "close")));

  try {
    for (const path of addresses) {
      const server = createServer((socket) => socket.destroy()).unref();
      // Without `exclusive`, the workers of a `cluster` would share one socket, and each would take it for its lock.
      await once(server.listen({ path, exclusive: true }), "listening");
      servers.push(server);
    }
    return release;
  } catch (error) {
    await release();
    throw error;
  }
}

function hasCode(error: unknown, ...codes: string[]): boolean {
  return codes.includes((error as NodeJS.ErrnoException).code ?? "");
}
