// Listens for the browser's events after which a connection may be dead without having reported an error.

/**
 * Calls `listener` when the device changes its network, and when the page is shown again, as after a sleep. Returns the
 * function that stops this. Node has no such signs.
 */
export function onNetworkChange(listener: () => void): () => void {
  const listening = new AbortController();
  const { signal } = listening;
  const scope = globalThis as unknown as Partial<EventTarget> & {
    document?: EventTarget;
    navigator?: { connection?: EventTarget };
  };

  scope.addEventListener?.("online", listener, { signal });
  scope.addEventListener?.("offline", listener, { signal });
  scope.navigator?.connection?.addEventListener("change", listener, { signal });
  scope.document?.addEventListener("visibilitychange", listener, { signal });
  return () => listening.abort();
}
