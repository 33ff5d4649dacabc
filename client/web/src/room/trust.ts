// Whom a device trusts as a host, and whom it knows to be gone. The functions that change the device run inside
// `Device.change`.

import type { Device } from "./device.js";
import type { Report } from "./report.js";

/** A device that has joined on the losing side of a split may ask to be let in for as long as an invite lasts. */
const STRAY_LIFE_MS = 7 * 24 * 3600 * 1000;

/** Whether a key is that of a host that has not been removed, as far as this device knows. */
export function isTrustedHost({ state }: Device, key: string): boolean {
  return state.hosts.includes(key) && !state.removals.includes(key);
}

/** Whether a report is from a trusted host, or from a key that has taken over from one. */
export function isFromHost(device: Device, { signer, predecessors }: Report): boolean {
  return !(signer in device.state.removed) && [signer, ...predecessors].some((key) => isTrustedHost(device, key));
}

/** The hosts that may let this device back in: its own, and those that one of them has reported from another side. */
export function knownHosts(device: Device): string[] {
  const { hosts, removed, removals } = device.state;
  const reported = allReports(device).flatMap((report) => (isFromHost(device, report) ? report.hosts : []));
  return [...new Set([...hosts, ...reported])].filter((key) => !(key in removed) && !removals.includes(key)).sort();
}

export function allReports({ reports }: Device): Report[] {
  return [...reports.values()].filter((report) => report !== undefined);
}

/** Notes that a device must never be a member again. If it is one, any host now removes it. */
export function learnOfRemoval({ group, state, key: ownKey }: Device, key: string): void {
  Reflect.deleteProperty(state.strays, key);
  if (!group?.member(key)) state.removed[key] ??= 0;
  else if (key !== ownKey && !state.removals.includes(key)) state.removals.push(key);
}

/** Lets a device that has joined on the losing side of a split connect, so that it can ask to be let in here. */
export function noteStray({ group, state }: Device, key: string, isHost: boolean): void {
  if (!group?.member(key)) state.strays[key] ??= { isHost, expiresAt: Date.now() + STRAY_LIFE_MS };
}
