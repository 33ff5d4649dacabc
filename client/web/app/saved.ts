// What the app keeps in `localStorage` about the devices in this browser. Their keys and histories are in their stores.

/** The key of the name with which a device has joined is this prefix, followed by the device's id. */
const NAME = "drover-device-";
const UNREAD = "drover-unread-";
const FIRST_UNREAD = "drover-first-unread-";
const UNREAD_IDS = "drover-unread-ids-";
const DRAFTS = "drover-drafts-";
const LEAVING = "drover-leaving-";
const OPEN = "drover-open-";
const LAST_USED = "drover-last-device";

/**
 * A draft's quotation is saved under its conversation's id with this suffix. It is stored among the drafts, so that earlier
 * releases erase it too.
 */
const ANSWERED = "-answered";

/** The lines on their way into a history, and the text that has been set aside, are among the drafts for the same reason. */
const ENTERED = "entered";
const SET_ASIDE = "set-aside";

/** A conversation's unread messages. Releases up to 0.6.0 read and save only their count and the id of the first. */
export interface SavedUnread {
  count: number;
  firstId: number | undefined;
  ids: number[] | undefined;
}

/** The message that a draft answers, as the box for writing shows it. */
export interface Answered {
  messageId: string;
  name: string;
  device: string;
  excerpt: string;
}

/** A line that has left the box for writing, and that may not be in a history yet. */
export interface Line {
  id: string;
  /** It is missing while the conversation is still being started. */
  conversationId: string | undefined;
  text: string;
  answered: Answered | undefined;
  /** When it left the box, in Unix milliseconds. */
  at: number;
}

export function savedDevices(): { id: string; name: string }[] {
  const keys = Object.keys(localStorage).filter((key) => key.startsWith(NAME));
  return keys.map((key) => ({ id: key.slice(NAME.length), name: localStorage.getItem(key) ?? "" }));
}

export function noteJoined(id: string, name: string): void {
  localStorage.setItem(NAME + id, localStorage.getItem(NAME + id) ?? name);
}

export function lastUsedId(): string | undefined {
  return localStorage.getItem(LAST_USED) ?? undefined;
}

export function noteUsed(id: string): void {
  localStorage.setItem(LAST_USED, id);
}

export function loadUnread(id: string, conversation: string): SavedUnread {
  const load = (prefix: string) =>
    (JSON.parse(localStorage.getItem(prefix + id) ?? "{}") as Record<string, unknown>)[conversation];
  const count = (load(UNREAD) ?? 0) as number;
  const firstId = load(FIRST_UNREAD) as number | undefined;
  const ids = load(UNREAD_IDS) as number[] | undefined;

  // The ids are out of date if an earlier release has run since they were saved.
  const areCurrent = ids?.length === count && ids[0] === firstId;
  return { count, firstId, ids: areCurrent ? ids : undefined };
}

export function saveUnread(id: string, byConversation: Map<{ id: string }, Set<number>>): void {
  const toJson = (valueOf: (ids: number[]) => unknown) =>
    JSON.stringify(Object.fromEntries([...byConversation].map(([{ id }, ids]) => [id, valueOf([...ids])])));
  keep(
    UNREAD,
    id,
    toJson((ids) => ids.length),
  );
  keep(
    FIRST_UNREAD,
    id,
    toJson((ids) => ids[0]),
  );
  keep(
    UNREAD_IDS,
    id,
    toJson((ids) => ids),
  );
}

/** The unsent texts, by the ids of their conversations. */
export function loadDrafts(id: string): Record<string, string> {
  return JSON.parse(localStorage.getItem(DRAFTS + id) ?? "{}") as Record<string, string>;
}

export function saveDraft(id: string, conversation: string, text: string): void {
  keep(DRAFTS, id, JSON.stringify({ ...loadDrafts(id), [conversation]: text || undefined }));
}

export function loadAnswered(id: string, conversation: string): Answered | undefined {
  const json = loadDrafts(id)[conversation + ANSWERED];
  return json ? (JSON.parse(json) as Answered) : undefined;
}

export function saveAnswered(id: string, conversation: string, answered: Answered | undefined): void {
  saveDraft(id, conversation + ANSWERED, answered ? JSON.stringify(answered) : "");
}

/** The lines that `saveLine` has saved and `forgetLines` has not erased, oldest first. */
export function loadLines(id: string): Line[] {
  return JSON.parse(loadDrafts(id)[ENTERED] ?? "[]") as Line[];
}

/** Saves a copy of a line, if there is room. The history has another store, so the line can be sent without the copy. */
export function saveLine(id: string, line: Line): void {
  const others = loadLines(id).filter((other) => other.id !== line.id);
  try {
    saveDraft(id, ENTERED, JSON.stringify([...others, line]));
  } catch (error) {
    if (!(error instanceof DOMException && error.name === "QuotaExceededError")) throw error;
  }
}

export function forgetLines(id: string, lines: Line[]): void {
  const rest = loadLines(id).filter((saved) => !lines.some((line) => line.id === saved.id));
  saveDraft(id, ENTERED, rest.length > 0 ? JSON.stringify(rest) : "");
}

export function loadSetAside(id: string): string {
  return loadDrafts(id)[SET_ASIDE] ?? "";
}

export function saveSetAside(id: string, text: string): void {
  saveDraft(id, SET_ASIDE, text);
}

/** The id of the conversation that was last open. Releases up to 0.12.0 saved it only for the tab. */
export function loadOpenConversation(id: string): string | undefined {
  return localStorage.getItem(OPEN + id) ?? sessionStorage.getItem(OPEN + id) ?? undefined;
}

export function saveOpenConversation(id: string, conversation: string): void {
  keep(OPEN, id, conversation);
}

export function isLeaving(id: string): boolean {
  return localStorage.getItem(LEAVING + id) === "true";
}

export function noteLeaving(id: string, isAsked: boolean): void {
  keep(LEAVING, id, String(isAsked));
}

export function forgetDevice(id: string): void {
  for (const prefix of [NAME, UNREAD, FIRST_UNREAD, UNREAD_IDS, DRAFTS, LEAVING, OPEN])
    localStorage.removeItem(prefix + id);
  sessionStorage.removeItem(OPEN + id);
  if (lastUsedId() === id) localStorage.removeItem(LAST_USED);
}

/** Saves a value for a device, unless the device has been erased: its page must then leave nothing behind. */
function keep(prefix: string, id: string, value: string): void {
  if (localStorage.getItem(NAME + id) !== null) localStorage.setItem(prefix + id, value);
}
