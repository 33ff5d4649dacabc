// Text that has not been sent: how to tell that it has not, and the place for it if it has no box for writing to go back
// to. Nothing is sent from there, so it cannot reach the wrong people.

import type { Conversation, Room } from "../src/index.js";
import { byId } from "./dom.js";
import { asShown, pagesBefore, type Shown } from "./reply.js";
import { loadSetAside, saveSetAside, type Line } from "./saved.js";

/** Returns those of a conversation's lines that have not got into its history, and so will never be sent. */
export async function missingFrom(room: Room, conversation: Conversation, lines: Line[]): Promise<Line[]> {
  const since = Math.min(...lines.map(({ at }) => at));
  const written: Shown[] = [];
  for await (const page of pagesBefore(conversation, undefined)) {
    if (page.every(({ at }) => at < since)) break;
    // A pending message may have the key that this device had before a readmission.
    const messages = page.flatMap((entry) => asShown(entry) ?? []);
    written.unshift(...messages.filter(({ device, pending }) => pending || device === room.device));
  }

  // Lines can be alike, so each message stands for only one.
  const missing: Line[] = [];
  for (const line of lines) {
    const place = written.findIndex(
      ({ text, at }) => text.toWellFormed() === line.text.toWellFormed() && at >= line.at,
    );
    if (place < 0) missing.push(line);
    else written.splice(place, 1);
  }
  return missing;
}

/** Sets the place up, with the text that an earlier page has left there. */
export function showUnsent(savedId: string): void {
  const field = byId("unsent-text", HTMLTextAreaElement);
  field.value = loadSetAside(savedId);
  byId("unsent").hidden = field.value === "";
  field.oninput = () => saveSetAside(savedId, field.value);
  byId("dismiss-unsent").onclick = () => {
    field.value = "";
    byId("unsent").hidden = true;
    saveSetAside(savedId, "");
  };
}

/** Adds `text` to what is shown until the user dismisses it. Returns its field, with the cursor at the end. */
export function keepUnsent(text: string): HTMLElement {
  const field = byId("unsent-text", HTMLTextAreaElement);
  field.value += field.value ? `\n${text}` : text;
  byId("unsent").hidden = false;
  field.dispatchEvent(new Event("input"));
  return field;
}
