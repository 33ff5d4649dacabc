// Counts the messages that the reader has not seen, and tells of them in the title, on the icon and by a notification.

import type { Conversation, Room } from "../src/index.js";
import { byId, setText } from "./dom.js";
import { excerptOf, type Shown } from "./reply.js";
import { loadUnread, saveUnread, type UnreadMessages } from "./saved.js";

const TITLE = document.title;

/** Only an installed app has a badge, and Firefox has no such function. */
const badge: Partial<Pick<Navigator, "setAppBadge">> = navigator;

export class Unread {
  private readonly byConversation = new Map<Conversation, UnreadMessages>();
  private shownCount: number | undefined;
  /** The latest message, until a notification has told of it. */
  private newest: Shown | undefined;

  /** `beingRead` is the conversation whose end is in sight, if there is one. */
  constructor(
    room: Room,
    private readonly savedId: string,
    private readonly beingRead: () => Conversation | undefined,
    onReturn: () => void,
  ) {
    for (const conversation of [room, ...room.conversations]) {
      const saved = loadUnread(savedId, conversation.id);
      if (saved.count > 0) this.byConversation.set(conversation, saved);
    }

    addEventListener("focus", onReturn);
    document.addEventListener("visibilitychange", onReturn);
  }

  countIn(conversation: Conversation): number {
    return this.byConversation.get(conversation)?.count ?? 0;
  }

  /** The id of the unread message that arrived first. */
  firstIn(conversation: Conversation): number | undefined {
    return this.byConversation.get(conversation)?.firstId;
  }

  forget(conversation: Conversation): void {
    this.byConversation.delete(conversation);
  }

  add(conversation: Conversation, message: Shown): void {
    const firstId = this.firstIn(conversation) ?? message.id;
    this.byConversation.set(conversation, { count: this.countIn(conversation) + 1, firstId });
    this.newest = message;
  }

  /** Messages that arrive together cause one update, and so one notification. */
  render(current: Conversation): void {
    const beingRead = this.beingRead();
    if (isLooking() && beingRead) this.forget(beingRead);
    saveUnread(this.savedId, this.byConversation);

    const countHere = this.countIn(current);
    setText("latest", countHere > 0 ? `${countHere} new ↓` : "Latest ↓");
    byId("latest").classList.toggle("primary", countHere > 0);

    const { newest } = this;
    const count = [...this.byConversation.values()].reduce((sum, one) => sum + one.count, 0);
    this.newest = undefined;
    if (count === this.shownCount) return;
    this.shownCount = count;

    document.title = count > 0 ? `(${count}) ${TITLE}` : TITLE;
    if (count === 0) return void withdrawAlerts();
    badge.setAppBadge?.(count).catch(() => undefined);
    if (newest && !isLooking()) void notify(newest, count);
  }
}

/** Whether the page is in front of the reader: visible, and in the window that has the focus. */
export function isLooking(): boolean {
  return document.visibilityState === "visible" && document.hasFocus();
}

/** Phones show only the notifications of a service worker. */
function mayNotify(): boolean {
  return "Notification" in globalThis && Notification.permission === "granted" && "serviceWorker" in navigator;
}

/** A notification replaces the one with the same tag. That is the page's address, which names the device. */
async function notify(message: Shown, count: number): Promise<void> {
  const title = count > 1 ? `${message.name} (${count} unread)` : message.name;
  const body = excerptOf(message);
  const options = { body, tag: location.href, renotify: true, icon: "icon-192.png" };
  if (mayNotify()) await (await navigator.serviceWorker.ready).showNotification(title, options);
}

/** Takes away what the system shows of this device's messages: the icon's badge and the notification. */
export async function withdrawAlerts(): Promise<void> {
  badge.setAppBadge?.(0).catch(() => undefined);

  // `ready` would wait for ever in a browser that has refused the worker.
  const worker = mayNotify() ? await navigator.serviceWorker.getRegistration() : undefined;
  const shown = await worker?.getNotifications({ tag: location.href });
  for (const notification of shown ?? []) notification.close();
}
