// The lines across the history: one above each day's first message, and one above the first unread message.

import type { Entry } from "../src/index.js";
import { isCallStart } from "./call.js";
import { create } from "./dom.js";
import { asShown } from "./reply.js";

/** A day's line never says "today", which would become wrong in an app that stays open. */
const DAY = new Intl.DateTimeFormat([], { dateStyle: "full" });

export class Dividers {
  readonly unreadLine = create("li", "divider unread", "New messages");
  /** The id of the unread message that arrived first. Ids count arrivals, so higher ones are unread too. */
  firstUnreadId: Entry["id"] | undefined;

  /** The days' lines on the page. They are reused, so that a screen reader does not announce them again. */
  private dayLines: HTMLElement[] = [];

  /** Returns the lines that belong above each of these entries, by the entry's id. */
  place(entries: Entry[]): Map<Entry["id"], HTMLElement[]> {
    // Notices are left out, because they are dated when this device learns of them, which may be days later.
    const messages = entries.filter((entry) => isCallStart(entry) || asShown(entry));
    const lines = this.placeDays(messages);

    // A message that was written offline can stand above one that arrived before it.
    const { firstUnreadId = Infinity } = this;
    const topmost = messages.find(({ id }) => id >= firstUnreadId);
    if (topmost && messages.some(({ id }) => id === firstUnreadId)) {
      lines.set(topmost.id, [...(lines.get(topmost.id) ?? []), this.unreadLine]);
    }
    return lines;
  }

  private placeDays(messages: Entry[]): Map<Entry["id"], HTMLElement[]> {
    const lines = new Map<Entry["id"], HTMLElement[]>();
    const unused = new Set(this.dayLines);
    let previousDay = "";
    for (const { id, at } of messages) {
      const date = new Date(at);
      if (Number.isNaN(date.getTime()) || date.toDateString() === previousDay) continue;
      previousDay = date.toDateString();

      const label = DAY.format(date);
      const line = [...unused].find((old) => old.textContent === label) ?? create("li", "divider day", label);
      unused.delete(line);
      lines.set(id, [line]);
    }
    this.dayLines = [...lines.values()].flat();
    return lines;
  }
}
