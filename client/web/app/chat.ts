// The history, and the box for writing.

import type { Attachment, Entry, Message, Room } from "../src/index.js";
import { attempt, avatarOf, byId, create, messageOf, nameOf } from "./dom.js";

/** This many entries are shown at first, and added by each request for earlier ones. */
const PAGE_ENTRIES = 200;

/** Only these types are shown, because they cannot hold scripts. Larger files are fetched only on request. */
const PICTURE_TYPES = ["image/png", "image/jpeg", "image/gif", "image/webp"];
const PICTURE_BYTES_MAX = 10 * 1024 * 1024;

/** A reader who is this close to the end is following the conversation. */
const FOLLOW_PIXELS = 60;

/** Sets the chat up, and returns the function that brings it up to date. */
export function showChat(room: Room): () => void {
  const log = byId("log");
  const scroller = byId("scroller");
  const earlier = byId("earlier");
  const rows = new Map<Entry, HTMLElement>();
  let first = Math.max(0, room.history.length - PAGE_ENTRIES);
  let end = first;

  const rowsFor = (entries: Entry[]) =>
    entries.map((entry) => {
      const row = entry.type === "message" ? messageRow(room, entry) : create("li", "");
      rows.set(entry, row);
      return row;
    });

  // Pictures grow after they have been added, and the view shrinks for a call or a keyboard. The end stays in sight.
  let lastEnd = 0;
  const resizes = new ResizeObserver(() => {
    if (lastEnd - scroller.scrollTop < FOLLOW_PIXELS) scroller.scrollTop = scroller.scrollHeight;
    lastEnd = scroller.scrollHeight - scroller.clientHeight;
  });
  resizes.observe(log);
  resizes.observe(scroller);

  const render = () => {
    log.append(...rowsFor(room.history.slice(end)));
    end = room.history.length;
    earlier.hidden = first === 0;
    for (const [entry, row] of rows) update(row, entry);

    const hasEnded = room.status === "removed" || room.status === "closed";
    for (const id of ["text", "send", "attach"]) byId(id).toggleAttribute("disabled", hasEnded);
  };

  earlier.onclick = () => {
    const start = Math.max(0, first - PAGE_ENTRIES);
    log.prepend(...rowsFor(room.history.slice(start, first)));
    first = start;
    render();
  };
  setUpComposer(room, () => (scroller.scrollTop = scroller.scrollHeight));
  return render;
}

function setUpComposer(room: Room, scrollToEnd: () => void): void {
  const form = byId("compose", HTMLFormElement);
  const text = byId("text", HTMLTextAreaElement);
  const picture = byId("picture", HTMLInputElement);

  form.onsubmit = (event) => {
    event.preventDefault();
    const message = text.value;
    if (!message.trim()) return;
    text.value = "";
    scrollToEnd();
    attempt(() =>
      room.send(message).catch((error: unknown) => {
        // A message that has got into the history is sent when the device is back, and must not be written twice.
        const isSaved = room.history.some(
          (entry) => entry.type === "message" && entry.pending && entry.text === message,
        );
        if (!isSaved) text.value ||= message;
        throw error;
      }),
    );
  };
  text.onkeydown = (event) => {
    if (event.key !== "Enter" || event.shiftKey || event.isComposing) return;
    event.preventDefault();
    form.requestSubmit();
  };

  byId("attach").onclick = () => picture.click();
  picture.onchange = () => {
    const file = picture.files?.[0];
    if (file) attempt(() => room.sendFile(file));
    picture.value = "";
  };
}

function messageRow(room: Room, message: Message): HTMLElement {
  const date = new Date(message.at);
  const isToday = date.toDateString() === new Date().toDateString();
  const time = date.toLocaleString([], isToday ? { timeStyle: "short" } : { dateStyle: "medium", timeStyle: "short" });

  const heading = create("div", "bar", nameOf(message), create("time", "", time));
  if (message.late) heading.append(create("span", "badge warn", "arrived late"));
  const body = create("div", "text", message.file ? fileView(room, message.file) : message.text);
  body.dir = "auto";
  return create("li", "message", avatarOf(message), heading, body);
}

function update(row: HTMLElement, entry: Entry): void {
  if (entry.type === "message") {
    row.classList.toggle("pending", entry.pending);
    return;
  }

  const text = describe(entry);
  if (row.lastChild?.textContent === text) return;
  row.className = ["joined", "removed", "readmitted"].includes(entry.type) ? "notice" : "warning";
  row.hidden = entry.type === "gap" && entry.missing === 0;
  row.replaceChildren(create("bdi", "", entry.name), text);
}

/** What follows the member's name. */
function describe(entry: Exclude<Entry, Message>): string {
  switch (entry.type) {
    case "joined":
      return " joined";
    case "removed":
      return " was removed";
    case "readmitted":
      return " was let back in by a host, with a new key";
    case "split-view": {
      const start = entry.device ? " seems to be shown" : "The others seem to be shown";
      return `${start} another history than you. The relay may be withholding messages or a removal. Compare your safety codes.`;
    }
    case "gap": {
      const count = entry.missing === 1 ? "a message" : `${entry.missing} messages`;
      return ` sent ${count} here that the relay has not delivered, or that this device could not read. Reload to ask again.`;
    }
    case "fork":
      return ` signed a message that contradicts earlier ones, so do not rely on it: “${entry.text ?? ""}”`;
    case "unreadable":
      if (entry.device) return " sent a message that cannot be shown.";
      return "The relay delivered something that cannot be decrypted. Compare your safety code with the others.";
  }
}

function fileView(room: Room, file: Attachment): HTMLElement {
  const isPicture = PICTURE_TYPES.includes(file.type);
  const button = create("button", "", `${file.name} (${Math.ceil(file.size / 1024)} KiB)`);
  const view = create("div", "", button);

  const load = async () => {
    const bytes = new Uint8Array(await room.download(file));
    const url = URL.createObjectURL(new Blob([bytes], { type: isPicture ? file.type : "application/octet-stream" }));
    if (isPicture) view.replaceChildren(Object.assign(create("img", ""), { src: url, alt: file.name }));
    else Object.assign(create("a", ""), { href: url, download: file.name }).click();
  };
  const failure = create("p", "quiet");
  const showFailure = (error: unknown) => {
    failure.textContent = messageOf(error);
    view.append(failure);
  };
  button.onclick = () => load().then(() => failure.remove(), showFailure);

  // A relay allows 50 requests for files a minute, so a picture is fetched only when it comes into view.
  const observer = new IntersectionObserver((entries) => {
    if (!entries.some((entry) => entry.isIntersecting)) return;
    observer.disconnect();
    void load().catch(showFailure);
  });
  if (isPicture && file.size <= PICTURE_BYTES_MAX) observer.observe(view);
  return view;
}
