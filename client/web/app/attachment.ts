// A file in the history: saving it, and showing it small or large if it is a picture.

import type { Attachment, Room } from "../src/index.js";
import { byId, create, setText, whenInSight } from "./dom.js";
import { download, keep, keptContentsOf, PICTURE_TYPES } from "./downloads.js";
import { hasExpired } from "./expiry.js";
import { FETCHING, labelOf, list, statusView } from "./transfer-list.js";
import type { Transfer } from "./transfer.js";

/** A larger picture is fetched only on request, like one that has expired. */
const PICTURE_BYTES_MAX = 10 * 1024 * 1024;

/** The downloads whose files are saved when they have arrived. */
const toBeSaved = new WeakSet<Transfer>();

/** Makes the button that saves a file. That of a picture shows the picture, and enlarges it. */
export function fileView(room: Room, file: Attachment): HTMLElement {
  const button = create("button", "", labelOf(file));
  const view = create("div", "file", button);
  if (!PICTURE_TYPES.includes(file.type)) {
    button.onclick = () => void fetchAndSave(room, file);
    return view;
  }

  /** Shows the picture once it has arrived. `showState` shows its download meanwhile. */
  const showPicture = async (showState: (transfer: Transfer) => void) => {
    const contents = await contentsOf(room, file, showState);
    if (!contents) return;
    const picture = pictureOf(file, contents);
    view.querySelector(".transfer")?.remove();
    button.replaceChildren(picture);
    button.className = "picture";
    button.title = "Enlarge or save";
    button.onclick = () => enlarge(file, contents);

    // A damaged picture shows its name, and can still be saved.
    await picture.decode().catch(() => undefined);
    view.classList.remove("awaited");
  };

  if (file.size > PICTURE_BYTES_MAX || hasExpired(file)) {
    button.onclick = () => void showPicture((transfer) => list(transfer, FETCHING));
    return view;
  }

  // Until the picture has loaded, its row has the greatest height that a picture can have. If the row grew later, it
  // would push rows that already count as read out of the view.
  view.classList.add("awaited");
  const showInRow = (transfer: Transfer) => {
    view.append(statusView(transfer, FETCHING));
    transfer.watch(() => {
      if (transfer.state.name === "failed") view.classList.remove("awaited");
    });
    button.onclick = () => transfer.retry();
  };

  // A relay allows 50 requests for files a minute, so a picture is fetched only when it comes into view.
  whenInSight(view, () => void showPicture(showInRow));
  return view;
}

/** Returns a file's contents, or `undefined` if the user cancels its download. `onDownload` gets that, if one is needed. */
async function contentsOf(room: Room, file: Attachment, onDownload: (transfer: Transfer) => void) {
  const contents = keptContentsOf(file);
  if (contents) return contents;
  const transfer = download(room, file);
  onDownload(transfer);
  return transfer.ended;
}

/** Saves a file once, however often that is asked for while it is on its way. */
async function fetchAndSave(room: Room, file: Attachment): Promise<void> {
  const kept = keptContentsOf(file);
  if (kept) return save(file, kept);

  const transfer = download(room, file);
  if (toBeSaved.has(transfer)) return;
  toBeSaved.add(transfer);
  list(transfer, FETCHING);
  const contents = await transfer.ended;
  if (contents) save(file, contents);
}

/** Shows a picture as large as the window allows, and on request in its full size. */
function enlarge(file: Attachment, contents: Blob): void {
  const dialog = byId("viewer", HTMLDialogElement);
  const picture = pictureOf(file, contents);
  const setFullSize = (isFullSize: boolean) => {
    picture.classList.toggle("full-size", isFullSize);
    setText("zoom", isFullSize ? "Fit" : "Full size");
  };
  setFullSize(false);
  picture.onclick = byId("zoom").onclick = () => setFullSize(!picture.classList.contains("full-size"));
  byId("save").onclick = () => save(file, contents);

  setText("viewer-title", file.name);
  byId("viewed").replaceChildren(picture);
  if (!dialog.open) dialog.showModal();
}

function pictureOf(file: Attachment, contents: Blob): HTMLImageElement {
  return Object.assign(create("img", ""), { src: keep(file, contents).address, alt: file.name });
}

function save(file: Attachment, contents: Blob): void {
  Object.assign(create("a", ""), { href: keep(file, contents).address, download: file.name }).click();
}
