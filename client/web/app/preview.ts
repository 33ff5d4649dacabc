// Shows pasted and dropped files before they are sent. A clipboard may hold something else than its owner thinks, and
// a drop may be a slip.

import { labelOf, PICTURE_TYPES } from "./attachment.js";
import { byId, create } from "./dom.js";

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

function figureOf(file: File): HTMLElement {
  const caption = create("figcaption", "quiet", labelOf(file));
  if (!PICTURE_TYPES.includes(file.type)) return create("figure", "", caption);

  const picture = Object.assign(create("img", ""), { src: URL.createObjectURL(file), alt: "" });
  picture.onload = picture.onerror = () => URL.revokeObjectURL(picture.src);
  return create("figure", "", picture, caption);
}
