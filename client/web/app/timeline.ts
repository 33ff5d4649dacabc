// A window onto the history. The page holds two hundred rows however long the history is, and the window moves as
// the reader scrolls.

import type { Conversation, Entry, Room } from "../src/index.js";
import { Dividers } from "./dividers.js";
import { byId } from "./dom.js";
import { showError } from "./errors.js";
import { hasId, pagesBefore, type Shown } from "./reply.js";
import { createRow, joinRows, quoteFiles, updateRow } from "./rows.js";

/** The window moves by half of its length, when the reader comes this close to one of its edges. */
const WINDOW_ENTRIES = 200;
const EDGE_PIXELS = 600;

/** A reader who is this close to the end is following the conversation. */
const FOLLOW_PIXELS = 60;

/** The line above the unread messages stops this far below the top, which leaves room for the day's line. */
const STOP_PIXELS = 36;

/** The day's line covers this much of the top of the view. */
const DAY_LINE_PIXELS = 26;

/** A row is in sight if the view shows `SIGHT_SHARE` of its first `START_PIXELS`, which fit a heading and a line. */
const START_PIXELS = 55;
const SIGHT_SHARE = 0.8;

/** An entry that the window is to move to. */
export interface Target {
  matches: (entry: Entry) => boolean;
  /** Where its row is to stand in the view. */
  block: "start" | "center";
  /** Called if the history has no such entry. */
  onMissing?: () => void;
}

export class Timeline {
  /** Called when other rows may have come in sight, or the reader may have reached the end or left it. */
  onMove: () => void = () => undefined;

  private readonly scroller = byId("scroller");
  private readonly log = byId("log");
  private readonly dividers = new Dividers();
  private conversation: Conversation;
  private entries: Entry[] = [];
  private rows = new Map<Entry["id"], HTMLElement>();
  /** Where the window has ended after each move upwards. It ends before the last of these, or else with the history. */
  private ends: Entry[] = [];
  /** Where the window is to move with its next update. */
  private target: Target | undefined;
  private isFollowing = true;
  /**
   * Set if following the end must stop before the line above the unread messages leaves the view. It is `loading` until
   * those messages are on the page, since only then is it known whether they fit.
   */
  private unreadStop: "loading" | "shown" | undefined;
  private lastScrollTop = 0;
  private lastRender = Promise.resolve();
  private isRenderDue = false;

  constructor(
    private readonly room: Room,
    private readonly onReply: (message: Shown) => void,
  ) {
    this.conversation = room;
    this.scroller.onscroll = () => this.scrolled();

    // Rows change their height after they have been added, and the view shrinks for a call or a keyboard.
    const resizes = new ResizeObserver(() => {
      this.noticeScrolling();
      if (this.isFollowing) this.scrollTowardsEnd();
      this.onMove();
    });
    resizes.observe(this.log);
    resizes.observe(this.scroller);
  }

  /** Whether new messages appear before the reader's eyes. */
  get isEndInSight(): boolean {
    return this.isFollowing && this.unreadStop !== "loading" && !this.isCovered;
  }

  /** Whether a dialog or a phone's panels hide the history. */
  private get isCovered(): boolean {
    return this.scroller.offsetParent === null || document.querySelector("dialog[open]") !== null;
  }

  get isStoppingAtUnreadLine(): boolean {
    return this.unreadStop !== undefined;
  }

  /** The ids of the entries whose rows start in the view, unless a dialog or a phone's panels cover that. */
  idsInSight(): Set<Entry["id"]> {
    const ids = new Set<Entry["id"]>();
    if (this.isCovered) return ids;

    const view = this.scroller.getBoundingClientRect();
    for (const [id, row] of this.rows) {
      const { top, height } = row.getBoundingClientRect();
      const startPixels = Math.min(height, START_PIXELS);
      const shownPixels = Math.min(top + startPixels, view.bottom) - Math.max(top, view.top + DAY_LINE_PIXELS);
      if (shownPixels >= SIGHT_SHARE * startPixels) ids.add(id);
    }
    return ids;
  }

  /** Whether an entry that is out of sight is above or below the view. An entry outside the window could be either. */
  sideOf(id: Entry["id"]): "above" | "below" | "unknown" {
    const row = this.rows.get(id);
    if (!row) return "unknown";
    const viewTop = this.scroller.getBoundingClientRect().top + DAY_LINE_PIXELS;
    return row.getBoundingClientRect().top < viewTop ? "above" : "below";
  }

  /** Shows a conversation from its first unread message on, or else its end. */
  open(conversation: Conversation, firstUnreadId: Entry["id"] | undefined): void {
    // A scroll that has not been reported yet was meant for the previous conversation.
    this.lastScrollTop = this.scroller.scrollTop;
    this.conversation = conversation;
    this.target = undefined;
    this.isFollowing = true;
    this.show([]);

    this.moveUnreadLine(firstUnreadId);
    this.stopAtUnreadLine();
    this.follow(true);
  }

