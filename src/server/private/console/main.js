// Signing in, and the polling that keeps the page current.

import * as connections from './connections.js';
import * as failures from './failures.js';
import * as figures from './figures.js';
import { ask, hasToken, setToken } from './relay.js';
import * as tenant from './tenant.js';
import * as tenants from './tenants.js';
import { $, badge, defaultLimits, reporting, update } from './view.js';

// `drover bench hosted --parts console` repeats this polling.
const FIGURES_EVERY_MS = 2000;
const LISTS_EVERY_MS = 4000;

/** Runs `work` now, and again `pause` ms after each end, so that a slow relay gets no pile of requests. */
async function repeat(pause, work) {
  try {
    await work();
  } finally {
    setTimeout(repeat, pause, pause, work);
  }
}

function signOut() {
  setToken(null);
  location.reload();
}

function showHealth(state, text) {
  update($('#health'), [badge(state, text)]);
  $('main').classList.toggle('stale', state === 'unreachable');
}

async function refreshFigures() {
  let answer;
  try {
    answer = await ask('GET', 'nodes');
  } catch (error) {
    if (error.status === 401) return signOut();
    figures.add({});
    return showHealth('unreachable', 'no answer; retrying');
  }
  const { hostname, may_change, nodes, default_limits } = answer;
  Object.assign(defaultLimits, default_limits);
  document.title = `${hostname} · Drover`;
  $('#hostname').textContent = hostname;
  $('#view-only').hidden = may_change;
  $('#new').disabled = !may_change;
  const live = nodes.filter((node) => node.state === 'live').length;
  if (nodes.length === 1) showHealth(nodes[0].state);
  else showHealth(live === nodes.length ? 'live' : 'degraded', `${live} of ${nodes.length} nodes live`);
  figures.show(nodes);
}

/** A hidden tab asks only for the figures, which its plots need. */
const refreshLists = () => document.hidden || Promise.all([tenants, connections, failures, tenant].map((part) => part.refresh()));

async function start() {
  $('#sign-in').hidden = true;
  $('main').hidden = $('#sign-out').hidden = false;
  await repeat(FIGURES_EVERY_MS, refreshFigures);
  document.onvisibilitychange = refreshLists;
  repeat(LISTS_EVERY_MS, refreshLists);
}

$('#sign-out').onclick = signOut;
$('main').onclick = ({ target }) => target.matches('.name') && tenant.open(target);
$('#sign-in').onsubmit = async (event) => {
  event.preventDefault();
  setToken($('#token').value.trim());
  $('#sign-in button').disabled = true;
  const check = () => ask('GET', 'nodes').catch((error) => Promise.reject(error.status === 401 ? new Error('The relay does not accept that token.') : error));
  if (await reporting('#sign-in', check)) start();
  else setToken(null);
  $('#sign-in').reset();
  $('#sign-in button').disabled = false;
};

if (hasToken()) {
  start();
} else {
  $('#sign-in').hidden = false;
  $('#token').focus();
}
