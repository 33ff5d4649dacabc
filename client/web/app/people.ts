// The list of members, and what a host does with it: inviting, promoting, removing and readmitting.

import type { Member, OpenInvite, Readmission, Room } from "../src/index.js";
import { avatarOf, byId, create, nameOf, replaceKeepingFocus, setText, shortKeyOf } from "./dom.js";
import { attempt } from "./errors.js";

/** What a member's row says while a host's order waits for the relay. */
const ORDERS = {
  removal: "To be removed once this device reaches the relay. Can still read until then.",
  promotion: "To be made a host once this device reaches the relay.",
};

/** Sets the list up, and returns the function that brings it up to date. */
export function showPeople(room: Room): () => void {
  const invite = byId("invite", HTMLButtonElement);
  let isInviting = false;
  const inviteOnce = (host: boolean) => {
    if (isInviting) return;
    isInviting = true;
    attempt(() => showInvite(room, host).finally(() => (isInviting = false)));
  };
  invite.onclick = () => inviteOnce(false);
  for (const id of ["invite-host", "add-host"]) byId(id).onclick = () => inviteOnce(true);

  // The warning comes back at the next start, for as long as it is true.
  let isWarningPutOff = false;
  byId("add-host-later").onclick = () => {
    isWarningPutOff = true;
    byId("only-host").hidden = true;
  };

  for (const button of document.querySelectorAll<HTMLElement>("[data-copy]")) {
    const field = byId(button.dataset.copy ?? "", HTMLInputElement);
    button.onclick = () => {
      field.select();
      attempt(() => navigator.clipboard.writeText(field.value));
    };
  }

  byId("toggle-panels").hidden = false;
  byId("toggle-panels").onclick = () => showPanels(!byId("room").classList.contains("panels"));

  let shown = "";
  return () => {
    const { members, invites, readmissions } = room;
    const isHost =
      members.some((member) => member.device === room.device && member.isHost) && room.status !== "removed";
    invite.hidden = !isHost;
    byId("only-host").hidden = isWarningPutOff || !isHost || members.filter((member) => member.isHost).length > 1;
    setText("count", `${members.filter((member) => member.isOnline).length} of ${members.length} online`);
    setText("safety-code", room.safetyCode);

    // The rows are replaced only when they differ, because a click on a replaced button is lost.
    const current = JSON.stringify([members, invites, readmissions, isHost]);
    if (current === shown) return;
    shown = current;
    const rows = members.map((member) => memberRow(room, member, isHost));
    replaceKeepingFocus("members", rows);
    byId("invites").replaceChildren(...invites.map((open) => inviteRow(room, open)));
    byId("readmissions").replaceChildren(...readmissions.map((request) => readmissionRow(room, request)));
  };
}

/** Switches a phone between the chat and the panels beside it. A wide screen shows both. */
export function showPanels(areShown: boolean): void {
  byId("room").classList.toggle("panels", areShown);
  setText("toggle-panels", areShown ? "Chat" : "People");
}

function memberRow(room: Room, member: Member, isHost: boolean): HTMLElement {
  const isSelf = member.device === room.device;
  const presence = member.isOnline ? "online" : "away";
  const activity = member.isInCall ? "in call" : presence;
  const facts = [isSelf ? "you" : activity, ...(member.isHost ? ["host"] : []), shortKeyOf(member)];
  const label = create("span", "gap", nameOf(member), create("span", "key quiet", facts.join(" · ")));
  if (member.pending) label.append(create("span", "key ordered", ORDERS[member.pending]));

  const row = create("li", `bar ${presence}`, avatarOf(member), label);
  if (isHost && !member.isHost && !member.pending) {
    const promote = create("button", "", "Make host");
    promote.id = `promote-${member.device}`;
    promote.ariaLabel = `Make host: ${member.name}`;
    promote.onclick = () => {
      const question = `Make ${member.name} a host? A host can invite and remove anybody, and stays one until its removal.`;
      if (confirm(question)) attempt(() => room.makeHost(member.device));
    };
    row.append(promote);
  }
  if (isHost && !isSelf && member.pending !== "removal") {
    const remove = create("button", "", "Remove");
    remove.id = `remove-${member.device}`;
    remove.ariaLabel = `Remove ${member.name}`;
    remove.onclick = () => confirmRemoval(room, member);
    row.append(remove);
  }
  return row;
}

