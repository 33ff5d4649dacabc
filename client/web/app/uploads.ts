// Sends the files that the user has chosen, each as a transfer.

import type { Attachment, Conversation, Message, Room } from "../src/index.js";
import { keep, PICTURE_TYPES } from "./downloads.js";
import { withoutMetadata } from "./photo.js";
import { titleOf } from "./titles.js";
import { list } from "./transfer-list.js";
import { Queue, Transfer } from "./transfer.js";

/**
 * Sends one file after the other, even if another conversation is opened meanwhile. Returns a promise for each file's
 * message, which has `undefined` if the user has decided against sending it or has given it up.
 */
export function upload(room: Room, conversation: Conversation, files: File[]): Promise<Message | undefined>[] {
  const queue = new Queue();
  const title = titleOf(room, conversation);
  const purpose = { isUpload: true, doing: `Sending to ${title}`, failure: `Not sent to ${title}.` };

  return files.map((file) => {
    // Another attempt does not ask the user again.
    let approved: File | undefined;
    const transfer = new Transfer(
      room,
      file,
      async (onProgress) => {
        const sent = (approved ??= await cleanOrConfirm(file));
        return (
          sent && conversation.sendFile(sent, { onProgress, onUploaded: (attachment) => keepPicture(attachment, sent) })
        );
      },
      queue,
    );
    list(transfer, purpose);
    return transfer.ended;
  });
}

/** Returns the file as it may be sent, or `undefined` if the user decides against sending it. */
async function cleanOrConfirm(file: File): Promise<File | undefined> {
  const cleaned = await withoutMetadata(file);
  if (cleaned) return cleaned;
  const question = `${file.name} may hold the location where it was taken, which the app cannot remove. Send it anyway?`;
  return confirm(question) ? file : undefined;
}

/** Keeps a picture that has been sent, so that its row need not fetch it. */
function keepPicture(attachment: Attachment, file: File): void {
  if (PICTURE_TYPES.includes(attachment.type)) keep(attachment, file);
}
