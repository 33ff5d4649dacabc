// The box for writing, which sends to the conversation that is open.

import type { Conversation, Message, Room } from "../src/index.js";
import { byId, keepFocusOff, nameOf } from "./dom.js";
import { attempt, messageOf } from "./errors.js";
import { cancelFiles, confirmFiles } from "./preview.js";
import { excerptOf, sendReply, type Shown } from "./reply.js";
import {
  forgetLines,
  loadAnswered,
  loadDrafts,
  loadLines,
  saveAnswered,
  saveDraft,
  saveLine,
  type Answered,
  type Line,
} from "./saved.js";
import { isDeserted, titleOf } from "./titles.js";
import { signalTyping } from "./typing.js";
import { keepUnsent, missingFrom, showUnsent } from "./unsent.js";
import { upload } from "./uploads.js";

/** The `keyCode` of a key that an input method has taken, such as the Enter that confirms a Japanese word. */
const INPUT_METHOD_KEY = 229;

/** What has been written for a conversation that is still being started. */
interface Ahead {
  /** The lines that are sent once it exists. */
  lines: Line[];
  draft: string;
}

export class Composer {
  private readonly text = byId("text", HTMLTextAreaElement);
  private conversation: Conversation;
  private answered: Answered | undefined;
  /** Set while the box belongs to a conversation that is still being started, and not to the open one. */
  private ahead: Ahead | undefined;

  constructor(
    private readonly room: Room,
    private readonly savedId: string,
    private readonly onSend: () => void,
  ) {
    this.conversation = room;
    const form = byId("compose", HTMLFormElement);
    form.onsubmit = (event) => {
      event.preventDefault();
      attempt(() => this.send());
    };
    this.text.oninput = () => {
      this.keepDraft();
      if (this.text.value && !this.ahead) signalTyping(this.conversation);
    };
    this.text.onkeydown = (event) => {
      if (event.key === "Escape") this.keepAnswered(undefined);
      if (!isSendKey(event)) return;
      event.preventDefault();
      form.requestSubmit();
    };
    // When a click closes a dialog, Chromium gives the box its focus back but no cursor, and drops what is typed.
    this.text.onfocus = () => this.text.setSelectionRange(this.text.selectionStart, this.text.selectionEnd);
    byId("cancel-reply").onclick = () => this.keepAnswered(undefined);

    // The focus stays in the box, and so a phone's keyboard stays open.
    keepFocusOff(byId("send"));
    returnFocusAfterClicks();
    this.acceptFiles();
    showUnsent(savedId);
  }

  private acceptFiles(): void {
    const chooser = byId("picture", HTMLInputElement);
    // A click on a notification can open another conversation while the files are being chosen.
    let chosenFor: Conversation | undefined;
    byId("attach").onclick = () => {
      chosenFor = this.conversation;
      chooser.click();
    };
    chooser.onchange = () => {
      this.sendFiles(chosenFor ?? this.conversation, [...(chooser.files ?? [])]);
      chosenFor = undefined;
      chooser.value = "";
    };

    const offer = (event: Event, files: File[]) => {
      if (files.length === 0) return;
      event.preventDefault();
      if (byId("attach", HTMLButtonElement).disabled) return;
      const { conversation } = this;
      attempt(async () => {
        if (await confirmFiles(files)) this.sendFiles(conversation, files);
      });
    };
    this.text.onpaste = (event) => {
      // An office program copies text together with a picture of it.
      const { files = [], types = [] } = event.clipboardData ?? {};
      if (!(types.includes("text/plain") && types.includes("text/html"))) offer(event, [...files]);
    };
    document.ondrop = (event) => offer(event, [...(event.dataTransfer?.files ?? [])]);
    document.ondragover = (event) => {
      if (event.dataTransfer?.types.includes("Files")) event.preventDefault();
    };
  }

  open(conversation: Conversation): void {
    cancelFiles();
    this.conversation = conversation;
    this.ahead = undefined;
    this.text.value = loadDrafts(this.savedId)[conversation.id] ?? "";
    this.fitHeight();
    this.showAnswered(loadAnswered(this.savedId, conversation.id));
  }

