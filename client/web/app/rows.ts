// What one entry of the history looks like.

import type { Conversation, Data, Entry, Gap, Message, Notice, Room } from "../src/index.js";
import { fileView } from "./attachment.js";
import { isCallStart } from "./call.js";
import { avatarOf, create, nameOf, whenInSight } from "./dom.js";
import { deleteButton, showExpiry } from "./expiry.js";
import { withLinks } from "./links.js";
import { asShown, excerptOf, hasId, pagesBefore, replyIn, type Shown } from "./reply.js";

const TIME = new Intl.DateTimeFormat([], { timeStyle: "short" });
const DATE_AND_TIME = new Intl.DateTimeFormat([], { dateStyle: "medium", timeStyle: "short" });

/** An author's message shares the heading of the one before it, if it was written within this time of that. */
const SHARED_HEADING_MS = 5 * 60 * 1000;

/**
 * A message is marked as unsent only after this time. Most are sent sooner, and the mark would make their rows jump and
 * mislead a screen reader, which announces a new text but not its removal.
 */
const UNSENT_MARK_DELAY_MS = 500;

/** Where a row stands, and what its buttons do. */
export interface Surroundings {
  room: Room;
  conversation: Conversation;
  /** The entries that are on the page with it. */
  entries: Entry[];
  onReply: (message: Shown) => void;
  onJump: (messageId: string) => void;
}

export function createRow(entry: Entry, around: Surroundings): HTMLElement {
  if (isCallStart(entry))
    return create("li", "notice", create("bdi", "", entry.name), " started a call · ", timeOf(entry));
  const message = asShown(entry);
  if (!message) return Object.assign(create("li", ""), { hidden: entry.type === "data" });

  const heading = create("div", "bar", nameOf(message), timeOf(entry));
  if (message.late) heading.append(create("span", "badge warn", "arrived late"));
  const reply = create("button", "reply", "Reply");
  reply.onclick = () => around.onReply(message);

  const body = create(
    "div",
    "text",
    ...(message.file ? [fileView(around.room, message.file)] : withLinks(message.text)),
  );
  body.dir = "auto";
  const bubble = create("div", "bubble", body);
  if (message.replyTo !== undefined) bubble.prepend(quotation(entry, message.replyTo, around));

  const line = create("div", "line", bubble, reply);
  if (message.file) line.append(deleteButton(around.room, message.file));
  const row = create("li", "message", avatarOf(message), heading, line);
  row.classList.toggle("own", message.device === around.room.device);
  return row;
}

/** Puts the quotation into the row of each file that its author has sent as a reply. */
export function quoteFiles(rows: Map<Entry["id"], HTMLElement>, around: Surroundings): void {
  for (const entry of around.entries) {
    const reply = replyIn(entry);
    if (reply?.fileId === undefined) continue;

    const { fileId, replyTo } = reply;
    const answer = around.entries.find((other) => hasId(other, fileId) && other.device === entry.device);
    if (answer?.type !== "message" || !answer.file) continue;
    const bubble = rows.get(answer.id)?.querySelector(".bubble");
    if (bubble && !bubble.querySelector("blockquote")) bubble.prepend(quotation(answer, replyTo, around));
  }
}

/**
 * Lets consecutive messages of one author share a heading. `lines` has the ids of the entries with a line above them.
 * Whether a row has a heading depends only on the row before it, so the headings stay where they are when the window
 * moves.
 */
export function joinRows(rows: Map<Entry["id"], HTMLElement>, entries: Entry[], lines: Map<Entry["id"], unknown>) {
  let previous: Entry | undefined;
  for (const entry of entries) {
    const row = rows.get(entry.id);
    if (!row || row.hidden) continue;
    const isMessage = row.classList.contains("message");
    const follows = previous?.device === entry.device && Math.abs(entry.at - previous.at) < SHARED_HEADING_MS;

    // The mark of a late message is in its heading.
    const needsHeading = lines.has(entry.id) || "late" in entry;
    row.classList.toggle("continued", isMessage && follows && !needsHeading);
    previous = isMessage ? entry : undefined;
  }
}

