// The list of conversations, and starting and leaving one.

import type { Conversation, Room } from "../src/index.js";
import { focusComposer } from "./composer.js";
import { byId, create, nameOf, replaceKeepingFocus, setText, shortKeyOf } from "./dom.js";
import { attempt } from "./errors.js";
import { goneFrom, isDeserted, isNameOfRoom, namesOf, othersIn, titleOf, titlesOf, type Title } from "./titles.js";

function buttonIdOf({ id }: Conversation): string {
  return `conversation-${id}`;
}

export class ConversationList {
  /** The conversation that the user has last chosen to leave. */
  leaving: Conversation | undefined;
  private shown = "";

  constructor(
    private readonly room: Room,
    private readonly open: (conversation: Conversation) => void,
    private readonly openOnceStarted: (starting: Promise<Conversation>) => Promise<void>,
  ) {
    byId("new-conversation").onclick = () => this.askForMembers();
    // Enter presses a form's first submit button, so this one is none.
    byId("cancel-start").onclick = () => byId("starting", HTMLDialogElement).close();
  }

  render(current: Conversation, unreadIn: (conversation: Conversation) => number): void {
    const { room } = this;
    const focused = document.activeElement;
    const leave = byId("leave-conversation");
    leave.hidden = current.name === "";
    leave.onclick = () => {
      if (!confirm(`Leave “${titleOf(room, current)}” for good? You will no longer see its messages.`)) return;
      this.leaving = current;
      attempt(() => current.leave());
    };
    byId("new-conversation").hidden = room.members.length === 0 || room.status === "removed";

    // A name is whatever its starter has chosen, so the page always says who can read.
    byId("circle").hidden = current === room;
    byId("readers").replaceChildren(create("bdi", "", namesOf(current.members)));

    const gone = goneFrom(room, current);
    byId("deserted").hidden = !isDeserted(room, current);
    setText("gone", namesOf(gone));
    setText("has-gone", gone.length === 1 ? "has" : "have");

    const all = [room, ...room.conversations];
    this.renderButtons(current, unreadIn);

    // A narrow screen cannot show all buttons, so one that is always in sight leads to the unread ones.
    const unread = all.filter((one) => one !== current && unreadIn(one) > 0);
    const list = byId("conversations");
    setText("next-unread", `${unread.length} unread`);
    byId("next-unread").hidden = unread.length === 0 || list.scrollWidth <= list.clientWidth;
    byId("next-unread").onclick = () => this.open(unread[0] ?? current);

    // The button that has led to this conversation may be hidden now, and the keyboard would start over at the top.
    if (focused?.closest("[hidden]") && focused.closest("#chat > nav, #circle")) byId(buttonIdOf(current)).focus();
  }

  /** The buttons are replaced only when they differ, because a click on a replaced button is lost. */
  private renderButtons(current: Conversation, unreadIn: (one: Conversation) => number): void {
    const titles = [...titlesOf(this.room)];
    const state = JSON.stringify([current.id, titles.map(([one, title]) => [one.id, title, unreadIn(one)])]);
    if (state === this.shown) return;
    this.shown = state;
    const buttons = titles.map(([one, title]) => this.button(one, title, one === current, unreadIn(one)));
    replaceKeepingFocus("conversations", buttons);
    document.querySelector("#conversations [aria-current]")?.scrollIntoView({ block: "nearest", inline: "nearest" });
  }

  private button(conversation: Conversation, title: Title, isCurrent: boolean, unread: number): HTMLElement {
    const button = create("button", "", create("bdi", "name", title.name));
    // A long name is cut short, but not its note.
    if (title.note) button.append(" ", create("span", "quiet small", title.note));
    button.id = buttonIdOf(conversation);
    if (unread > 0) button.append(create("span", "badge good", String(unread)));
    if (isCurrent) button.ariaCurrent = "true";
    button.onclick = () => this.open(conversation);
    return button;
  }

  private askForMembers(): void {
    const { room } = this;
    const dialog = byId("starting", HTMLDialogElement);
    const name = byId("conversation-name", HTMLInputElement);
    const choices = othersIn(room, room).map((member) => {
      const facts = `${member.isOnline ? "online" : "away"} · ${shortKeyOf(member)}`;
      const box = Object.assign(create("input", ""), { type: "checkbox", value: member.device });
      return create("label", "bar", box, nameOf(member), create("span", "key quiet", facts));
    });
    byId("candidates").replaceChildren(...choices);

    name.value = "";
    dialog.oninput = () => {
      byId("start").toggleAttribute("disabled", !name.value.trim() && !dialog.querySelector(":checked"));
      name.setCustomValidity(isNameOfRoom(name.value) ? "That is the name of the whole room. Choose another." : "");
    };
    dialog.dispatchEvent(new Event("input"));

    // The dialog's `close` event would come too late for a line that is typed at once.
    dialog.onsubmit = (event) => {
      event.preventDefault();
      dialog.close();
      const devices = [...dialog.querySelectorAll<HTMLInputElement>("input:checked")].map(({ value }) => value);

      // Only a direct message goes without a name.
      const title = name.value.trim() || (devices.length === 1 ? "" : "Untitled");
      attempt(() => this.openOnceStarted(room.startConversation(devices, title)));
    };

    // A dialog returns the focus to where it was. On New, a space in a typed line would open the dialog again.
    focusComposer();
    dialog.showModal();
  }
}