function inviteRow(room: Room, invite: OpenInvite): HTMLElement {
  const issuer = room.members.find(({ device }) => device === invite.issuer)?.name ?? "";
  const until = new Date(invite.expiresAt).toLocaleString([], { dateStyle: "medium", timeStyle: "short" });
  const facts = create("span", "key quiet", "by ", create("bdi", "", issuer), ` · until ${until}`);

  const cancel = create("button", "", "Cancel");
  cancel.ariaLabel = `Cancel the invite that is valid until ${until}`;
  cancel.onclick = () => attempt(() => room.cancelInvite(invite.id));
  return create("li", "bar", create("span", "gap", invite.host ? "Invite for a host" : "Invite", facts), cancel);
}

function readmissionRow(room: Room, request: Readmission): HTMLElement {
  const text = create("span", "gap", nameOf(request), " asks to be let back in.");
  const review = create("button", "primary", "Review");
  review.onclick = () => confirmReadmission(room, request);
  return create("li", "bar", text, review);
}

function confirmReadmission(room: Room, request: Readmission): void {
  const dialog = byId("readmission", HTMLDialogElement);
  byId("readmission-title").replaceChildren("Let ", create("bdi", "", request.name), " back in?");
  setText("readmission-code", request.code);

  const names = room.members.filter(({ device }) => request.removes.includes(device)).map(({ name }) => name);
  setText(
    "readmission-removes",
    names.length > 0 ? `This also removes ${names.join(", ")}, as that device has seen happen.` : "",
  );
  dialog.returnValue = "";
  dialog.onclose = () => {
    if (dialog.returnValue === "readmit") attempt(() => room.readmit(request.device));
  };
  dialog.showModal();
}

async function showInvite(room: Room, host: boolean): Promise<void> {
  const dialog = byId("invitation", HTMLDialogElement);
  dialog.close();
  setText("invite", "Inviting…");
  const { link, code } = await room.invite({ host }).finally(() => setText("invite", "Invite"));

  setText("invitation-title", host ? "Invite a host, who can invite and remove others" : "Invite a device");
  byId("invite-host").hidden = host;
  byId("invite-link", HTMLInputElement).value = `${location.origin}${location.pathname}#${link}`;
  byId("invite-code", HTMLInputElement).value = code;
  byId("local-invite").hidden = ![location.href, link].some(isLocal);
  dialog.showModal();
}

/** Whether an address leads to the computer on which it is opened. */
function isLocal(address: string): boolean {
  return /^((.+\.)?localhost\.?|127\.[\d.]+|0\.0\.0\.0|\[::1?\])$/.test(new URL(address).hostname);
}

function confirmRemoval(room: Room, member: Member): void {
  const dialog = byId("removal", HTMLDialogElement);
  byId("removal-title").replaceChildren("Remove ", create("bdi", "", member.name), ` (${shortKeyOf(member)})?`);

  const admitted = room.admittedBy(member.device).map((other) => `${other.name} (${shortKeyOf(other)})`);
  const guests = `This device has let in ${admitted.join(", ")}. They remain members unless you remove them too.`;
  setText("removal-guests", admitted.length > 0 ? guests : "");
  byId("removal-invites").hidden = !member.isHost;
  dialog.returnValue = "";
  dialog.onclose = () => {
    if (dialog.returnValue === "remove") attempt(() => room.remove(member.device));
  };
  dialog.showModal();
}
