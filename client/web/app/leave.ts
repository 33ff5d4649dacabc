// Leaving the room, and erasing what this browser holds of it.

import { browserStore, type Room } from "../src/index.js";
import { showTotal, withdrawNotifications } from "./alerts.js";
import { byId } from "./dom.js";
import { attempt } from "./errors.js";
import { forgetDevice, isLeaving, noteLeaving } from "./saved.js";
import { cancelTransfers } from "./transfer-list.js";

/** Sets the buttons up, and returns the function that brings them up to date. */
export function showLeaving(room: Room, savedId: string): () => void {
  // Leaving takes until a host is online, and somebody at a borrowed computer cannot wait for that to erase it.
  async function leave(): Promise<void> {
    noteLeaving(savedId, true);
    render();
    try {
      await room.leave();
    } catch (error) {
      // Unless the library has refused, the next page asks again.
      if (room.status !== "closed") noteLeaving(savedId, false);
      render();
      throw error;
    }
  }

  function render(): void {
    const isOut = room.status === "removed";
    byId("left-behind").hidden = !isOut && !isLeaving(savedId);
    byId("leaving").hidden = isOut;
    byId("leave-room", HTMLButtonElement).disabled = isLeaving(savedId);
  }

  byId("leave-room").onclick = () => {
    const question = "Leave the room for good? You would need a new invite to come back.";
    if (
      confirm(
        `${question} The texts stay in this browser until you erase them, but pictures and files can no longer be fetched.`,
      )
    )
      attempt(leave);
  };
  byId("erase").onclick = byId("erase-now").onclick = () =>
    attempt(async () => {
      const question = ["Erase this device's keys and history from this browser? That cannot be undone."];
      if (await hasUnsent(room)) question.push("Some of your messages have not been sent yet, and would be lost.");
      if (confirm([...question, consequenceFor(room)].join(" ").trim())) await erase(room, savedId);
    });
  if (isLeaving(savedId)) attempt(leave);
  return render;
}

/**
 * Whether a message is still pending. Read errors are ignored, so that a device whose store has failed can be erased.
 */
async function hasUnsent(room: Room): Promise<boolean> {
  const pages = await Promise.all([room, ...room.conversations].map((one) => one.page().catch(() => [])));
  return pages.flat().some((entry) => "pending" in entry && entry.pending);
}

function consequenceFor(room: Room): string {
  if (room.status === "removed") return "";
  const hosts = room.members.filter(({ isHost }) => isHost);
  if (hosts.length === 1 && hosts[0]?.device === room.device) {
    return "This device is the room's only host, so nobody could be invited or removed any more.";
  }
  return "It stays in the list of people until a host removes it.";
}

async function erase(room: Room, savedId: string): Promise<void> {
  cancelTransfers();
  await room.close();
  const store = browserStore(savedId);
  try {
    await store.open();
    await store.clear();
  } finally {
    await store.close();
  }

  // The device is forgotten last, so that an erasure that was interrupted can be repeated.
  showTotal(0);
  await withdrawNotifications(() => []);
  forgetDevice(savedId);
  location.replace("#rooms");
}
