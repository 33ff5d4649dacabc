// The call's controls and figures, and how the others learn that one has started.

import type { Call, Entry, Member, Room, Transport } from "../src/index.js";
import { Audio, missingForCalls } from "./audio.js";
import { focusComposer } from "./composer.js";
import { byId, keepFocusOff, setText } from "./dom.js";
import { attempt, showError } from "./errors.js";
import { Ringer } from "./ringer.js";

const TRANSPORT_NAMES = { websocket: "WebSocket", webtransport: "WebTransport" };
const FIGURES_MS = 250;

/** How long a device must be online to know whether there is a call. Those in one say so every three seconds. */
const LISTENING_MS = 4000;

/**
 * How long the button stays disabled after hanging up, since it would then join again with an open microphone. That
 * covers the second presses which a browser does not report as a double click, such as those of a key.
 */
const REJOIN_PAUSE_MS = 1000;

/** Whoever starts a call sends an empty message of this kind, which notifies the others and stays in the history. */
const KIND = "call";

export function isCallStart(entry: Entry): boolean {
  return entry.type === "data" && entry.kind === KIND;
}

/** Sets the controls up, and returns the function that brings them up to date. */
export function showCall(room: Room): () => void {
  const toggle = byId("toggle-call", HTMLButtonElement);
  const mute = byId("mute");
  const silence = byId("silence");
  const transport = byId("choose-transport", HTMLSelectElement);
  const ringer = new Ringer(render);
  let active: { call: Call; audio: Audio; timer: ReturnType<typeof setInterval> } | undefined;
  let wakeLock: Promise<WakeLockSentinel | undefined> | undefined;
  /** The device whose call has not rung here yet. */
  let starter: string | undefined;
  let isJoining = false;
  let hasJustHungUp = false;
  let canCall = false;
  /** Whether this device has been online for long enough to have heard of a running call. */
  let knowsOfCalls = false;
  let listening: ReturnType<typeof setTimeout> | undefined;
  /** Set while this device is in the call, has seen nobody else there, and has not told the others yet. */
  let mayHaveStarted = false;

  async function join(): Promise<void> {
    isJoining = true;
    ringer.stop();
    let audio: Audio | undefined;
    try {
      audio = await Audio.open((error) => showError(`${error} Leave the call and join it again.`));
      const isFirst = !room.members.some((member) => member.isInCall);
      const call = await room.joinCall(audio.play);
      audio.onFrame = (frame) => call.send(frame);
      active = { call, audio, timer: setInterval(render, FIGURES_MS) };
      keepScreenAwake();
      mayHaveStarted = isFirst;
    } finally {
      if (!active) audio?.close();
      isJoining = false;
      render();
    }
  }

  function leave(): void {
    clearInterval(active?.timer);
    active?.audio.close();
    void active?.call.leave();
    active = undefined;
    mayHaveStarted = false;
    keepScreenAwake();
    render();
  }

  function hangUp(): void {
    hasJustHungUp = true;
    setTimeout(() => {
      hasJustHungUp = false;
      render();
    }, REJOIN_PAUSE_MS);
    leave();
    focusComposer();
  }

  /** A phone stops the audio when its screen locks. The browser drops the wake lock whenever the page is hidden. */
  function keepScreenAwake(): void {
    void wakeLock?.then((lock) => lock?.release());
    const isWanted = active && document.visibilityState === "visible" && "wakeLock" in navigator;
    wakeLock = isWanted ? navigator.wakeLock.request("screen").catch(() => undefined) : undefined;
  }

  /** Keeps `knowsOfCalls` up to date. */
  function listenForCalls(isOnline: boolean): void {
    if (!isOnline) {
      clearTimeout(listening);
      listening = undefined;
      knowsOfCalls = false;
      return;
    }

    listening ??= setTimeout(() => {
      knowsOfCalls = true;
      render();
    }, LISTENING_MS);
  }

  /** Tells the others that this device has started the call, once it is certain that none was running. */
  function announceStart(callers: Member[]): void {
    if (callers.length > 1) mayHaveStarted = false;
    if (!mayHaveStarted || !knowsOfCalls) return;
    mayHaveStarted = false;
    attempt(() => room.sendData(KIND, new Uint8Array()));
  }

  /** Rings while the starter of a call is alone in it, and says so if the browser blocks the sound. */
  function updateRinger(callers: Member[]): void {
    const waiting = callers.length === 1 && !active && !isJoining ? callers[0] : undefined;
    if (!waiting) ringer.stop();

    // The ringing begins once the starter is seen in the call, and so not for a call that has ended meanwhile.
    if (callers.some(({ device }) => device === starter)) {
      starter = undefined;
      if (waiting) ringer.start();
    }
    byId("ringing").hidden = !ringer.isRinging;
    setText("caller", waiting?.name ?? "");

    // Audio does not start without speakers either. So after a click, the warning is shown only during a call's ring.
    const isWorthSaying = ringer.isRinging || !navigator.userActivation.hasBeenActive;
    byId("sound-blocked").hidden = !ringer.isBlocked || !isWorthSaying;
  }

  function render(): void {
    const hasEnded = room.status === "removed" || room.status === "closed";
    if (active && hasEnded) return leave();

    const isOnline = room.status === "online";
    const callers = isOnline ? room.members.filter((member) => member.isInCall) : [];
    listenForCalls(isOnline);
    announceStart(callers);
    updateRinger(callers);

    byId("call").classList.toggle("idle", !active && callers.length === 0);
    const idleLabel = knowsOfCalls ? "Start call" : "Call";
    const joinLabel = callers.length > 0 ? "Join call" : idleLabel;
    const count = callers.length > 0 ? `${callers.length} in it` : "";
    setText("callers", active && !isOnline ? "Reconnecting…" : count);
    setText("toggle-call", active ? "Hang up" : joinLabel);
    toggle.className = active ? "danger" : "";
    toggle.classList.toggle("primary", !active && callers.length > 0);
    toggle.disabled = !active && (!isOnline || !canCall);
    // A click on a button that is truly disabled would take the focus from the box for writing.
    toggle.ariaDisabled = String(hasJustHungUp);
    mute.hidden = !active || active.audio.whyOnlyListening !== "";
    setText("listening", active?.audio.whyOnlyListening ?? "");

    // The choice of transport stays within reach if it is what keeps the device from connecting.
    byId("figures").hidden = !active && (transport.value === "" || isOnline);
    if (!active) return;

    const stats = active.call.stats();
    setText("mute", active.audio.isMuted ? "Unmute" : "Mute");
    mute.classList.toggle("muted", active.audio.isMuted);
    setText("transport", stats.transport ? TRANSPORT_NAMES[stats.transport] : "offline");
    setText("loss", `${(100 * stats.loss).toFixed(1)} %`);
    setText("round-trip", `${stats.roundTripMs.toFixed(0)} ms`);
    setText("dropped", String(stats.dropped));
    byId("level", HTMLMeterElement).value = active.audio.level();
    // The others may still be heard while only this device's own direction has stalled.
    if (isOnline) active.audio.keepOnly(callers.map((member) => member.device));
  }

  void missingForCalls().then((missing) => {
    canCall = missing.length === 0;
    byId("cannot-call").hidden = canCall;
    setText("missing-for-calls", new Intl.ListFormat("en").format(missing));
    render();
  });

  room.on("data", (entry) => {
    if (isCallStart(entry)) starter = entry.device;
    render();
  });
  document.addEventListener("visibilitychange", keepScreenAwake);
  for (const button of [toggle, mute, silence]) keepFocusOff(button);
  toggle.onclick = () => {
    if (!isJoining && !hasJustHungUp) attempt(active ? hangUp : join);
  };
  silence.onclick = () => {
    // The button is about to be hidden, and the keyboard would start over at the top.
    if (document.activeElement === silence) toggle.focus();
    ringer.stop();
    render();
  };
  mute.onclick = () => {
    active?.audio.toggleMute();
    render();
  };
  transport.onchange = () => room.useTransport(transport.value === "" ? undefined : (transport.value as Transport));
  return render;
}
