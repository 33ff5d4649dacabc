// The chat: which conversation is open, and the parts of the page that show it.

import type { Conversation, Data, Message, Room } from "../src/index.js";
import { isCallStart } from "./call.js";
import { Composer } from "./composer.js";
import { ConversationList } from "./conversations.js";
import { byId } from "./dom.js";
import { asShown, type Shown } from "./reply.js";
import { Timeline } from "./timeline.js";
import { Typists } from "./typing.js";
import { isLooking, Unread } from "./unread.js";

/** Sets the chat up, and returns the function that brings it up to date. */
export function showChat(room: Room, savedId: string): () => void {
  let current: Conversation = room;
  /** When the device last came online, in Unix milliseconds. It is infinite while the device is not online. */
  let onlineSince = Infinity;
  const followed = new Map<Conversation, Typists>();
  const list = new ConversationList(room, open);
  const composer = new Composer(room, savedId, () => timeline.showEnd());
  const timeline = new Timeline(room, (message) => composer.replyTo(message));
  const unread = new Unread(room, savedId, () => (timeline.isEndInSight ? current : undefined), renderCounts);
  timeline.onMove = renderCounts;
  byId("latest").onclick = () => timeline.showEnd();
  timeline.open(room, unread.firstIn(room));

  function open(conversation: Conversation): void {
    current = conversation;
    composer.open(conversation);
    timeline.open(conversation, unread.firstIn(conversation));
    render();
  }

  function follow(conversation: Conversation): void {
    const typists = new Typists(conversation, () => followed.get(current)?.render());
    const arrived = (entry: Message | Data) => {
      const message = isCallStart(entry) ? { ...entry, text: "Started a call" } : asShown(entry);
      if (message) unread.add(conversation, message);
      if (message && conversation === current) markIfMissed(message);
      typists.stop(entry.device);
    };
    conversation.on("message", arrived);
    conversation.on("data", arrived);
    followed.set(conversation, typists);
  }

  /** Puts a message of the open conversation under the line of unread ones, unless the reader has watched it come. */
  function markIfMissed(message: Shown): void {
    const isBacklog = message.at < onlineSince;
    if (!isBacklog && isLooking() && timeline.isEndInSight) return timeline.passUnreadLine();

    // A backlog comes in parts, and the first may fit the screen and so count as read. The line stays above that.
    const continuesBacklog = isLooking() && timeline.isStoppingAtUnreadLine;
    if (unread.countIn(current) === 1 && !continuesBacklog) timeline.moveUnreadLine(message.id);
    timeline.stopAtUnreadLine();
  }

  function noteConnection(): void {
    const isOnline = room.status === "online";
    const wasOnline = onlineSince !== Infinity;
    if (isOnline === wasOnline) return;
    onlineSince = isOnline ? Date.now() : Infinity;

    // If all has been read, what is missed from now on gets a line of its own.
    if (!isOnline && unread.countIn(current) === 0) timeline.passUnreadLine();
  }

  function renderCounts(): void {
    unread.render(current);
    list.render(current, (conversation) => unread.countIn(conversation));
  }

  function render(): void {
    if (room.status === "closed") return disable(true);
    noteConnection();
    const all = [room, ...room.conversations];
    if (!all.includes(current)) {
      unread.forget(current);
      return open(room);
    }
    for (const conversation of all) if (!followed.has(conversation)) follow(conversation);

    timeline.render();
    followed.get(current)?.render();
    renderCounts();
    disable(room.status === "removed");
  }

  return render;
}

function disable(isDisabled: boolean): void {
  for (const id of ["text", "send", "attach"]) byId(id).toggleAttribute("disabled", isDisabled);
}
