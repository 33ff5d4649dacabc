// The list of tenants: searching, sorting, paging, creating one, and exporting the usage of all.

import { loader, marking } from './loading.js';
import { ask, list } from './relay.js';
import { $, badge, byteRate, bytes, clock, count, defaultLimits, duration, exact, facts, interruptWith, nameButton, reporting, table } from './view.js';

const ROWS = 12;
const EXPORT_ROWS = 500;
const USAGE = ['log_bytes', 'media_bytes', 'devices', 'connections', 'last_active', 'envelopes', 'bytes_in', 'bytes_out', 'call_seconds', 'url_bytes_in', 'url_bytes_out', 'control_bytes'];

/** The `after` of each page up to the current one. */
let trail = [''];
let next = null;
/** Another page has been asked for. Disabling the buttons meanwhile would take the focus from them. */
let isTurning = false;
/** The previous answer's time, and its `bytes_in` by id. */
let earlier = { at: 0, bytesIn: new Map() };

/** An active tenant whose invite has not been used is shown as unclaimed. */
export const stateBadge = ({ state, founded }) => badge(state === 'active' && !founded ? 'unclaimed' : state);

export function lastActive({ connections, last_active }) {
  if (connections) return 'now';
  return last_active ? `${duration(Math.max(1, Math.floor((Date.now() - last_active) / 1000)))} ago` : 'never';
}

const sum = (numbers = {}) => Object.values(numbers).reduce((a, b) => a + b, 0);

/** How much a tenant has used of its nearest limit on storage. Like a size, it is marked from nine tenths on. */
function fullness({ fullness: { percent } = {} }) {
  if (percent === undefined) return '–';
  const text = `${exact(percent)}%`;
  return percent >= 90 ? badge('full', text) : text;
}

function show(answer) {
  // The last page has lost its tenants, so the one before it is the last now.
  if (!answer.workspaces.length && answer.next === null && trail.length > 1) {
    turn(trail.slice(0, -1));
    return false;
  }

  const [before, at] = [earlier, performance.now()];
  earlier = { at, bytesIn: new Map(answer.workspaces.map(({ id, usage }) => [id, usage.bytes_in])) };
  const growth = ({ id, usage }) => (Math.max(0, usage.bytes_in - before.bytesIn.get(id)) / (at - before.at)) * 1000;
  // A size, which is marked from nine tenths of its limit.
  const size = (field) => ({ usage, limits }) => (usage[field] >= (limits[field] ?? defaultLimits[field] ?? Infinity) * 0.9 ? badge('full', bytes(usage[field])) : bytes(usage[field]));
  // The figure that the list is sorted by stays in a narrow table, and the connections yield their place to it.
  const figure = {
    rate: ['In and out', ({ rate }) => byteRate(sum(rate)), 'rate'],
    traffic: ['Traffic', ({ usage }) => bytes(usage.bytes_in + usage.bytes_out), 'rate'],
    size: ['Size', ({ usage }) => bytes(usage.log_bytes + usage.media_bytes), 'rate'],
    fullness: ['Full', fullness, 'rate'],
    refusals: ['Refusals', ({ refusals }) => count(sum(refusals)), 'rate'],
  }[$('#order').value];
  const columns = [
    ['Name', ({ name, id }) => nameButton(name, id)],
    ['State', stateBadge, 'left'],
    ['Conns', ({ usage }) => exact(usage.connections), figure && 'yields'],
    figure ?? ['In', (tenant) => byteRate(growth(tenant)), 'rate wide'],
    ['Envelopes', ({ usage }) => count(usage.envelopes), 'widest'],
    ['Log', size('log_bytes'), 'wide'],
    ['Media', size('media_bytes'), 'wide'],
    ['Active', ({ usage }) => lastActive(usage), 'wider'],
  ];
  table($('#tenants table'), columns, answer.workspaces, $('#search').value || $('#filter').value ? 'No tenant matches' : 'No tenants');
  [next, isTurning] = [answer.next, false];
  $('#count').textContent = exact(answer.total);
  $('#page').textContent = `Page ${trail.length} of ${exact(Math.max(trail.length, Math.ceil(answer.total / ROWS)))}`;
  const [focused, buttons] = [document.activeElement, [$('#previous'), $('#next')]];
  $('#previous').disabled = trail.length === 1;
  $('#next').disabled = next === null;
  if (buttons.includes(focused) && focused.disabled) buttons.find((button) => !button.disabled)?.focus();
}

const selection = () => ({ search: $('#search').value.trim(), state: $('#filter').value, sort: $('#order').value });

export const refresh = loader(() => list('workspaces', { limit: ROWS, after: trail.at(-1), ...selection() }), show, marking('#tenants'));

