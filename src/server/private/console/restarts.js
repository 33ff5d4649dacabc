// The notice that the relay, or a node, has restarted. The tenant's dialog has a copy, because it covers the page.

import { clock } from './view.js';

const notices = document.querySelectorAll('.restart');
/** When each node was last seen to have started. A node gets a new id with each start, so the key is its address. */
const starts = new Map();

/** Compares an answer of `/nodes` with the earlier ones. Returns whether a node has restarted. */
export function lookFor(nodes) {
  let hasRestarted = false;
  for (const { id, address, started_ms } of nodes) {
    // An unreachable node reports no start.
    if (!started_ms) continue;
    const key = address ?? id;
    const before = starts.get(key);
    starts.set(key, started_ms);
    if (!before || before === started_ms) continue;
    announce(`${key ? `The node ${key}` : 'The relay'} restarted at ${clock(started_ms)}.`);
    hasRestarted = true;
  }
  return hasRestarted;
}

function announce(text) {
  for (const notice of notices) {
    notice.firstElementChild.textContent = `${text} Its counts of failures began again, and after a crash or a restore the tenants' totals may have fallen.`;
    notice.hidden = false;
  }
}

for (const notice of notices) notice.querySelector('button').onclick = () => notices.forEach((each) => (each.hidden = true));
