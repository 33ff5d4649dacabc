// How long files are kept, and how much room is left for them: the card that says so and lets a host set the period,
// and each file's date and the button by which a host deletes it.

import type { Attachment, FileExpiry, FileStorage, Room } from "../src/index.js";
import { describeSize } from "../src/size.js";
import { byId, create, setText } from "./dom.js";
import { attempt, messageOf } from "./errors.js";

const DATE = new Intl.DateTimeFormat([], { dateStyle: "medium" });

/** A deletion takes a week, and up to an hour more. It is of no use for a file that goes by then. */
const DELETION_MS = (7 * 24 + 1) * 3600 * 1000;

/** The question for the quota counts against the relay's 50 transfers a minute, so only an open card asks, this often. */
const REFRESH_MS = 15_000;

/** Sets the card up, and returns the function that brings it up to date. */
export function showFiles(room: Room): () => void {
  const card = byId("files", HTMLDetailsElement);
  const choice = byId("period-days", HTMLSelectElement);

  const refresh = () => {
    if (!card.open || document.hidden || room.status !== "online") return;
    room.storage().then(
      (storage) => setText("room-left", describeStorage(storage)),
      (error: unknown) => setText("room-left", messageOf(error)),
    );
  };
  card.ontoggle = refresh;
  setInterval(refresh, REFRESH_MS);

  byId("set-period").onclick = () => {
    const days = choice.value === "" ? undefined : Number(choice.value);
    const question = `Have the relay delete each new file after ${choice.value} days? That cannot be undone for a file that has been sent.`;
    if (days === undefined || confirm(question)) attempt(() => room.expireFiles(days));
  };

  let shownDays: number | undefined;
  let wasOnline = false;
  return () => {
    const { fileExpiry, members, status } = room;
    const isHost = status !== "removed" && members.some((member) => member.device === room.device && member.isHost);
    byId("room").classList.toggle("hosting", isHost);
    setText("period", describePeriod(fileExpiry));

    // The host's choice is left alone until the room's period changes.
    if (fileExpiry.days !== shownDays) select(choice, fileExpiry.days);
    shownDays = fileExpiry.days;

    if (status === "online" && !wasOnline) refresh();
    wasOnline = status === "online";
  };
}

export function hasExpired({ expiresAt = Infinity }: Attachment): boolean {
  return expiresAt <= Date.now();
}

/** Makes the button that deletes a file. Only a host sees it. */
export function deleteButton(room: Room, file: Attachment): HTMLElement {
  const button = create("button", "delete", "Delete");
  button.onclick = () => {
    const question = `Delete ${file.name} from the relay? That takes seven days, and cannot be undone. Members keep the copies that they have saved.`;
    if (!confirm(question)) return;
    button.disabled = true;
    attempt(() => room.deleteFile(file).finally(() => (button.disabled = false)));
  };
  return button;
}

/** Says under a file when it goes, or that it has gone. */
export function showExpiry(row: HTMLElement, file: Attachment): void {
  row.classList.toggle("going", file.isDeletionPending ?? (file.expiresAt ?? Infinity) <= Date.now() + DELETION_MS);

  const text = describeFate(file);
  const note = row.querySelector(".expiry");
  if (text === (note?.textContent ?? "")) return;
  note?.remove();
  if (text) row.querySelector(".bubble")?.append(create("p", "expiry quiet small", text));
}

function describeFate(file: Attachment): string {
  // The date follows from the sender's clock, and so may be any number.
  const date = new Date(file.expiresAt ?? NaN);
  const isDated = !Number.isNaN(date.getTime());
  if (isDated && hasExpired(file)) return `Expired on ${DATE.format(date)}`;
  if (file.isDeletionPending) return "To be deleted a week after a second host has been online";
  return isDated ? `Expires on ${DATE.format(date)}` : "";
}

function describePeriod({ days, isPending }: FileExpiry): string {
  if (days === undefined) return "Are kept for ever";
  return `Expire after ${days} days${isPending ? ", once a second host has been online" : ""}`;
}

function describeStorage({ usedBytes, limitBytes }: FileStorage): string {
  if (limitBytes === undefined) return `${describeSize(usedBytes)} used, without a limit`;
  return `${describeSize(Math.max(0, limitBytes - usedBytes))} of ${describeSize(limitBytes)} left`;
}

/** Selects a period. One that another app has set may be missing from the list, and is then added. */
function select(choice: HTMLSelectElement, days: number | undefined): void {
  const value = String(days ?? "");
  if (![...choice.options].some((option) => option.value === value)) choice.add(new Option(`${value} days`, value));
  choice.value = value;
}