function turn(to) {
  [trail, isTurning] = [to, true];
  refresh();
}

let typing;
$('#search').oninput = () => {
  clearTimeout(typing);
  typing = setTimeout(() => turn(['']), 200);
};
$('#filter').onchange = $('#order').onchange = () => turn(['']);
$('#previous').onclick = () => isTurning || turn(trail.slice(0, -1));
$('#next').onclick = () => isTurning || turn([...trail, next]);

/** Fills and reveals an element of the class `invite`. */
export function showInvite(target, news, { link, code, hostname, genesis, advice: note }) {
  const advice = code ? 'Give the link and the code to its founder. The code is shown only now.' : 'Its invite is sealed to the handoff key.';
  target.querySelector('p').textContent = `${news} ${advice}`;
  const parts = [['Invite link', link], ['Invite code', code], ['Hostname', hostname], ['Genesis key', genesis], ['Note', note]];
  facts(target.querySelector('dl'), parts.filter(([, text]) => text));
  target.hidden = false;
}

$('#new').onclick = () => {
  $('#create').reset();
  $('#create').hidden = false;
  $('#invite').hidden = $('#lookalike').hidden = true;
  $('#creation .error').textContent = '';
  $('#creation').showModal();
};
$('#creation').onclose = () => $('#creation').open || $('#invite dl').replaceChildren();

$('#new-name').oninput = () => ($('#lookalike').hidden = true);

/** The name of a tenant that differs from a new `name` only in its Unicode form, if there is one. */
async function lookalikeOf(name) {
  // During a rolling upgrade, a node of 0.13.0 may get this request. It refuses `like`, but can create the tenant.
  const noneIfRefused = (error) => (error.status === 400 ? { workspaces: [] } : Promise.reject(error));
  const { workspaces } = await list('workspaces', { like: name }).catch(noneIfRefused);
  const names = workspaces.map((tenant) => tenant.name);
  return names.includes(name) ? undefined : names[0];
}

/** Creates a tenant. If its name looks like another's, it only warns, unless the operator `isWarned` already. */
async function create(name, { isWarned }) {
  $('#lookalike').hidden = true;
  $('#create button').disabled = $('#new-name').readOnly = true;
  await reporting('#creation', async () => {
    const lookalike = !isWarned && name && (await lookalikeOf(name));
    if (lookalike) {
      $('#new-name').value = name;
      $('#lookalike bdi').textContent = lookalike;
      $('#lookalike').hidden = false;
      return;
    }

    const answer = await ask('POST', 'workspaces', { name });
    if (answer.existed) throw new Error('A tenant of that name exists. If it is unclaimed, open it to make a new invite.');
    showInvite($('#invite'), `${name} was created.`, answer);
    $('#create').hidden = true;
    refresh();
  });
  $('#create button').disabled = $('#new-name').readOnly = false;

  // The dialog may have been closed meanwhile. The code cannot be asked for again, and silence would pass for success.
  interruptWith($('#creation'));
}

$('#create').onsubmit = $('#lookalike').onsubmit = (event) => {
  event.preventDefault();
  create($('#new-name').value.trim(), { isWarned: event.target === $('#lookalike') });
};

/** A CSV field. The apostrophe keeps a spreadsheet from running a name as a formula. */
const quoted = (name) => `"${name.replace(/^[=+\-@]/, "'$&").replaceAll('"', '""')}"`;

/** The message stays until the next export, so it says when this one has failed. */
const failExport = (error) => Promise.reject(new Error(`The export failed at ${clock(Date.now())}. ${error.message}`));

$('#export').onclick = async () => {
  $('#export').disabled = true;
  await reporting('#tenants', async () => {
    const lines = [['name', 'state', ...USAGE, 'id', 'created']];
    for (let after = ''; after !== null; ) {
      const page = await list('workspaces', { limit: EXPORT_ROWS, after }).catch(failExport);
      lines.push(...page.workspaces.map(({ name, state, usage, id, created }) => [quoted(name), state, ...USAGE.map((field) => usage[field]), id, created]));
      after = page.next;
    }
    const text = lines.map((line) => `${line.join(',')}\r\n`).join('');
    // Excel reads UTF-8 only after a byte order mark. Other programs may take that for part of the first column's name,
    // so a file that does not need it has none.
    const mark = /\P{ASCII}/u.test(text) ? '\ufeff' : '';
    const href = URL.createObjectURL(new Blob([mark, text], { type: 'text/csv' }));
    Object.assign(document.createElement('a'), { href, download: `usage-${new Date().toISOString().slice(0, 10)}.csv` }).click();
    setTimeout(() => URL.revokeObjectURL(href), 60_000);
  });
  $('#export').disabled = false;
};
