// Catches what is typed before the box for writing is there. Otherwise the start of a line would be dropped and its rest
// sent, which can turn its meaning round.
//
// The field for that has the focus from the page's first paint, before any script runs. No page gets the keys before
// then, so a line that has been caught may lack its start, and never goes into the box.

import { byId } from "./dom.js";

/** However quickly the page loads, the field listens for this long, which spans the pause between two keys of a line. */
const LISTENING_MS_MIN = 400;

const field = byId("early-keys", HTMLTextAreaElement);

/** Resolves when the field would have caught a key of somebody who is in the middle of a line. */
export const hasListened = new Promise((resolve) => setTimeout(resolve, LISTENING_MS_MIN));

export function catchKeys(): void {
  field.hidden = false;
  field.focus();
}

/** Stops catching keys, and returns what has been typed. The caller must give the focus to another element. */
export function takeCaughtKeys(): string {
  const text = field.value.trim() ? field.value : "";
  field.value = "";
  field.hidden = true;
  return text;
}
