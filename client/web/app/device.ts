// What the app asks of the browser: to show notifications, to keep its storage, and to install it.

import { byId, setText } from "./dom.js";
import { isInstalled, isSafariTab } from "./support.js";

const NOTIFICATION_STATES = {
  granted: "On, while the app is open",
  default: "Off",
  denied: "Blocked in the browser's site settings",
  missing: "This browser has none. It may once the app is installed.",
};

/** Chromium offers the installation with this event, which can come before a room is open. */
let offer: (Event & { prompt(): Promise<unknown> }) | undefined;
let isStorageKept = false;

addEventListener("beforeinstallprompt", (event) => {
  offer = event as typeof offer;
  render();
});

/** Sets the panel up, and returns the function that brings it up to date. */
export function showDevice(): () => void {
  // Chromium keeps the storage of a page that is installed or may notify, so each of those is a reason to ask again.
  byId("allow-notifications").onclick = () => void Notification.requestPermission().then(askToKeepStorage);
  addEventListener("appinstalled", () => void askToKeepStorage());
  byId("install").onclick = () => {
    void offer?.prompt();
    offer = undefined;
    render();
  };

  void askToKeepStorage();
  return render;
}

/**
 * Asks the browser to keep the storage. It may otherwise delete the keys when its disk runs low. Firefox asks the user,
 * who may never answer.
 */
async function askToKeepStorage(): Promise<void> {
  render();
  isStorageKept = "storage" in navigator && (await navigator.storage.persist());
  render();
}

function render(): void {
  const permission = "Notification" in globalThis ? Notification.permission : "missing";
  setText("notifications", NOTIFICATION_STATES[permission]);
  byId("allow-notifications").hidden = permission !== "default";
  byId("notifications-off").hidden = permission !== "default";

  const risk = isSafariTab
    ? "Safari erases your keys after seven days without a visit"
    : "The browser may delete your keys if its disk runs low. Installing the app usually prevents that.";
  setText("storage", isStorageKept ? "The browser keeps your keys and history" : risk);

  const where = isSafariTab
    ? "Use Share. The installed app needs its own invite."
    : "Look for this in the browser's menu";
  byId("installation").hidden = isInstalled();
  byId("install").hidden = !offer;
  setText("how-to-install", offer ? "It gets its own icon and window" : where);
}
