// The files that this page has fetched or is fetching. Each is fetched once, however many rows and clicks ask for it.

import type { Attachment, Room } from "../src/index.js";
import { NOT_IN_ROOM, Transfer } from "./transfer.js";

/** Only these types are shown, because they cannot hold scripts. */
export const PICTURE_TYPES = ["image/png", "image/jpeg", "image/gif", "image/webp"];

/** Files of this size in all are kept, so that scrolling back to a picture does not fetch it again. */
const KEPT_BYTES_MAX = 300 * 1024 * 1024;

/** The kept files with their `blob:` addresses, oldest first. */
const kept = new Map<string, { contents: Blob; address: string }>();

/** The downloads that have not ended, including those that have failed. */
const downloads = new Map<string, Transfer<Blob>>();

export function keptContentsOf(file: Attachment): Blob | undefined {
  return kept.get(idOf(file))?.contents;
}

/** Returns a file's download. It begins one if there is none, and repeats one that has failed. */
export function download(room: Room, file: Attachment): Transfer<Blob> {
  const id = idOf(file);
  const known = downloads.get(id);
  known?.retry();
  if (known) return known;

  const transfer = new Transfer(room, file, async ({ onProgress, signal }) => {
    const bytes = await room.download(file, { onProgress, signal });
    return keep(file, new Blob([new Uint8Array(bytes)])).contents;
  });
  if (room.status === "removed") transfer.forbid(NOT_IN_ROOM);
  downloads.set(id, transfer);
  void transfer.ended.then(() => downloads.delete(id));
  return transfer;
}

/** Keeps a file's contents unless they are kept already, and returns them with their `blob:` address. */
export function keep(file: Attachment, bytes: Blob): { contents: Blob; address: string } {
  const id = idOf(file);
  const known = kept.get(id);
  if (known) return known;

  const contents = new Blob([bytes], { type: safeTypeOf(file) });
  let total = [...kept.values()].reduce((sum, other) => sum + other.contents.size, contents.size);
  for (const [oldId, old] of kept) {
    if (total <= KEPT_BYTES_MAX) break;
    total -= old.contents.size;
    URL.revokeObjectURL(old.address);
    kept.delete(oldId);
  }

  const entry = { contents, address: URL.createObjectURL(contents) };
  kept.set(id, entry);
  return entry;
}

/** Returns the function that repeats the failed downloads when the device is back online, and ends all if it is removed. */
export function watchDownloads(room: Room): () => void {
  let wasOnline = false;
  return () => {
    if (room.status === "removed") for (const transfer of downloads.values()) transfer.forbid(NOT_IN_ROOM);

    const isOnline = room.status === "online";
    const isBack = isOnline && !wasOnline;
    wasOnline = isOnline;
    if (!isBack) return;
    for (const transfer of downloads.values()) {
      // After a restore of the relay, a device can seem removed until a host has connected.
      transfer.permit();
      if (transfer.isWorthRetrying) transfer.retry();
    }
  };
}

/** A `blob:` address has this page's origin, so its type must never be one that a browser would run. */
function safeTypeOf({ type }: Attachment): string {
  return PICTURE_TYPES.includes(type) ? type : "application/octet-stream";
}

function idOf(file: Attachment): string {
  return `${file.hash} ${file.key} ${safeTypeOf(file)}`;
}
