// Helpers for the page. Text always becomes a text node, so nothing that a member writes is ever parsed as HTML.

export function byId<T extends HTMLElement>(id: string, type: new () => T): T;
export function byId(id: string): HTMLElement;
export function byId(id: string, type: new () => HTMLElement = HTMLElement): HTMLElement {
  const element = document.getElementById(id);
  if (!(element instanceof type)) throw new Error(`the page lacks #${id}`);
  return element;
}

export function create<Tag extends keyof HTMLElementTagNameMap>(
  tag: Tag,
  className: string,
  ...children: (Node | string)[]
) {
  const element = document.createElement(tag);
  element.className = className;
  element.append(...children);
  return element;
}

/** Leaves an unchanged text alone, so that a screen reader does not repeat it and a selection in it survives. */
export function setText(id: string, text: string): void {
  const element = byId(id);
  if (element.textContent !== text) element.textContent = text;
}

/** Replaces an element's children. If one of them had the keyboard's focus, the new one with the same id gets it. */
export function replaceKeepingFocus(id: string, children: Node[]): void {
  const parent = byId(id);
  const focused = parent.contains(document.activeElement) && document.activeElement;
  parent.replaceChildren(...children);
  if (focused) document.getElementById(focused.id)?.focus();
}

/**
 * Makes a double click on any button or picture count as one click. By its second half, the button may do the opposite,
 * as Mute does, or something else may have come under the pointer, which would be pressed or take the focus.
 *
 * A click that mutes always counts, so that no double click leaves the microphone open.
 */
export function ignoreSecondClicks(): void {
  let beganOnButton = false;
  const filter = (event: MouseEvent) => {
    const { detail: clickCount, target } = event;
    if (clickCount === 1) beganOnButton = target instanceof Element && target.closest("button, summary, img") !== null;
    if (clickCount < 2 || !beganOnButton) return;
    if (target instanceof Element && target.closest("#mute:not(.muted)")) return;
    event.preventDefault();
    event.stopPropagation();
  };
  document.addEventListener("mousedown", filter, { capture: true });
  document.addEventListener("click", filter, { capture: true });

  // A browser goes on counting clicks while the user writes, but the next click on Send is then meant.
  document.addEventListener("input", () => (beganOnButton = false));
}

/** Lets a click on the button leave the keyboard's focus where it is, so that a space in a typed line cannot press it. */
export function keepFocusOff(button: HTMLElement): void {
  button.onmousedown = (event) => event.preventDefault();
}

/** Calls `action` when the element first comes into view. */
export function whenInSight(element: Element, action: () => void): void {
  const observer = new IntersectionObserver((entries) => {
    if (!entries.some((entry) => entry.isIntersecting)) return;
    observer.disconnect();
    action();
  });
  observer.observe(element);
}

/** A member's name, isolated so that its writing direction cannot reorder the text around it. */
export function nameOf({ name, device }: { name: string; device: string }): HTMLElement {
  return Object.assign(create("bdi", "name", name), { title: `Device ${device}` });
}

/** Names are not unique, so wherever a member is chosen, the start of its key stands beside the name. */
export function shortKeyOf({ device }: { device: string }): string {
  return device.slice(0, 8);
}

/** The colour comes from the device's key, so two members who have chosen one name most likely look different. */
export function avatarOf({ name, device }: { name: string; device: string }): HTMLElement {
  const [initial = "?"] = name;
  const avatar = create("span", "avatar", initial.toUpperCase());
  avatar.style.setProperty("--hue", String(parseInt(device.slice(0, 4), 16) % 360));
  avatar.ariaHidden = "true";
  return avatar;
}