  /** Goes to the end. Returns the ids of the entries from the top of the former view to there. */
  async showEnd(): Promise<Entry["id"][]> {
    const topId = this.topInSight()?.id;
    this.target = undefined;
    this.passUnreadLine();
    this.follow(true);
    void this.render();
    if (topId === undefined) return [];

    const passed: Entry["id"][] = [];
    for await (const page of pagesBefore(this.conversation, undefined)) {
      passed.push(...idsFrom(topId, page));
      if (page.some(({ id }) => id === topId)) break;
    }
    return passed;
  }

  /** Shows a new entry. Returns whether the view has followed it, which it does not for one that is sorted in above. */
  async showArrival(id: Entry["id"]): Promise<boolean> {
    const topId = this.topInSight()?.id;
    await this.render();
    return this.isEndInSight && idsFrom(topId, this.entries).includes(id);
  }

  /** Moves the window to an entry, and points its row out. */
  goTo(target: Target): void {
    this.target = target;
    void this.render();
  }

  moveUnreadLine(firstUnreadId: Entry["id"] | undefined): void {
    this.dividers.firstUnreadId = firstUnreadId;
    this.dividers.unreadLine.remove();
  }

  /** Keeps new messages from pushing the line of unread ones out of sight. A reader who has scrolled up stays there. */
  stopAtUnreadLine(): void {
    const hasLine = this.dividers.firstUnreadId !== undefined;
    this.unreadStop = this.isFollowing && hasLine ? "loading" : undefined;
    void this.render();
  }

  /** Lets new messages push the line of unread ones out of sight again. */
  passUnreadLine(): void {
    this.unreadStop = undefined;
  }

  /** Brings the window up to date. Reading a page takes time, so one such update runs after the other. */
  render(): Promise<void> {
    if (this.isRenderDue) return this.lastRender;
    this.isRenderDue = true;
    this.lastRender = this.lastRender
      .then(async () => {
        this.isRenderDue = false;
        const { conversation, target } = this;
        if (target) return this.moveTo(target);
        const entries = await this.choose();
        if (conversation !== this.conversation) return;
        this.show(entries);
        this.noteUnreadShown();
        this.onMove();
      })
      .catch((error: unknown) => showError(error));
    return this.lastRender;
  }

  /** Notes that the unread messages are on the page, unless more are waiting to be shown. */
  private noteUnreadShown(): void {
    if (this.unreadStop !== "loading" || this.isRenderDue) return;
    this.unreadStop = this.dividers.unreadLine.isConnected ? "shown" : undefined;
  }

  private get pixelsBelow(): number {
    const { scrollHeight, scrollTop, clientHeight } = this.scroller;
    return scrollHeight - scrollTop - clientHeight;
  }

  /** The browser reports a scroll only with its next frame. Following the end before then would undo it. */
  private noticeScrolling(): void {
    if (this.scroller.scrollTop !== this.lastScrollTop) this.scrolled();
  }

  private scrolled(): void {
    // A view that has stopped at the unread line may be near the end without the reader having moved there.
    const { scrollTop } = this.scroller;
    const isAtEnd = this.pixelsBelow < (scrollTop === this.lastScrollTop ? 1 : FOLLOW_PIXELS);

    // Only moving up ends the following, since a picture that grows also takes the end out of sight for a moment.
    if (isAtEnd && this.ends.length === 0) this.follow(true);
    else if (!isAtEnd && scrollTop < this.lastScrollTop) this.follow(false);

    this.lastScrollTop = scrollTop;
    if (!this.isFollowing && Math.min(scrollTop, this.pixelsBelow) < EDGE_PIXELS) void this.render();
    this.onMove();
  }

  private follow(isFollowing: boolean): void {
    this.isFollowing = isFollowing;
    if (!isFollowing) this.passUnreadLine();
    byId("latest").hidden = isFollowing;
    // A screen reader announces new messages, but not the pages that scrolling adds.
    this.scroller.ariaLive = isFollowing ? "polite" : "off";
    this.onMove();
  }

  /** Moves the window if the reader is near one of its edges, and returns the entries that it should hold. */
  private async choose(): Promise<Entry[]> {
    if (this.isFollowing) {
      const { firstUnreadId } = this.dividers;
      const isWanted = () => this.isStoppingAtUnreadLine && this.dividers.firstUnreadId === firstUnreadId;
      const found = await this.findWindow(({ id }) => id === firstUnreadId, isWanted);
      this.ends = found?.ends ?? [];
      return found?.page ?? this.readPage(undefined);
    }

    // A hidden window has no height, and would seem to be at both of its edges.
    if (this.scroller.offsetParent === null) return this.entries;
    if (this.scroller.scrollTop < EDGE_PIXELS) moveUp(this.ends, this.entries);
    else if (this.pixelsBelow < EDGE_PIXELS) this.ends.pop();

    // Messages that have come meanwhile must not push out what is being read.
    const readId = this.topInSight()?.id ?? Infinity;
    let page = await this.readPage(this.ends.at(-1));
    while (page.every(({ id }) => id > readId) && moveUp(this.ends, page)) {
      page = await this.readPage(this.ends.at(-1));
    }
    return page;
  }

