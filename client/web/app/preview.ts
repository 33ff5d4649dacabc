// Shows pasted and dropped files before they are sent. A clipboard may hold something else than its owner thinks, and
// a drop may be a slip.

import type { Conversation, Room } from "../src/index.js";
import { byId, create, setText } from "./dom.js";
import { PICTURE_TYPES } from "./downloads.js";
import { namesOf, othersIn, titleOf } from "./titles.js";
import { labelOf } from "./transfer-list.js";

/** Resolves to whether the user wants the files sent. Files that come while the dialog is open are added to it. */
export async function confirmFiles(files: File[]): Promise<boolean> {
  const dialog = byId("preview", HTMLDialogElement);
  const figures = files.map(figureOf);
  byId("previewed").append(...figures);
  dialog.returnValue = "";
  if (!dialog.open) dialog.showModal();
  await new Promise((resolve) => dialog.addEventListener("close", resolve, { once: true }));

  for (const figure of figures) figure.remove();
  return dialog.returnValue === "send";
}

/** Closes the dialog without sending anything. */
export function cancelFiles(): void {
  byId("preview", HTMLDialogElement).close();
}

/**
 * Brings the dialog up to date with the open conversation, whose members can change while the user decides. Its name is
 * whatever its starter has chosen, so the members are listed too.
 */
export function nameRecipients(room: Room, conversation: Conversation): void {
  setText("preview-conversation", titleOf(room, conversation));
  setText("recipient-names", namesOf(othersIn(room, conversation)) || "nobody else");
}

function figureOf(file: File): HTMLElement {
  const caption = create("figcaption", "quiet", labelOf(file));
  if (!PICTURE_TYPES.includes(file.type)) return create("figure", "", caption);

  const picture = Object.assign(create("img", ""), { src: URL.createObjectURL(file), alt: "" });
  picture.onload = picture.onerror = () => URL.revokeObjectURL(picture.src);
  return create("figure", "", picture, caption);
}
