// A file in the history: fetching it, saving it, and showing it small or large if it is a picture.

import type { Attachment, Room } from "../src/index.js";
import { attempt, byId, create, messageOf, setText, whenInSight } from "./dom.js";

/** Only these types are shown, because they cannot hold scripts. Larger files are fetched only on request. */
export const PICTURE_TYPES = ["image/png", "image/jpeg", "image/gif", "image/webp"];
const PICTURE_BYTES_MAX = 10 * 1024 * 1024;

/** This many fetched files stay in memory, so that scrolling back to a picture does not fetch it again. */
const FILES_KEPT = 30;

/** The `blob:` addresses of the fetched files, oldest first. */
const fetched = new Map<string, string>();

export function labelOf({ name, size }: { name: string; size: number }): string {
  return `${name} (${Math.ceil(size / 1024)} KiB)`;
}

/** Makes the button that saves a file. That of a picture shows the picture, and enlarges it. */
export function fileView(room: Room, file: Attachment): HTMLElement {
  const button = create("button", "", labelOf(file));
  const view = create("div", "", button);

  const failure = create("p", "quiet");
  const run = (action: Promise<void>) => {
    failure.remove();
    action.catch((error: unknown) => {
      failure.textContent = messageOf(error);
      view.append(failure);
    });
  };
  const showPicture = async () => {
    const picture = await pictureOf(room, file);
    button.replaceChildren(picture);
    button.className = "picture";
    button.title = "Enlarge or save";
    button.onclick = () => run(enlarge(room, file));

    // A damaged picture shows its name, and can still be saved.
    await picture.decode().catch(() => undefined);
  };

  const isPicture = PICTURE_TYPES.includes(file.type);
  button.onclick = () => run(isPicture ? showPicture() : save(room, file));
  if (!isPicture || file.size > PICTURE_BYTES_MAX) return view;

  // Until the picture has loaded, its row has the greatest height that a picture can have. If the row grew later, it
  // would push rows that already count as read out of the view.
  view.classList.add("awaited");

  // A relay allows 50 requests for files a minute, so a picture is fetched only when it comes into view.
  whenInSight(view, () => run(showPicture().finally(() => view.classList.remove("awaited"))));
  return view;
}

/** Shows a picture as large as the window allows, and on request in its full size. */
async function enlarge(room: Room, file: Attachment): Promise<void> {
  const dialog = byId("viewer", HTMLDialogElement);
  const picture = await pictureOf(room, file);
  const setFullSize = (isFullSize: boolean) => {
    picture.classList.toggle("full-size", isFullSize);
    setText("zoom", isFullSize ? "Fit" : "Full size");
  };
  setFullSize(false);
  picture.onclick = byId("zoom").onclick = () => setFullSize(!picture.classList.contains("full-size"));
  byId("save").onclick = () => attempt(() => save(room, file), "viewer-error");

  setText("viewer-title", file.name);
  setText("viewer-error", "");
  byId("viewed").replaceChildren(picture);
  if (!dialog.open) dialog.showModal();
}

async function pictureOf(room: Room, file: Attachment): Promise<HTMLImageElement> {
  return Object.assign(create("img", ""), { src: await addressOf(room, file), alt: file.name });
}

async function save(room: Room, file: Attachment): Promise<void> {
  Object.assign(create("a", ""), { href: await addressOf(room, file), download: file.name }).click();
}

/** Fetches a file, and returns its `blob:` address. */
async function addressOf(room: Room, file: Attachment): Promise<string> {
  // The address has this page's origin, so the type must never be one that a browser would run.
  const type = PICTURE_TYPES.includes(file.type) ? file.type : "application/octet-stream";
  const id = `${file.hash} ${file.key} ${type}`;
  const url = fetched.get(id) ?? URL.createObjectURL(new Blob([new Uint8Array(await room.download(file))], { type }));
  fetched.set(id, url);

  for (const [oldId, oldUrl] of [...fetched].slice(0, -FILES_KEPT)) {
    URL.revokeObjectURL(oldUrl);
    fetched.delete(oldId);
  }
  return url;
}
