// Sends the files that the user has chosen, each as a transfer.

import type { Attachment, Conversation, Message, Room } from "../src/index.js";
import { keep, PICTURE_TYPES } from "./downloads.js";
import { withoutMetadata } from "./photo.js";
import { isDeserted, titleOf } from "./titles.js";
import { list } from "./transfer-list.js";
import { NOT_IN_ROOM, Queue, Transfer, type Work } from "./transfer.js";

/**
 * Sends one file after the other, even if another conversation is opened meanwhile. Returns a promise for each file's
 * message, which has `undefined` if the user has decided against sending it or has cancelled it.
 */
export function upload(room: Room, conversation: Conversation, files: File[]): Promise<Message | undefined>[] {
  const queue = new Queue();
  const title = titleOf(room, conversation);
  const purpose = { isUpload: true, doing: `Sending to ${title}`, failure: `Not sent to ${title}.` };

  const transfers = files.map((file) => new Transfer(room, file, attemptsAt(conversation, file), queue));
  for (const transfer of transfers) list(transfer, purpose);

  const forbidIfPointless = () => {
    const reason = whyNotToSend(room, conversation);
    if (reason) for (const transfer of transfers) transfer.forbid(reason);
  };
  forbidIfPointless();
  const stopListening = room.on("change", forbidIfPointless);

  const endings = transfers.map(({ ended }) => ended);
  void Promise.all(endings).then(stopListening);
  return endings;
}

/** Returns the function that makes one attempt at sending a file. */
function attemptsAt(conversation: Conversation, file: File): Work<Message | undefined> {
  // Another attempt does not ask the user again.
  let approved: File | undefined;
  return async ({ onProgress, onCommitted, signal }) => {
    const sent = (approved ??= await cleanOrConfirm(file));
    if (!sent) return undefined;

    const onUploaded = (attachment: Attachment) => {
      keepPicture(attachment, sent);
      onCommitted();
    };
    return conversation.sendFile(sent, { onProgress, onUploaded, signal });
  };
}

/** Says why files must no longer go to a conversation, if that is so. */
function whyNotToSend(room: Room, conversation: Conversation): string | undefined {
  if (room.status === "removed") return NOT_IN_ROOM;
  if (conversation !== room && !room.conversations.includes(conversation)) return "You have left that conversation.";
  if (isDeserted(room, conversation)) return "Nobody is left to read it.";
  return undefined;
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
