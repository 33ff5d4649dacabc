// The place for text that could not be sent, and that has no box for writing to go back to. Nothing is sent from here,
// so it cannot reach the wrong people.

import { byId } from "./dom.js";

/** Adds `text` to what is shown until the user dismisses it. Returns its field, with the cursor at the end. */
export function keepUnsent(text: string): HTMLElement {
  const field = byId("unsent-text", HTMLTextAreaElement);
  field.value += field.value ? `\n${text}` : text;
  byId("unsent").hidden = false;
  byId("dismiss-unsent").onclick = () => {
    field.value = "";
    byId("unsent").hidden = true;
  };
  return field;
}
