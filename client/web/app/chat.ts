// The chat: which conversation is open, and the parts of the page that show it.

import type { Conversation, Data, Message, Room } from "../src/index.js";
import { onNotificationClick } from "./alerts.js";
import { isCallStart } from "./call.js";
import { Composer, focusComposer } from "./composer.js";
import { ConversationList } from "./conversations.js";
import { byId, setText } from "./dom.js";
import { attempt, clearError } from "./errors.js";
import { showPanels } from "./people.js";
import { nameRecipients } from "./preview.js";
import { asShown, type Shown } from "./reply.js";
import { saveOpenConversation } from "./saved.js";
import { Timeline } from "./timeline.js";
import { Typists } from "./typing.js";
import { isLooking, Unread } from "./unread.js";

const ARROWS = { above: " ↑", below: " ↓", unknown: "" };

/** Sets the chat up with the conversation `firstId` or else the room, and returns the function that updates it. */
export function showChat(room: Room, savedId: string, firstId: string | undefined): () => void {
  let current = conversationWith(firstId) ?? room;
  /** When the device last came online, in Unix milliseconds. It is infinite while the device is not online. */
  let onlineSince = Infinity;
  /** Whether the reader has missed a message of the open conversation since last looking at its end. */
  let hasMissed = false;
  const followed = new Map<Conversation, Typists>();
  const list = new ConversationList(room, open, (starting) => composer.writeAhead(starting, open));
  const composer = new Composer(room, savedId, () => attempt(skipToEnd));
  const timeline = new Timeline(room, (message) => composer.replyTo(message));
  const unread = new Unread(room, savedId);

  timeline.onMove = renderCounts;
  byId("latest").onclick = () => attempt(skipToEnd);
  // A keyboard that opens must not stop the view at a line whose messages have all been read.
  addEventListener("resize", () => {
    if (!hasMissed) timeline.passUnreadLine();
  });
  addEventListener("focus", renderCounts);
  document.addEventListener("visibilitychange", renderCounts);
  // Closing a dialog uncovers the history. The event does not bubble, so it is captured.
  document.addEventListener("close", renderCounts, { capture: true });
  onNotificationClick(openFromNotification);
  saveOpenConversation(savedId, current.id);
  composer.open(current);
  attempt(() => composer.recoverLines());
  openTimeline();
  void unread.loaded.then(openTimeline);

  function conversationWith(id: string | undefined): Conversation | undefined {
    return [room, ...room.conversations].find((conversation) => conversation.id === id);
  }

  function open(conversation: Conversation): void {
    if (conversation !== current) clearError();
    current = conversation;
    saveOpenConversation(savedId, conversation.id);
    composer.open(conversation);
    openTimeline();
    render();
  }

  function openTimeline(): void {
    const firstUnreadId = unread.firstIn(current);
    timeline.open(current, firstUnreadId);
    hasMissed = firstUnreadId !== undefined;
  }

  function openFromNotification(id: string): void {
    const conversation = conversationWith(id);
    if (!conversation) return;
    showPanels(false);
    if (conversation !== current) open(conversation);
    else if (unread.firstIn(current) !== undefined) openTimeline();
    focusComposer();
  }

  async function skipToEnd(): Promise<void> {
    const conversation = current;
    unread.markRead(conversation, await timeline.showEnd());
    renderCounts();
  }

  function follow(conversation: Conversation): void {
    const typists = new Typists(conversation, () => followed.get(current)?.render());
    const arrived = (entry: Message | Data) => {
      const message = isCallStart(entry) ? { ...entry, text: "Started a call" } : asShown(entry);
      if (message) noteArrival(conversation, message);
      typists.stop(entry.device);
    };
    conversation.on("message", arrived);
    conversation.on("data", arrived);
    followed.set(conversation, typists);
  }

  function noteArrival(conversation: Conversation, message: Shown): void {
    if (conversation !== current) return unread.add(conversation, message);

    const isWatching = isLooking() && timeline.isEndInSight;
    const isBacklog = message.at < onlineSince;
    if (isWatching && !isBacklog) timeline.passUnreadLine();
    else putUnderUnreadLine(message);
    if (!isWatching) return unread.add(conversation, message);

    // A message that the view follows is read, even if a burst carries it out of sight at once.
    void timeline.showArrival(message.id).then((isFollowed) => {
      if (!isFollowed || conversation !== current) unread.add(conversation, message);
      renderCounts();
    });
  }

  function putUnderUnreadLine(message: Shown): void {
    // A backlog comes in parts, and the first may fit the screen and so count as read. The line stays above that.
    const continuesBacklog = isLooking() && timeline.isStoppingAtUnreadLine;
    if (!hasMissed && !continuesBacklog) timeline.moveUnreadLine(message.id);
    hasMissed = true;
    timeline.stopAtUnreadLine();
  }

  function noteConnection(): void {
    const isOnline = room.status === "online";
    const wasOnline = onlineSince !== Infinity;
    if (isOnline === wasOnline) return;
    onlineSince = isOnline ? Date.now() : Infinity;

    // The reader has seen everything so far, so the messages from this outage get a new unread line.
    if (!isOnline && !hasMissed) timeline.passUnreadLine();
  }

  /** Marks the rows in sight as read, if the reader is looking, and shows what remains. */
  function renderCounts(): void {
    const inSight = timeline.idsInSight();
    if (isLooking()) {
      unread.markRead(current, inSight);
      if (timeline.isEndInSight) hasMissed = false;
    }

    unread.publish();
    list.render(current, (conversation) => unread.idsIn(conversation).size);
    renderWayToUnread([...unread.idsIn(current)].filter((id) => !inSight.has(id)));
  }

  /** Shows the button that counts these messages of the open conversation, and leads to the first of them. */
  function renderWayToUnread(ids: number[]): void {
    const [id] = ids;
    byId("to-unread").hidden = id === undefined;
    if (id === undefined) return;

    // A message that the history does not show, such as a repeated one, could never come in sight. So it is marked as
    // read when the button fails to find it.
    const conversation = current;
    const onMissing = () => unread.markRead(conversation, [id]);
    setText("to-unread", `${ids.length} new${ARROWS[timeline.sideOf(id)]}`);
    byId("to-unread").onclick = () => timeline.goTo({ matches: (entry) => entry.id === id, block: "start", onMissing });
  }

  function render(): void {
    if (room.status === "closed") return composer.render();
    noteConnection();
    const all = [room, ...room.conversations];
    if (!all.includes(current)) {
      unread.markRead(current, [...unread.idsIn(current)]);
      // What is typed next must not go to the whole room, unless the user has left on purpose and begun no line.
      const box = byId("text", HTMLTextAreaElement);
      if (box.value || list.leaving !== current) box.blur();
      return open(room);
    }
    for (const conversation of all) if (!followed.has(conversation)) follow(conversation);

    void timeline.render();
    followed.get(current)?.render();
    renderCounts();
    nameRecipients(room, current);
    composer.render();
  }

  return render;
}