function timeOf({ at }: Entry): HTMLElement {
  const date = new Date(at);
  if (Number.isNaN(date.getTime())) return create("time", "");
  return Object.assign(create("time", "", TIME.format(date)), { title: DATE_AND_TIME.format(date) });
}

/** Shows what may have changed since the row was created. */
export function updateRow(row: HTMLElement, entry: Entry, room: Room): void {
  if (entry.type === "message" || entry.type === "data") {
    if (row.classList.contains("message")) showDelivery(row, entry, room);
    if (entry.type === "message" && entry.file) showExpiry(row, entry.file);
    return;
  }

  const text = describe(entry);
  if (row.lastChild?.textContent === text) return;
  row.className = ["joined", "removed", "left", "promoted", "readmitted"].includes(entry.type) ? "notice" : "warning";
  row.hidden = entry.type === "gap" && entry.missing === 0;
  row.replaceChildren(create("bdi", "", entry.name), text);
}

/** Shows in colour and in words that a message still waits for the relay, or that nobody will get it. */
function showDelivery(row: HTMLElement, { pending, undelivered }: Message | Data, room: Room): void {
  let failure: string | undefined;
  if (undelivered) failure = "Not delivered. Nobody was left to read it.";
  else if (pending && room.status === "removed") failure = "Not sent";

  const words = failure ?? (pending ? "Not sent yet" : "");
  if (words === (row.dataset.delivery ?? "")) return;
  row.dataset.delivery = words;
  row.classList.toggle("pending", pending && !failure);
  row.classList.toggle("undelivered", failure !== undefined);
  row.querySelector(".unsent")?.remove();

  const mark = () => {
    if (row.dataset.delivery === words) row.append(create("p", "unsent quiet small", words));
  };
  if (failure) mark();
  else if (pending) setTimeout(mark, UNSENT_MARK_DELAY_MS);
}

/** A quotation is taken from the history, so that nobody can put words into another's mouth. */
function quotation(reply: Entry, messageId: string, { conversation, entries, onJump }: Surroundings): HTMLElement {
  const quote = create("blockquote", "quiet", "An earlier message");
  const quoteFrom = (page: Entry[]) => {
    const entry = page.find((other) => hasId(other, messageId));
    const message = entry && asShown(entry);
    if (!message) return false;
    const button = create("button", "", nameOf(message), " ", excerptOf(message));
    button.onclick = () => onJump(messageId);
    quote.replaceChildren(button);
    return true;
  };

  // A search may go through the whole history, so it runs only for a reply that the reader gets to see.
  const search = async () => {
    for await (const page of pagesBefore(conversation, reply)) {
      if (!quote.isConnected || quoteFrom(page)) return;
    }
    quote.textContent = "A message that this device does not have";
  };
  // The search fails only if the room has stopped, which the page says elsewhere.
  if (!quoteFrom(entries)) whenInSight(quote, () => void search().catch(() => undefined));
  return quote;
}

/** What follows the member's name. */
function describe(entry: Gap | Notice): string {
  const by = entry.type !== "gap" && entry.by ? ` by ${entry.by.name}` : "";
  switch (entry.type) {
    case "joined":
      return by ? ` joined, invited${by}` : " joined";
    case "removed":
      return ` was removed${by}`;
    case "left":
      return " left";
    case "promoted":
      return ` was made a host${by}`;
    case "readmitted":
      return ` was let back in${by}, with a new key`;
    case "renamed":
      return ` now claims to be called “${entry.text ?? ""}”, and is still shown under its first name.`;
    case "split-view": {
      const start = entry.device ? " seems to be shown" : "The others seem to be shown";
      return `${start} another history than you. The relay may be withholding messages or a removal. Compare your safety codes.`;
    }
    case "gap": {
      const count = entry.missing === 1 ? "a message" : `${entry.missing} messages`;
      return ` sent ${count} here that the relay has not delivered, or that this device could not read.`;
    }
    case "fork":
      return ` signed two different messages for one place in the chat, so do not rely on it: “${entry.text ?? ""}”`;
    case "unreadable":
      if (entry.device) return " sent a message that cannot be shown.";
      return "The relay delivered something that cannot be decrypted. Compare your safety code with the others.";
  }
}
