// A store in two files. PATH.journal is only appended to, with a line for each record.
//
// PATH has a heading, and then a line for each save since the state was last replaced: a checksum, how far the journal
// is valid, and that save's part of the state. A last line that is damaged, and whatever lies beyond the journal's
// valid length, are left over from a crash.

import { mkdir, open, readFile, realpath, rename, rm, type FileHandle } from "node:fs/promises";
import { basename, dirname, join } from "node:path";
import { crc32 } from "node:zlib";
import { lock, OWNER_ONLY } from "./file-lock.js";
import { publicStore, type PagedStore } from "./paged.js";
import type { Store } from "./store.js";

/**
 * The first line of PATH. Release 0.3.0 expects a number there, so it refuses this format and leaves the journal alone.
 */
const HEADING = "drover store 2\n";

/** The journal is read in blocks of whole records, which begin about this far apart. */
const BLOCK_BYTES = 128 * 1024;

const LINE_BREAK = 0x0a;

/** A place in the journal: how many records and bytes come before it. */
type JournalOffset = [records: number, bytes: number];

/**
 * A store in the files `path` and `path.journal`. While the store is open, a backup must copy them in that order. If
 * they are restored from an older backup, a host must readmit the device.
 *
 * On Linux, it cannot notice that a process in another container or on another machine has the store open.
 */
export function fileStore(path: string): Store {
  return publicStore(new FileStore(path));
}

class FileStore implements PagedStore {
  private journal: FileHandle | undefined;
  /** PATH, once this program has appended to it. */
  private file: FileHandle | undefined;
  /** The length of the valid part of PATH. */
  private fileBytes = 0;
  private end: JournalOffset = [0, 0];
  /** Where the journal's blocks begin. */
  private blocks: JournalOffset[] = [];
  /**
   * Set while PATH is missing, as it is halfway through a restore. A journal is then left alone until the first save.
   */
  private isUnsaved = false;
  private unlock: (() => Promise<unknown>) | undefined;

  constructor(private readonly path: string) {}

  /** Locks the store, reads its state, and cuts off what a crash has left at the journal's end. */
  async open() {
    const { path } = this;
    await mkdir(dirname(path), { recursive: true });
    this.unlock = await lock(join(await realpath(dirname(path)), basename(path)));
    this.end = [0, 0];
    this.blocks = [];

    const text = await readIfPresent(path);
    // A file without the heading is from release 0.3.0.
    const isEarlier = text !== undefined && !text.startsWith(HEADING);
    const state = text === undefined ? undefined : isEarlier ? this.parseEarlier(text) : this.parse(text);
    const [, validBytes] = this.end;

    const journal = await open(`${path}.journal`, "a+", OWNER_ONLY);
    this.journal = journal;
    if ((await journal.stat()).size < validBytes) throw new Error(`${path}.journal is incomplete`);
    this.isUnsaved = text === undefined;
    if (!this.isUnsaved) await journal.truncate(validBytes);
    if (isEarlier) await this.findBlocks(journal);
    return { state, length: this.end[0] };
  }

  /**
   * Returns the journal's records from `first` up to, but without, `end`. It reads only the blocks that hold them. If
   * the journal is too short, fewer records are returned, which the caller must check.
   */
  async read(first: number, end: number): Promise<string[]> {
    const { journal } = this;
    if (!journal) throw new Error("the store is not open");
    const offsets = [...this.blocks, this.end];
    const found: string[] = [];

    for (let block = this.blocks.findLastIndex(([records]) => records <= first); first + found.length < end; block++) {
      const [start, stop] = offsets.slice(block, block + 2);
      if (!start || !stop) break;
      const bytes = Buffer.allocUnsafe(stop[1] - start[1]);
      const { bytesRead } = await journal.read(bytes, 0, bytes.length, start[1]);
      if (bytesRead < bytes.length) break;

      for (let position = start[0], at = 0; position < Math.min(stop[0], end); position++) {
        const lineEnd = bytes.indexOf(LINE_BREAK, at);
        if (position >= first) found.push(bytes.toString("utf8", at, lineEnd));
        at = lineEnd + 1;
      }
    }
    return found;
  }

  /** Appends to the journal, and then replaces PATH. Only that second step makes the new records valid. */
  async save(state: string, records: string[]): Promise<void> {
    // A journal that was found without PATH does not belong to the state that is saved now.
    if (this.isUnsaved) await this.journal?.truncate(0);
    this.isUnsaved = false;
    await this.append(records);
    const text = HEADING + lineOf([this.end, ...this.blocks], state);
    await this.closeFile();
    await replaceAtomically(this.path, text);
    this.fileBytes = Buffer.byteLength(text);
  }

