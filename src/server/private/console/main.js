// Signing in, and the polling that keeps the page current.

import * as connections from './connections.js';
import * as failures from './failures.js';
import * as figures from './figures.js';
import { loader, marking } from './loading.js';
import { ask, hasToken, setToken } from './relay.js';
import * as restarts from './restarts.js';
import * as tenant from './tenant.js';
import * as tenants from './tenants.js';
import { $, badge, defaultLimits, relayNames, reporting, update } from './view.js';

// `drover bench hosted --parts console` repeats this polling.
const FIGURES_EVERY_MS = 2000;
const LISTS_EVERY_MS = 4000;
const LISTS = [tenants, connections, failures, tenant];

/** Runs `work` now, and again `pause` ms after each end, so that a slow relay gets no pile of requests. */
async function repeat(pause, work) {
  try {
    await work();
  } finally {
    setTimeout(repeat, pause, pause, work);
  }
}

/** Loads the page again, so that nothing of the relay's stays in it. The form for signing in then shows `reason`. */
function signOut(reason = '') {
  setToken(null);
  sessionStorage.setItem('sign-out-reason', reason);
  location.reload();
}

const showHealth = (state, text) => update($('#health'), [badge(state, text)]);

async function askForFigures() {
  try {
    return await ask('GET', 'nodes');
  } catch (error) {
    if (error.status === 401) signOut('You were signed out, because the relay no longer accepts your token. It may have been replaced.');
    figures.add({});
    throw error;
  }
}

function showFigures({ hostname, first_workspace, may_change, nodes, default_limits }) {
  Object.assign(relayNames, { hostname, firstTenant: first_workspace ?? hostname });
  Object.assign(defaultLimits, default_limits);
  document.title = `${hostname} · Drover`;
  $('#hostname').textContent = hostname;
  $('#view-only').hidden = may_change;
  $('#new').disabled = !may_change;
  const live = nodes.filter((node) => node.state === 'live').length;
  if (nodes.length === 1) showHealth(nodes[0].state);
  else showHealth(live === nodes.length ? 'live' : 'degraded', `${live} of ${nodes.length} nodes live`);
  figures.show(nodes);
  // A restart has ended the connections that are on show, also if it was too quick for any poll to fail.
  if (restarts.lookFor(nodes)) refreshLists();
}

function markFigures(reason) {
  $('main').classList.toggle('stale', Boolean(reason));
  marking('#nodes')(reason);
  if (reason) showHealth('unreachable', 'no answer; retrying');
}

const refreshFigures = loader(askForFigures, showFigures, markFigures);

/** A hidden tab asks only for the figures, which its plots need. */
const refreshList = (list, options) => document.hidden || list.refresh(options);
const refreshLists = () => LISTS.forEach((list) => refreshList(list));

async function start() {
  $('#sign-in').hidden = true;
  $('main').hidden = $('#sign-out').hidden = false;
  await repeat(FIGURES_EVERY_MS, refreshFigures);
  document.onvisibilitychange = refreshLists;
  // Each list has its own rhythm, so that one that hangs does not hold up the others.
  for (const list of LISTS) repeat(LISTS_EVERY_MS, () => refreshList(list, { isPoll: true }));
}

$('#sign-out').onclick = () => signOut();
$('main').onclick = ({ target }) => target.matches('.name') && tenant.open(target);
$('#sign-in').onsubmit = async (event) => {
  event.preventDefault();
  const token = $('#token').value.trim();
  setToken(token);
  $('#sign-in button').disabled = true;
  const hint = /\p{Quotation_Mark}/u.test(token) ? ' Try it without the quotation marks.' : '';
  const check = () => ask('GET', 'nodes').catch((error) => Promise.reject(error.status === 401 ? new Error(`The relay does not accept that token.${hint}`) : error));
  if (await reporting('#sign-in', check)) start();
  else setToken(null);
  $('#sign-in').reset();
  $('#sign-in button').disabled = false;
};

if (hasToken()) {
  start();
} else {
  $('#sign-in').hidden = false;
  $('#sign-in .error').textContent = sessionStorage.getItem('sign-out-reason');
  sessionStorage.removeItem('sign-out-reason');
  $('#token').focus();
}
