// Lets the application end a call with an `AbortSignal`.

import { RoomError } from "./error.js";

/** The error of a call that `signal` has ended. Its cause is the signal's reason. */
export function aborted(signal: AbortSignal): RoomError {
  return new RoomError("aborted", "The transfer has been cancelled.", { cause: signal.reason });
}

export function throwIfAborted(signal: AbortSignal | undefined): void {
  if (signal?.aborted) throw aborted(signal);
}

/** Waits for `work`, but fails as soon as `signal` is aborted. The work goes on, since other calls may share it. */
export async function unlessAborted<T>(work: Promise<T>, signal: AbortSignal | undefined): Promise<T> {
  if (!signal) return work;

  let onAbort: () => void = () => undefined;
  try {
    return await new Promise<T>((resolve, reject) => {
      onAbort = () => reject(aborted(signal));
      signal.addEventListener("abort", onAbort);
      if (signal.aborted) onAbort();
      work.then(resolve, reject);
    });
  } finally {
    signal.removeEventListener("abort", onAbort);
  }
}
