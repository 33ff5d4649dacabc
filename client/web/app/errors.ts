// The line that says why the user's last action has failed, for as long as that is of use.

import { RoomError } from "../src/index.js";
import { byId, setText } from "./dom.js";

export function messageOf(error: unknown): string {
  return error instanceof Error ? error.message : String(error);
}

/** Runs something that the user has asked for, and shows its failure. */
export function attempt(action: () => unknown, errorId = "error"): void {
  clearError(errorId);
  (async () => await action())().catch((error: unknown) => showError(error, errorId));
}

export function showError(error: unknown, errorId = "error"): void {
  // A removal fails every call that is under way, and the room's status tells of it already.
  if (errorId === "error" && error instanceof RoomError && error.code === "removed") return;
  setText(errorId, messageOf(error));
  byId(errorId).classList.toggle("retryable", error instanceof RoomError && error.retryable);
}

export function clearError(errorId = "error"): void {
  setText(errorId, "");
}

/** Clears an error that a new connection or a removal has outdated, such as that the relay cannot be reached. */
export function clearRetryableError(): void {
  if (byId("error").classList.contains("retryable")) clearError();
}
