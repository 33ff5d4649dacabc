// The page's entrance: it joins a room with an invite, or opens a device that this browser has saved.
//
// After its `#`, the page's address holds an invite's link, the id of a saved device, or `rooms` for the list of those.
// After an id, `&conversation=ID` opens that conversation, and `&take-over` takes the device from another tab. Without
// any of that, the page opens the device that was used last. Browsers send that part of an address nowhere.

import { browserStore, Room, RoomError, type OpenOptions } from "../src/index.js";
import { showCall } from "./call.js";
import { showChat } from "./chat.js";
import { focusComposer } from "./composer.js";
import { showDevice } from "./device.js";
import { byId, create, ignoreSecondClicks, setText } from "./dom.js";
import { watchDownloads } from "./downloads.js";
import { catchKeys, hasListened, takeCaughtKeys } from "./early-keys.js";
import { attempt } from "./errors.js";
import { showFiles } from "./expiry.js";
import { showLeaving } from "./leave.js";
import { showPeople } from "./people.js";
import { forgetDevice, lastUsedId, loadOpenConversation, noteJoined, noteUsed, savedDevices } from "./saved.js";
import { showStatus } from "./status.js";
import { isSafariTab, whyUnsupported } from "./support.js";
import { cancelTransfers } from "./transfer-list.js";
import { keepUnsent } from "./unsent.js";
import { keepOfflineCopy, showUpgrade } from "./upgrade.js";

/** The optional file settings.json beside the page. `npm start` supplies one. */
type Settings = Pick<OpenOptions, "relay" | "webTransport">;

const TAKE_OVER = "&take-over";

/** A frozen tab cannot say that it has the device. So the offer to take it over comes after this long in any case. */
const OFFER_AFTER_MS = 3000;

/** The conversation to open first. The address names one if a click on a notification has opened this page. */
const [wanted = "", wantedId] = /&conversation=(\w+)/.exec(location.hash) ?? [];

const link = byId("link", HTMLInputElement);
const code = byId("code", HTMLInputElement);
const name = byId("name", HTMLInputElement);
const enter = byId("enter", HTMLButtonElement);

const settings = await fetch("settings.json")
  .then((response) => response.json() as Promise<Settings>)
  .catch((): Settings => ({}));

/** Each invite has a store of its own, so that two windows of one browser can be two devices. */
function deviceIdOf(inviteLink: string): string {
  return /\/join\/([0-9a-f]{16})/i.exec(inviteLink)?.[1] ?? "";
}

async function join(): Promise<void> {
  const id = deviceIdOf(link.value);
  enter.disabled = true;
  try {
    const invite = { link: link.value, code: code.value, name: name.value };
    const room = await Room.join({ ...settings, ...invite, store: browserStore(id), keepHistory: false });
    noteJoined(id, name.value);
    showRoom(room, id);
  } finally {
    enter.disabled = false;
  }
}

async function resume(id: string, takeOver = false): Promise<void> {
  byId("take-over").onclick = () => location.replace(`#device=${id}${wanted}${TAKE_OVER}`);
  const offer = byId("elsewhere");
  const timer = setTimeout(() => (offer.hidden = takeOver), OFFER_AFTER_MS);
  try {
    showRoom(await Room.open({ ...settings, store: browserStore(id, { takeOver }), keepHistory: false }), id);
    offer.hidden = true;
  } catch (error) {
    const code = error instanceof RoomError ? error.code : undefined;
    offer.hidden = code !== "store-in-use";
    if (code === "no-room") forgetDevice(id);
    throw error;
  } finally {
    clearTimeout(timer);
  }
}

function showRoom(room: Room, id: string): void {
  // This also takes the invite's secret out of the address bar.
  history.replaceState(null, "", `#device=${id}`);
  byId("entrance").hidden = true;
  byId("room").hidden = false;
  noteUsed(id);

  // A tab that has been taken over can save nothing more, and must not keep showing a history that may get erased.
  const tabs = new BroadcastChannel(`tabs-of-${id}`);
  tabs.postMessage("opened");
  tabs.onmessage = () => {
    cancelTransfers();
    location.replace("#rooms");
  };

  // Closing tells the others at once that this device has gone.
  onpagehide = () => void room.close();
  onpageshow = (event) => {
    if (event.persisted) location.reload();
  };

  const views = [
    showStatus(room, id),
    showChat(room, id, wantedId ?? loadOpenConversation(id)),
    showPeople(room),
    showFiles(room),
    showCall(room),
    showDevice(),
    showLeaving(room, id),
    showUpgrade(room),
    watchDownloads(room),
  ];
  const render = () => views.forEach((view) => view());
  room.on("change", render);
  render();

  // The focus goes with a line that was begun before the box was there, so that its rest is not sent either.
  void hasListened.then(() => {
    const caught = takeCaughtKeys();
    const hasUserMovedOn = document.activeElement?.closest("header, #room");
    if (caught) keepUnsent(caught).focus();
    else if (!hasUserMovedOn) focusComposer();
  });
}

/** Opens a room from the entrance, and catches what is typed meanwhile. After a failure, the entrance goes on as it was. */
function leaveEntrance(openRoom: () => Promise<void>): void {
  const focused = document.activeElement;
  catchKeys();
  attempt(async () => {
    try {
      await openRoom();
    } catch (error) {
      takeCaughtKeys();
      if (focused instanceof HTMLElement) focused.focus();
      throw error;
    }
  }, "join-error");
}

function showEntrance(): void {
  for (const { id, name } of savedDevices()) {
    const button = create("button", "name", `Continue as ${name}`);
    if (id === lastUsedId()) button.append(create("span", "quiet", " · used last"));
    button.onclick = () => leaveEntrance(() => resume(id));
    byId("saved-devices").append(button);
    byId("saved").hidden = false;
  }

  // Only a relay's first invite has no secret after a `#` of its own.
  link.oninput = () => {
    const isFirst = /\/join\/[0-9a-f]{32}\s*$/i.test(link.value);
    setText("join-title", isFirst ? "Create a room" : "Join a room");
    setText("enter", isFirst ? "Create the room" : "Join");
  };
  link.dispatchEvent(new Event("input"));

  byId("join").onsubmit = (event) => {
    event.preventDefault();
    leaveEntrance(join);
  };
  byId("safari").hidden = !isSafariTab;
  byId("entrance").hidden = false;
  name.value += takeCaughtKeys();
  name.focus();
}

// An invite that is pasted into the address bar of the open page changes only the part after `#`.
onhashchange = () => location.reload();

/** The saved device that the address names. An invite that this browser has used names the device that it made. */
function savedDeviceIn(fragment: string): string | undefined {
  if (fragment === "") return lastUsedId();
  const invited = savedDevices().find(({ id }) => id === deviceIdOf(fragment));
  return invited?.id ?? /^device=(\w+)/.exec(fragment)?.[1];
}

function start(fragment: string): void {
  if (fragment.includes("/join/")) [link.value = "", code.value = ""] = fragment.split("&code=");
  const id = savedDeviceIn(fragment);
  if (!id) return showEntrance();

  const opening = resume(id, fragment.endsWith(TAKE_OVER));
  attempt(() => opening.finally(() => byId("room").hidden && showEntrance()), "join-error");
}

ignoreSecondClicks();
keepOfflineCopy();
const obstacle = await whyUnsupported();
if (obstacle) {
  takeCaughtKeys();
  setText("join-error", obstacle);
  byId("join").hidden = true;
  byId("entrance").hidden = false;
} else {
  start(location.hash.slice(1));
}
