// Keeps a second process or thread from using a store in files. There are two locks, because each has a blind spot.
//
// The system's lock is exact, but on Linux it reaches only the programs that share a network, and containers do not.
//
// So each holder also has a *claim*, which is a hidden file beside the store. On Linux the claim is a socket, on which
// any program of this machine can find out whether its owner is alive. A newcomer gives way to a claim that answers,
// and deletes all others. The owner of one that cannot answer, as on a share, finds it gone before its next write.

import { createHash, randomBytes } from "node:crypto";
import { once } from "node:events";
import { constants, rmSync } from "node:fs";
import { chmod, open, readdir, realpath, rm, stat, utimes, writeFile } from "node:fs/promises";
import { connect, createServer } from "node:net";
import { basename, dirname, isAbsolute, join, relative } from "node:path";
import { setTimeout as sleep } from "node:timers/promises";
import { RoomError } from "../error.js";

/** The mode of a store's files. Only their owner may read them, because they hold keys and plaintext. */
export const OWNER_ONLY = 0o600;

/** The mode of a claim's socket. The program in another container may run as another user. */
const ANYONE_CONNECTS = 0o666;

/** The flag of macOS and the BSDs that locks a file while opening it. */
const O_EXLOCK = 0x20;

/** The longest path of a socket on Linux. Node cuts a longer one short without a word. */
const SOCKET_PATH_BYTES_MAX = 107;

/** How often, and how far apart, the earliest of several programs that start at once looks whether the others are gone. */
const LOOKS_MAX = 50;
const LOOK_PAUSE_MS = 20;

/** The paths of the claims that this program has made, and has not withdrawn. */
const claimPaths = new Set<string>();

type Release = () => Promise<unknown>;

/** A program's hold on a store. It ends when the program dies. */
export interface Lock {
  /** Whether another program, which could not see this one, has taken the store since. */
  isLost(): Promise<boolean>;
  release(): Promise<void>;
}

/** Locks the store at `givenPath`, whose folder must exist. Fails with `store-in-use` if it is locked. */
export async function lock(givenPath: string): Promise<Lock> {
  const path = await realPathOf(givenPath);
  // A store at a relative path moves with the working directory when that is renamed, and so must its claim.
  const claim = new Claim(isAbsolute(givenPath) ? path : relative(await realpath("."), path));
  const releaseSystemLock = await takeSystemLock(path);
  const release = async () => {
    await claim.withdraw().finally(releaseSystemLock);
  };

  try {
    await claim.make();
    if (!(await claim.prevails())) throw inUse(path);
    return { isLost: () => claim.isDeleted(), release };
  } catch (error) {
    await release();
    throw error;
  }
}

/** A store's path without symbolic links. The journal decides, because a save replaces a link at the store's own path. */
async function realPathOf(path: string): Promise<string> {
  const journal = await ifPresent(realpath(`${path}.journal`));
  return journal?.replace(/\.journal$/, "") ?? join(await realpath(dirname(path)), basename(path));
}

/** Takes a lock that the system releases when the process dies, and returns the function that releases it earlier. */
async function takeSystemLock(path: string): Promise<Release> {
  try {
    if (process.platform !== "linux" && process.platform !== "win32") {
      const file = await open(`${path}.lock`, constants.O_CREAT | constants.O_NONBLOCK | O_EXLOCK, OWNER_ONLY);
      return () => file.close();
    }

    // Node has no file locks on these systems, but only one process can listen on a name. The path would not do as that
    // name, because two containers may have different volumes at one path.
    const { dev, ino } = await stat(dirname(path), { bigint: true });
    const name = `drover-${digestOf(`${dev}/${ino}/${basename(path)}`)}`;
    return await listen(process.platform === "linux" ? `\0${name}` : `\\\\.\\pipe\\${name}`);
  } catch (cause) {
    // These two codes mean that another process has the name or the file lock.
    throw hasCode(cause, "EADDRINUSE", "EAGAIN") ? inUse(path, cause) : cause;
  }
}

/**
 * One program's claim to a store. No name is used twice, so deleting a dead claim can never hit a live one. Each
 * program makes its claim before it looks for others, so of two that start at once, at least one sees the other.
 */
class Claim {
  private readonly folder: string;
  /** How the names of all claims to this store begin. Its length is fixed, so that each fits a socket's address. */
  private readonly prefix: string;
  /** The claim's file name. These sort by the time at which they were made. */
  private readonly name: string;
  private stopListening: Release | undefined;

  constructor(storePath: string) {
    this.folder = dirname(storePath);
    this.prefix = `.drover-lock-${digestOf(basename(storePath)).slice(0, 16)}-`;
    this.name = `${this.prefix}${Date.now()}-${randomBytes(6).toString("hex")}`;
  }

  private get path(): string {
    return join(this.folder, this.name);
  }