  /** Appends to the journal, and then adds a line to PATH, which extends the state and makes the new records valid. */
  async extend(suffix: string, records: string[]): Promise<void> {
    const knownBlocks = this.blocks.length;
    await this.append(records);
    if (!this.file) {
      this.file = await open(this.path, "a");
      // A crash may have left a damaged last line, which must not end up in the middle.
      await this.file.truncate(this.fileBytes);
    }

    const line = Buffer.from(lineOf([this.end, ...this.blocks.slice(knownBlocks)], suffix));
    await this.file.appendFile(line);
    await this.file.datasync();
    this.fileBytes += line.length;
  }

  /** Deletes both files. A journal without PATH is spared, because it may be half of a restored backup. */
  async clear(): Promise<void> {
    if (this.isUnsaved && (await this.journal?.stat())?.size) return;
    await this.closeFile();
    await rm(this.path, { force: true });
    await rm(`${this.path}.journal`, { force: true });
  }

  async close(): Promise<void> {
    await this.closeFile();
    await this.journal?.close();
    await this.unlock?.();
    this.journal = undefined;
    this.unlock = undefined;
  }

  private async closeFile(): Promise<void> {
    await this.file?.close();
    this.file = undefined;
  }

  /** Adds records to the journal, and waits until they are on the disk. */
  private async append(records: string[]): Promise<void> {
    if (!this.journal) throw new Error("the store is not open");
    if (records.length === 0) return;
    await this.journal.appendFile(`${records.join("\n")}\n`);
    await this.journal.datasync();
    for (const record of records) this.count(Buffer.byteLength(record) + 1);
  }

  /** Moves the journal's end past one record of this size. The record begins a new block if the last one is full. */
  private count(recordBytes: number): void {
    const [records, bytes] = this.end;
    if (bytes - (this.blocks.at(-1)?.[1] ?? -Infinity) >= BLOCK_BYTES) this.blocks.push(this.end);
    this.end = [records + 1, bytes + recordBytes];
  }

  /** Reads the journal's end and blocks from the text of PATH, and returns the state. */
  private parse(text: string): string {
    const lines = text.slice(HEADING.length).split(/(?<=\n)/);
    let state = "";
    this.fileBytes = HEADING.length;

    for (const [at, line] of lines.entries()) {
      const [, checksum, content = "", offsets = "", part = ""] = /^(\d+) ((\S+) (.*))\n$/s.exec(line) ?? [];
      if (checksum !== String(crc32(content))) {
        // A crash can damage only an appended last line, which is ignored. The first line is written atomically.
        if (at > 0 && at === lines.length - 1) break;
        throw new Error(`${this.path} is damaged`);
      }

      const [end, ...blocks] = JSON.parse(offsets) as [JournalOffset, ...JournalOffset[]];
      this.end = end;
      this.blocks = this.blocks.concat(blocks);
      this.fileBytes += Buffer.byteLength(line);
      state += part;
    }
    return state;
  }

  /**
   * Like `parse`, for the two lines that release 0.3.0 wrote. They give the journal's length in bytes, but neither its
   * number of records nor its blocks.
   */
  private parseEarlier(text: string): string {
    const [length, state] = text.split("\n");
    if (!state || !Number.isSafeInteger(Number(length))) throw new Error(`${this.path} is not a device's store`);
    this.end = [0, Number(length)];
    return state;
  }

  /** Scans the journal to count its records and find its blocks, which release 0.3.0 did not save. */
  private async findBlocks(journal: FileHandle): Promise<void> {
    this.end = [0, 0];
    let offset = 0;
    for await (const chunk of journal.createReadStream({ start: 0, autoClose: false }) as AsyncIterable<Buffer>) {
      for (let at = chunk.indexOf(LINE_BREAK); at >= 0; at = chunk.indexOf(LINE_BREAK, at + 1)) {
        this.count(offset + at + 1 - this.end[1]);
      }
      offset += chunk.length;
    }
  }
}

/** Formats a line of PATH. The first offset is the journal's end, and the others are where new blocks begin. */
function lineOf(offsets: JournalOffset[], part: string): string {
  const content = `${JSON.stringify(offsets)} ${part}`;
  return `${crc32(content)} ${content}\n`;
}

async function readIfPresent(path: string): Promise<string | undefined> {
  try {
    return await readFile(path, "utf8");
  } catch (error) {
    if ((error as NodeJS.ErrnoException).code === "ENOENT") return undefined;
    throw error;
  }
}

/** Replaces a file durably, so that a crash leaves either the old or the new one. */
async function replaceAtomically(path: string, text: string): Promise<void> {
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
