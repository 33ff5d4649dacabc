// What the system shows of unread messages: the page's title, the icon's badge, and a notification for each
// conversation. The service worker handles a click on a notification, and asks each window whether it has that device.

import type { Conversation, Room } from "../src/index.js";
import { excerptOf, type Shown } from "./reply.js";
import { titleOf } from "./titles.js";

const TITLE = document.title;

/**
 * The Web Lock under which all windows show and list notifications. Chromium forgets a notification that is being shown
 * while a listing runs, and a click on it then does nothing.
 */
const NOTIFICATIONS_LOCK = "drover-notifications";

/** Only an installed app has a badge, and Firefox has no such function. */
const badge: Partial<Pick<Navigator, "setAppBadge">> = navigator;

/** Where a click on a notification leads. */
export interface Destination {
  /** The page's address, which names the device. */
  address: string;
  conversationId: string;
}

/** Opens a conversation of this page's device. It is missing while the page has no device. */
let openConversation: ((conversationId: string) => void) | undefined;

if ("serviceWorker" in navigator) {
  navigator.serviceWorker.onmessage = ({ data, ports }: MessageEvent<Destination>) => {
    const open = data.address === location.href ? openConversation : undefined;
    ports[0]?.postMessage(open !== undefined);
    open?.(data.conversationId);
  };
}

/** Shows the number of all unread messages in the title and on the icon. */
export function showTotal(count: number): void {
  document.title = count > 0 ? `(${count}) ${TITLE}` : TITLE;
  badge.setAppBadge?.(count).catch(() => undefined);
}

/** Tells of the newest of a conversation's `count` unread messages, in place of that conversation's last notification. */
export async function notify(room: Room, conversation: Conversation, message: Shown, count: number): Promise<void> {
  if (!mayNotify()) return;
  const isDirect = conversation !== room && conversation.name === "" && conversation.members.length <= 2;
  const place = isDirect ? "a direct message" : titleOf(room, conversation);
  const title = `${message.name} in ${place}${count > 1 ? ` (${count} unread)` : ""}`;

  const data: Destination = { address: location.href, conversationId: conversation.id };
  const options = { body: excerptOf(message), tag: tagOf(conversation), data, renotify: true, icon: "icon-192.png" };
  const worker = await navigator.serviceWorker.ready;
  await navigator.locks.request(NOTIFICATIONS_LOCK, () => worker.showNotification(title, options));
}

/** Closes this device's notifications, except those of the conversations that `stillUnread` returns. */
export async function withdrawNotifications(stillUnread: () => Conversation[]): Promise<void> {
  // `ready` would wait for ever in a browser that has refused the worker.
  const worker = mayNotify() ? await navigator.serviceWorker.getRegistration() : undefined;
  if (!worker) return;
  const shown = await navigator.locks.request(NOTIFICATIONS_LOCK, () => worker.getNotifications());

  const kept = stillUnread().map(tagOf);
  for (const notification of shown) {
    if (notification.tag.startsWith(location.href) && !kept.includes(notification.tag)) notification.close();
  }
}

/** Calls `open` with the id of a conversation whenever one of this device's notifications is clicked. */
export function onNotificationClick(open: (conversationId: string) => void): void {
  openConversation = open;
}

function tagOf(conversation: Conversation): string {
  return `${location.href} ${conversation.id}`;
}

/** Phones show only the notifications of a service worker. */
function mayNotify(): boolean {
  return "Notification" in globalThis && Notification.permission === "granted" && "serviceWorker" in navigator;
}
