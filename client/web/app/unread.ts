// Keeps track of the messages that the reader has neither seen nor chosen to skip.

import type { Conversation, Entry, Room } from "../src/index.js";
import { notify, showTotal, withdrawNotifications } from "./alerts.js";
import { isCallStart } from "./call.js";
import { asShown, pagesBefore, type Shown } from "./reply.js";
import { loadUnread, saveUnread, type SavedUnread } from "./saved.js";

export class Unread {
  /** Resolves when the unread counts that an earlier release has saved have been converted to the ids of messages. */
  readonly loaded: Promise<unknown>;

  /** The ids of each conversation's unread entries, in the order of their arrival. No set is empty. */
  private readonly byConversation = new Map<Conversation, Set<Entry["id"]>>();
  /** Each conversation's latest message, until a notification has told of it. */
  private readonly newest = new Map<Conversation, Shown>();
  private hasChanged = true;
  private isLoading = true;

  constructor(
    private readonly room: Room,
    private readonly savedId: string,
  ) {
    const loads = [room, ...room.conversations].map((one) => this.load(one, loadUnread(savedId, one.id)));
    this.loaded = Promise.allSettled(loads).then(() => {
      this.isLoading = false;
      this.hasChanged = true;
    });
  }

  idsIn(conversation: Conversation): ReadonlySet<Entry["id"]> {
    return this.byConversation.get(conversation) ?? new Set();
  }

  /** The id of the unread message that arrived first. */
  firstIn(conversation: Conversation): Entry["id"] | undefined {
    const [first] = this.idsIn(conversation);
    return first;
  }

  add(conversation: Conversation, message: Shown): void {
    const ids = this.byConversation.get(conversation) ?? new Set();
    this.byConversation.set(conversation, ids.add(message.id));
    this.newest.set(conversation, message);
    this.hasChanged = true;
  }

  markRead(conversation: Conversation, read: Iterable<Entry["id"]>): void {
    const ids = this.byConversation.get(conversation);
    if (!ids) return;
    for (const id of read) if (ids.delete(id)) this.hasChanged = true;
    if (ids.size === 0) this.byConversation.delete(conversation);
  }

  /** Saves what has changed, and tells the system. Messages that have arrived together cause one notification. */
  publish(): void {
    if (!this.hasChanged) return;
    this.hasChanged = false;
    const { byConversation, newest } = this;
    if (!this.isLoading) saveUnread(this.savedId, byConversation);
    showTotal([...byConversation.values()].reduce((sum, ids) => sum + ids.size, 0));

    void withdrawNotifications(() => [...byConversation.keys()]);
    for (const [conversation, message] of newest) {
      const count = this.idsIn(conversation).size;
      if (count > 0 && !isLooking()) void notify(this.room, conversation, message, count);
    }
    newest.clear();
  }

  /**
   * Loads the saved ids of a conversation's unread messages. Releases up to 0.6.0 saved a count instead. That many of
   * the latest messages from other devices are then taken to be unread.
   */
  private async load(conversation: Conversation, { count, firstId, ids }: SavedUnread): Promise<void> {
    if (count === 0) return;
    if (ids) return void this.byConversation.set(conversation, new Set(ids));

    const found: Entry["id"][] = [];
    for await (const page of pagesBefore(conversation, undefined)) {
      const messages = page.filter((entry) => isCallStart(entry) || asShown(entry));
      const candidates = messages.filter(({ id, device }) => id >= (firstId ?? 0) && device !== this.room.device);
      found.unshift(...candidates.map(({ id }) => id).filter((id) => !this.idsIn(conversation).has(id)));
      if (found.length >= count) break;
    }

    const all = [...found.slice(-count), ...this.idsIn(conversation)].sort((a, b) => a - b);
    if (all.length > 0) this.byConversation.set(conversation, new Set(all));
  }
}

/** Whether the page is in front of the reader: visible, and in the window that has the focus. */
export function isLooking(): boolean {
  return document.visibilityState === "visible" && document.hasFocus();
}