  /** Searches upwards from the end for a window with a matching entry, for as long as that is still wanted. */
  private async findWindow(matches: (entry: Entry) => boolean, isWanted: () => boolean) {
    const { conversation } = this;
    const ends: Entry[] = [];
    while (conversation === this.conversation && isWanted()) {
      const page = await this.readPage(ends.at(-1));
      const entry = page.find(matches);
      if (entry) return { entry, page, ends };
      if (!moveUp(ends, page)) break;
    }
    return undefined;
  }

  private async moveTo(target: Target): Promise<void> {
    const isWanted = () => this.target === target;
    const found = await this.findWindow(target.matches, isWanted);

    // The reader may have asked for something else meanwhile.
    if (!isWanted()) return;
    this.target = undefined;
    if (!found) {
      target.onMissing?.();
      return void this.render();
    }

    const { entry, page, ends } = found;
    this.follow(false);
    this.ends = ends;
    this.show(page);
    const row = this.rows.get(entry.id);
    row?.setAttribute("tabindex", "-1");
    row?.focus({ preventScroll: true });
    row?.scrollIntoView({ block: target.block });
    this.scrolled();
  }

  private readPage(before: Entry | undefined): Promise<Entry[]> {
    return this.conversation.page({ before, limit: WINDOW_ENTRIES });
  }

  /** The first row that the reader can see. Its bottom marks its place, because it may gain or lose its heading. */
  private topInSight(): { id: Entry["id"]; row: HTMLElement; bottom: number } | undefined {
    const edge = this.scroller.getBoundingClientRect().top;
    for (const [id, row] of this.rows) {
      const { bottom } = row.getBoundingClientRect();
      if (bottom > edge) return { id, row, bottom };
    }
    return undefined;
  }

  /** Changes only the rows that differ, and keeps what the reader sees in its place. */
  private show(entries: Entry[]): void {
    this.noticeScrolling();
    const anchor = this.isFollowing ? undefined : this.topInSight();

    const { room, conversation, onReply } = this;
    const onJump = (messageId: string) => this.goTo({ matches: (entry) => hasId(entry, messageId), block: "center" });
    const around = { room, conversation, entries, onReply, onJump };
    const rows = new Map<Entry["id"], HTMLElement>();
    for (const entry of entries) {
      const row = this.rows.get(entry.id) ?? createRow(entry, around);
      updateRow(row, entry, room);
      rows.set(entry.id, row);
    }

    const lines = this.dividers.place(entries);
    quoteFiles(rows, around);
    joinRows(rows, entries, lines);
    const children = [...rows].flatMap(([id, row]) => [...(lines.get(id) ?? []), row]);
    updateChildren(this.log, children);
    this.entries = entries;
    this.rows = rows;

    if (this.isFollowing) return this.scrollTowardsEnd();
    const shift = anchor?.row.isConnected ? anchor.row.getBoundingClientRect().bottom - anchor.bottom : 0;
    if (shift !== 0) this.scrollTo(this.scroller.scrollTop + shift);
  }

  /** Scrolls to the end. If the unread line has to stay in sight and would not, stops following there. */
  private scrollTowardsEnd(): void {
    const { scroller } = this;
    const { unreadLine } = this.dividers;
    this.scrollTo(scroller.scrollHeight);
    if (!this.unreadStop || unreadLine.offsetParent === null) return;

    const overshoot = scroller.getBoundingClientRect().top + STOP_PIXELS - unreadLine.getBoundingClientRect().top;
    if (overshoot > 0) this.scrollTo(scroller.scrollTop - overshoot);
    if (this.pixelsBelow > 1 || this.ends.length > 0) this.follow(false);
  }

  private scrollTo(top: number): void {
    this.scroller.scrollTop = top;
    this.lastScrollTop = this.scroller.scrollTop;
  }
}

/** The ids in a page from `firstId` on, or all of them if the page lacks that entry. */
function idsFrom(firstId: Entry["id"] | undefined, page: Entry[]): Entry["id"][] {
  const ids = page.map(({ id }) => id);
  const place = ids.findIndex((id) => id === firstId);
  return ids.slice(Math.max(place, 0));
}

/** Gives `parent` these children. Those that it has already stay in place, and so keep the focus and the selection. */
function updateChildren(parent: HTMLElement, children: HTMLElement[]): void {
  const wanted = new Set<Element>(children);
  for (const child of [...parent.children]) if (!wanted.has(child)) child.remove();

  let next = parent.firstChild;
  for (const child of children) {
    if (child === next) next = child.nextSibling;
    else parent.insertBefore(child, next);
  }
}

/** Lets the window end in the middle of `page`. Returns false if the history begins within that. */
function moveUp(ends: Entry[], page: Entry[]): boolean {
  const middle = page[WINDOW_ENTRIES / 2];
  if (!middle || page.length < WINDOW_ENTRIES) return false;
  ends.push(middle);
  return true;
}
