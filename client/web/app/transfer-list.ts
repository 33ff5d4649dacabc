// What a transfer's state looks like, and the list above the box for writing. That has the transfers which the user has
// asked for, in all conversations, until they are done, cancelled or dismissed.

import { describeSize } from "../src/size.js";
import { byId, create, setText } from "./dom.js";
import { messageOf } from "./errors.js";
import type { Transfer } from "./transfer.js";

const WAITS = {
  connection: "Waiting for the network",
  "rate-limit": "Waiting up to a minute, because the relay limits the files in a minute",
};

/** Whether a transfer sends or fetches, and the words for it. */
export interface Purpose {
  isUpload: boolean;
  /** What stands before its progress. */
  doing: string;
  /** What stands before the reason for its failure. */
  failure: string;
}

export const FETCHING: Purpose = { isUpload: false, doing: "Fetching", failure: "Not fetched." };

const listed = new Map<Transfer, Purpose>();

// No transfer outlives the page. Leaving also loses the file of an upload that has failed and could be tried again.
addEventListener("beforeunload", (event) => {
  for (const [{ state, mayRetry }, { isUpload }] of listed) {
    if (state.name !== "failed" || (isUpload && mayRetry)) event.preventDefault();
  }
});

export function labelOf({ name, size }: { name: string; size: number }): string {
  return `${name} (${describeSize(size)})`;
}

/** Puts a transfer into the list, unless it is there. It shows from its turn on, so that a long queue takes no room. */
export function list(transfer: Transfer, purpose: Purpose): void {
  if (listed.has(transfer)) return;
  listed.set(transfer, purpose);

  const cancel = create("button", "", "Cancel");
  const dismiss = create("button", "", "Dismiss");
  cancel.onclick = dismiss.onclick = () => transfer.cancel();
  const status = statusView(transfer, purpose);
  status.append(cancel, dismiss);
  const row = create("li", "", create("bdi", "name", labelOf(transfer.file)), status);
  byId("transfer-rows").append(row);

  transfer.watch(() => {
    const { name } = transfer.state;
    row.hidden = name === "queued";
    cancel.hidden = name === "failed";
    cancel.disabled = !transfer.mayCancel;
    dismiss.hidden = name !== "failed";
    if (name === "ended") {
      row.remove();
      listed.delete(transfer);
    }
    renderSummary();
  });
}

/** Ends all transfers in the list, for a page that has to go without asking the user. */
export function cancelTransfers(): void {
  for (const transfer of listed.keys()) transfer.cancel();
}

/** Makes an element that shows a transfer's state, and offers another attempt after a failure. */
export function statusView(transfer: Transfer, { doing, failure }: Purpose): HTMLElement {
  const text = create("span", "gap");
  const bar = Object.assign(create("progress", ""), { ariaLabel: transfer.file.name });
  const retry = create("button", "", "Try again");
  retry.onclick = () => transfer.retry();
  const view = create("div", "transfer small", text, bar, retry);

  transfer.watch(() => {
    const { state } = transfer;
    view.classList.toggle("failed", state.name === "failed");
    // A screen reader announces a failure, but not each step of the progress.
    text.role = state.name === "failed" ? "alert" : null;
    view.ariaLive = state.name === "failed" ? null : "off";
    bar.hidden = state.name !== "running";
    retry.hidden = !transfer.mayRetry;

    if (state.name === "running") {
      bar.value = state.bytes / Math.max(transfer.file.size, 1);
      text.textContent = `${doing} · ${Math.floor(100 * bar.value)} %`;
    } else if (state.name === "failed") {
      text.textContent = `${failure} ${messageOf(state.error)}`;
    } else {
      text.textContent = state.name === "waiting" ? WAITS[state.for] : "";
    }
  });
  return view;
}

/** Shows how many files are still to be sent, and the buttons for all of them and for all failures if there are several. */
function renderSummary(): void {
  byId("transfers").hidden = listed.size === 0;
  const uploads = [...listed].filter(([, { isUpload }]) => isUpload).map(([transfer]) => transfer);
  const unsent = uploads.filter(({ state }) => state.name !== "failed");
  byId("uploading").hidden = unsent.length === 0;
  setText("upload-count", `Sending ${unsent.length === 1 ? "a file" : `${unsent.length} files`}. Keep this page open.`);
  byId("cancel-all").hidden = unsent.length < 2;
  byId("cancel-all").onclick = () => unsent.filter(({ mayCancel }) => mayCancel).forEach((one) => one.cancel());

  const failed = [...listed.keys()].filter(({ state }) => state.name === "failed");
  byId("failures").hidden = failed.length < 2;
  setText("failure-count", `${failed.length} files have failed.`);
  byId("retry-all").hidden = !failed.some(({ mayRetry }) => mayRetry);
  byId("retry-all").onclick = () => failed.forEach((transfer) => transfer.retry());
  byId("dismiss-all").onclick = () => failed.forEach((transfer) => transfer.cancel());
}