  /** Gives back the lines that an earlier page had taken out of the box, but had not got into a history when it ended. */
  async recoverLines(): Promise<void> {
    const { room, savedId } = this;
    for (const [id, lines] of Map.groupBy(loadLines(savedId), (line) => line.conversationId)) {
      const conversation = [room, ...room.conversations].find((one) => one.id === id);
      const missing = conversation ? await missingFrom(room, conversation, lines) : [];
      forgetLines(savedId, lines);
      if (!conversation) keepUnsent(lines.map(({ text }) => text).join("\n"));
      if (!conversation || missing.length === 0) continue;

      const draft = loadDrafts(savedId)[conversation.id] ?? [];
      saveDraft(
        savedId,
        conversation.id,
        missing
          .map(({ text }) => text)
          .concat(draft)
          .join("\n"),
      );
      saveAnswered(savedId, conversation.id, missing[0]?.answered ?? loadAnswered(savedId, conversation.id));
      if (this.belongsTo(conversation)) this.open(conversation);
    }
  }

  /**
   * Gives the box to a conversation that is being started, and calls `open` once that exists, unless the user has opened
   * another by then. Starting takes a moment, and what is typed in it must not go to the conversation that is still open.
   */
  async writeAhead(starting: Promise<Conversation>, open: (conversation: Conversation) => void): Promise<void> {
    const ahead: Ahead = { lines: [], draft: "" };
    this.ahead = ahead;
    this.text.value = "";
    this.showAnswered(undefined);
    this.render();
    this.text.focus();

    let conversation: Conversation;
    try {
      conversation = await starting;
    } catch (error) {
      this.giveUp(ahead);
      throw error;
    }

    // The conversation may have a draft already, and the user may have opened it by its button meanwhile.
    const otherDraft = loadDrafts(this.savedId)[conversation.id] ?? "";
    saveDraft(this.savedId, conversation.id, otherDraft + ahead.draft);
    if (this.ahead === ahead || this.belongsTo(conversation)) open(conversation);
    await Promise.all(ahead.lines.map((line) => this.deliver(conversation, line)));
  }

  /** Sets aside what was written for a conversation that could not be started, and gives the box back to the open one. */
  private giveUp(ahead: Ahead): void {
    const text = [...ahead.lines.map((line) => line.text), ahead.draft].join("\n");
    forgetLines(this.savedId, ahead.lines);
    if (this.ahead !== ahead) {
      if (text) keepUnsent(text);
      return;
    }

    // The focus goes with the text, because the rest of the line must not go to the open conversation either.
    keepUnsent(text).focus();
    this.open(this.conversation);
    this.render();
  }

  private belongsTo(conversation: Conversation): boolean {
    return conversation === this.conversation && !this.ahead;
  }

  /** Disables the box if nobody would get its message. */
  render(): void {
    const { room } = this;
    const hasStopped = room.status === "removed" || room.status === "closed";
    const isDisabled = hasStopped || (!this.ahead && isDeserted(room, this.conversation));
    for (const id of ["text", "send"]) byId(id).toggleAttribute("disabled", isDisabled);
    // A file would go to the conversation that is still open.
    byId("attach").toggleAttribute("disabled", isDisabled || this.ahead !== undefined);
  }

  replyTo(message: Shown): void {
    const { messageId, name, device } = message;
    this.keepAnswered({ messageId, name, device, excerpt: excerptOf(message) });
    this.text.focus();
  }

  /** Saves the message that a conversation's draft answers, and shows its quotation if that conversation is open. */
  private keepAnswered(answered: Answered | undefined, conversation = this.conversation): void {
    if (conversation === this.conversation) this.showAnswered(answered);
    saveAnswered(this.savedId, conversation.id, answered);
  }

  private showAnswered(answered: Answered | undefined): void {
    this.answered = answered;
    byId("replying").hidden = !answered;
    if (answered) byId("answered").replaceChildren(nameOf(answered), " ", answered.excerpt);
  }

  /**
   * Saves the open conversation's unsent text. Each conversation has its own, so that none goes to the wrong people.
   */
  private keepDraft(): void {
    if (this.ahead) this.ahead.draft = this.text.value;
    else saveDraft(this.savedId, this.conversation.id, this.text.value);
    this.fitHeight();
  }

  /** Fits the box's height to its lines, for the browsers that lack the style `field-sizing`. */
  private fitHeight(): void {
    this.text.rows = this.text.value.split("\n").length;
  }

