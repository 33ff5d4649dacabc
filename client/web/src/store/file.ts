// A store in two files. PATH holds the state and the journal's valid length, and is replaced atomically. PATH.journal is
// only appended to, and what lies beyond the valid length is left over from a crash.

import { createHash } from "node:crypto";
import { once } from "node:events";
import { constants } from "node:fs";
import { mkdir, open, readFile, realpath, rename, rm, type FileHandle } from "node:fs/promises";
import { createServer } from "node:net";
import { basename, dirname, join } from "node:path";
import { RoomError } from "../error.js";
import type { Store } from "./store.js";

/** The files hold keys and plaintext. */
const OWNER_ONLY = 0o600;

/** The flag of macOS and the BSDs that locks a file while opening it. */
const O_EXLOCK = 0x20;

/** A store in the file at `path` and one beside it. After a restore of older ones, a host must readmit the device. */
export function fileStore(path: string): Store {
  let journal: FileHandle | undefined;
  let journalBytes = 0;
  let unlock: (() => Promise<unknown>) | undefined;

  return {
    async open() {
      await mkdir(dirname(path), { recursive: true });
      unlock = await lock(join(await realpath(dirname(path)), basename(path)));

      const saved = await readIfPresent(path);
      const [length = "0", state] = saved?.split("\n") ?? [];
      journalBytes = Number(length);
      if (saved !== undefined && (!state || !Number.isSafeInteger(journalBytes))) {
        throw new Error(`${path} is not a device's store`);
      }

      journal = await open(`${path}.journal`, "a+", OWNER_ONLY);
      if ((await journal.stat()).size < journalBytes) throw new Error(`${path}.journal is incomplete`);
      await journal.truncate(journalBytes);
      return { state, journal: await linesOf(journal) };
    },

    async save(state, records) {
      if (!journal) throw new Error("the store is not open");
      if (records.length > 0) {
        const lines = Buffer.from(`${records.join("\n")}\n`);
        await journal.appendFile(lines);
        await journal.datasync();
        journalBytes += lines.length;
      }
      await replace(path, `${journalBytes}\n${state}\n`);
    },

    async clear() {
      await rm(path, { force: true });
      await rm(`${path}.journal`, { force: true });
    },

    async close() {
      await journal?.close();
      await unlock?.();
      journal = undefined;
      unlock = undefined;
    },
  };
}

/** A journal can be longer than the longest string. */
async function linesOf(file: FileHandle): Promise<string[]> {
  const lines = [];
  let unfinished = "";
  for await (const chunk of file.createReadStream({ start: 0, encoding: "utf8", autoClose: false })) {
    const pieces = (unfinished + (chunk as string)).split("\n");
    unfinished = pieces.pop() ?? "";
    lines.push(...pieces);
  }
  return lines;
}

async function readIfPresent(path: string): Promise<string | undefined> {
  try {
    return await readFile(path, "utf8");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return undefined;
    throw error;
  }
}

async function replace(path: string, text: string): Promise<void> {
  const file = await open(`${path}.new`, "w", OWNER_ONLY);
  try {
    await file.writeFile(text);
    await file.sync();
  } finally {
    await file.close();
  }
  await rename(`${path}.new`, path);

  // The new name is durable only once its folder is. Windows cannot sync a folder.
  if (process.platform === "win32") return;
  const folder = await open(dirname(path));
  await folder.sync().finally(() => folder.close());
}

/** Takes a lock that the system releases when the process dies, and returns the function that releases it earlier. */
async function lock(path: string): Promise<() => Promise<unknown>> {
  try {
    if (process.platform !== "linux" && process.platform !== "win32") {
      const file = await open(`${path}.lock`, constants.O_CREAT | constants.O_NONBLOCK | O_EXLOCK, OWNER_ONLY);
      return () => file.close();
    }

    // Node has no file locks on these systems, but only one process can listen on a name.
    const name = `drover-${createHash("sha256").update(path).digest("hex")}`;
    const server = createServer((socket) => socket.destroy()).unref();
    await once(server.listen(process.platform === "linux" ? `\0${name}` : `\\\\.\\pipe\\${name}`), "listening");
    return () => once(server.close(), "close");
  } catch (cause) {
    if (!["EADDRINUSE", "EAGAIN"].includes((cause as NodeJS.ErrnoException).code ?? "")) throw cause;
    const message = `${path} is open in another program. Stop that one, or use another file.`;
    throw new RoomError("store-in-use", message, { cause, retryable: true });
  }
}