  /**
   * Makes the claim as a socket, or as an empty file where the system or the file system allows none. It fails on a
   * disk that has no room even for that.
   */
  async make(): Promise<void> {
    if (claimPaths.size === 0) process.on("exit", discardClaims);
    claimPaths.add(this.path);

    if (process.platform === "linux") {
      this.stopListening = await withAddressOf(this.path, listen).catch(() => undefined);
    }

    if (this.stopListening) {
      // A socket whose mode cannot be changed still answers programs of the same user.
      await chmod(this.path, ANYONE_CONNECTS).catch(() => undefined);
      return;
    }

    // Some file systems create the socket's file, and refuse only to listen on it.
    await discard(this.path);
    await writeFile(this.path, "", { mode: OWNER_ONLY });
  }

  /**
   * Whether this claim is the only live one. It gives way to an earlier claim at once, and waits a moment for later
   * ones to do the same. A later one that stays has got the store before this one could be seen.
   */
  async prevails(): Promise<boolean> {
    for (let look = 0; look < LOOKS_MAX; look++) {
      const rivals = await this.liveRivals();
      if (rivals.some((rival) => rival < this.name)) return false;
      if (rivals.length > 0) {
        await sleep(LOOK_PAUSE_MS);
        continue;
      }
      if (!(await this.isDeleted())) return true;

      // A rival takes a socket for dead if it looks in the instant before that socket listens.
      await this.withdraw();
      await this.make();
    }
    return false;
  }

  /** Whether the claim's file is gone. Touching it makes a share ask its server, where a `stat` may be cached. */
  isDeleted(): Promise<boolean> {
    const now = new Date();
    return utimes(this.path, now, now).then(
      () => false,
      (error: unknown) => hasCode(error, "ENOENT", "ESTALE"),
    );
  }

  async withdraw(): Promise<void> {
    await this.stopListening?.();
    this.stopListening = undefined;
    await discard(this.path);

    claimPaths.delete(this.path);
    if (claimPaths.size === 0) process.off("exit", discardClaims);
  }

  /** Deletes the other claims that do not answer, and returns the names of those that do. */
  private async liveRivals(): Promise<string[]> {
    const live: string[] = [];
    for (const name of await readdir(this.folder)) {
      if (!name.startsWith(this.prefix) || name === this.name) continue;
      const path = join(this.folder, name);
      if (process.platform === "linux" && (await withAddressOf(path, answers))) live.push(name);
      else await discard(path);
    }
    return live;
  }
}

/** Calls `use` with an address for the socket at `path`. A long path is reached through a descriptor of its folder. */
async function withAddressOf<T>(path: string, use: (address: string) => Promise<T>): Promise<T> {
  if (Buffer.byteLength(path) <= SOCKET_PATH_BYTES_MAX) return use(path);
  const folder = await open(dirname(path));
  return use(`/proc/self/fd/${folder.fd}/${basename(path)}`).finally(() => folder.close());
}

/** Listens on an address without keeping the program alive, and returns the function that stops that. */
async function listen(path: string): Promise<Release> {
  const server = createServer((socket) => socket.destroy()).unref();
  // Without `exclusive`, the workers of a `cluster` would share one socket, and each would take it for its lock.
  await once(server.listen({ path, exclusive: true }), "listening");
  return () => once(server.close(), "close");
}

/** Whether a program listens at an address. The kernel answers for one that is busy or paused. */
async function answers(address: string): Promise<boolean> {
  const socket = connect(address);
  try {
    await once(socket, "connect");
    return true;
  } catch (error) {
    // These codes mean that the listener's queue is full, and that it has hung up already.
    return hasCode(error, "EAGAIN", "ECONNRESET");
  } finally {
    socket.destroy();
  }
}

/** Deletes a claim if that is possible. A dead one that stays, such as another user's in `/tmp`, keeps nobody out. */
function discard(path: string): Promise<void> {
  return rm(path, { force: true }).catch(() => undefined);
}

/**
 * Deletes the claims of a program that ends without closing its stores, because tools that copy a folder fail on a
 * socket. A signal ends a program without this. A handler for signals would keep Ctrl-C from ending it.
 */
function discardClaims(): void {
  for (const path of claimPaths) {
    try {
      rmSync(path, { force: true });
    } catch {
      // As with `discard`, a dead claim that stays does no harm.
    }
  }
}

function inUse(path: string, cause?: unknown): RoomError {
  const message = `${path} is open in another program. Stop that one, or use another file.`;
  return new RoomError("store-in-use", message, { cause, retryable: true });
}

function digestOf(text: string): string {
  return createHash("sha256").update(text).digest("hex");
}

/** Returns the result of an operation on a file, or `undefined` if there is no such file. */
export async function ifPresent<T>(operation: Promise<T>): Promise<T | undefined> {
  try {
    return await operation;
  } catch (error) {
    if (hasCode(error, "ENOENT")) return undefined;
    throw error;
  }
}

function hasCode(error: unknown, ...codes: string[]): boolean {
  return codes.includes((error as NodeJS.ErrnoException).code ?? "");
}