  /** Sends files. If a message is being answered, the first file that goes out is the answer. */
  private sendFiles(conversation: Conversation, files: File[]): void {
    let answered = conversation === this.conversation ? this.answered : loadAnswered(this.savedId, conversation.id);
    if (answered) this.keepAnswered(undefined, conversation);
    this.onSend();

    const answerWith = async (sent: Message | undefined) => {
      if (!sent || !answered) return;
      const reply = { replyTo: answered.messageId, text: "", fileId: sent.messageId };
      answered = undefined;
      await sendReply(conversation, reply);
    };
    attempt(async () => {
      await Promise.all(upload(this.room, conversation, files).map((sending) => sending.then(answerWith)));

      // If no file has gone out, the message is still to be answered, unless the user has begun something else.
      const isUntouched = conversation === this.conversation && !this.answered && !this.text.value;
      if (answered && isUntouched) this.keepAnswered(answered);
    });
  }

  private async send(): Promise<void> {
    const { answered, conversation } = this;
    const text = this.text.value;
    if (!text.trim()) return;
    const line: Line = { id: crypto.randomUUID(), conversationId: undefined, text, answered, at: Date.now() };
    this.text.value = "";
    this.keepDraft();
    if (this.ahead) {
      this.ahead.lines.push(line);
      saveLine(this.savedId, line);
      return;
    }

    this.keepAnswered(undefined);
    this.onSend();
    await this.deliver(conversation, line);
  }

  /** Sends a line. If that fails, the text goes back into the box, or is set aside if the box has another use by then. */
  private async deliver(conversation: Conversation, line: Line): Promise<void> {
    const { text, answered } = line;
    try {
      // The room's store takes a moment, in which the page may be closed. This copy is saved at once.
      saveLine(this.savedId, { ...line, conversationId: conversation.id });
      await (answered ? sendReply(conversation, { replyTo: answered.messageId, text }) : conversation.send(text));
      forgetLines(this.savedId, [line]);
    } catch (error) {
      // A room that has stopped cannot tell whether it has saved the line. The next page finds that out.
      if (this.room.status === "closed") return;

      // A message that has got into the history is sent when the device is back, and must not be written twice.
      const missing = await missingFrom(this.room, conversation, [line]);
      forgetLines(this.savedId, [line]);
      if (missing.length === 0) throw error;

      // The user may have gone on to another conversation, where the error would seem to be about that one.
      if (!this.belongsTo(conversation)) {
        keepUnsent(text);
        throw new Error(`Not sent to ${titleOf(this.room, conversation)}. ${messageOf(error)}`, { cause: error });
      }
      if (this.text.value) {
        keepUnsent(text);
      } else {
        this.text.value = text;
        this.keepDraft();
        this.keepAnswered(answered);
      }
      throw error;
    }
  }
}

/** Puts the cursor into the box, except on a phone, where the keyboard would cover half of the history. */
export function focusComposer(): void {
  if (matchMedia("(pointer: fine)").matches) byId("text").focus();
}

/**
 * Gives the box the focus after a click on a button or a link. Otherwise a typed line would go nowhere, and each of its
 * spaces would press the button again. A press of a key counts no clicks, and leaves the focus where it is.
 */
function returnFocusAfterClicks(): void {
  const refocus = ({ detail: clickCount, target }: MouseEvent) => {
    if (clickCount > 0 && target instanceof Element && target.closest("button, summary, a")) focusComposer();
  };
  // A dialog that the click opens gives the focus back to where it was before. A box that the click enables or uncovers
  // can take it only afterwards.
  document.addEventListener("click", refocus, { capture: true });
  document.addEventListener("click", refocus);
}

/** A phone's keyboard has no Shift+Enter, so there Enter makes a new line, and the button sends. */
function isSendKey(event: KeyboardEvent): boolean {
  // Safari ends the composition before it reports the key, so only the key's code shows what it was for.
  // eslint-disable-next-line @typescript-eslint/no-deprecated
  if (event.key !== "Enter" || event.isComposing || event.keyCode === INPUT_METHOD_KEY) return false;
  if (event.ctrlKey || event.metaKey) return true;
  return !event.shiftKey && !matchMedia("(pointer: coarse)").matches;
}
