// The room's state and its problem, as the page shows them.

import type { Room } from "../src/index.js";
import { byId, setText } from "./dom.js";
import { clearRetryableError } from "./errors.js";
import { isLeaving } from "./saved.js";

const TONES = { online: "good", connecting: "warn", waiting: "warn", removed: "bad", closed: "bad" };
const HAS_LEFT = "You have left the room. To come back, ask a host for a new invite.";

/** For how long the button says that it is trying. If the relay refuses again, nothing else on the page changes. */
const TRYING_MS = 1000;

/** Sets the status up, and returns the function that brings it up to date. */
export function showStatus(room: Room, savedId: string): () => void {
  const badge = byId("status");
  let wasOnline = false;

  // An installed app has no button of the browser for this.
  byId("restart").onclick = () => location.reload();

  byId("reconnect").onclick = () => {
    room.reconnect();
    setText("reconnect", "Trying…");
    setTimeout(() => setText("reconnect", "Reconnect"), TRYING_MS);
  };

  return () => {
    const { status, problem } = room;
    if ((status === "online" && !wasOnline) || status === "removed") clearRetryableError();
    wasOnline = status === "online";

    // A host carries out a wish to leave by removing the device, so the library's word for both is the same.
    const hasLeft = status === "removed" && isLeaving(savedId);
    badge.hidden = hasLeft;
    badge.className = `badge ${TONES[status]}`;
    setText("status", status);
    setText("problem", hasLeft ? HAS_LEFT : (problem?.message ?? ""));
    byId("problem").classList.toggle("warn", hasLeft || TONES[status] !== "bad");
    // Only after a refusal does the library pause for more than a few seconds.
    byId("reconnect").hidden = status !== "connecting" || problem?.code !== "refused";
    byId("stopped").hidden = problem?.code !== "store-failed";
  };
}
