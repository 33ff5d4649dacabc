// The dialog of one tenant: its state, invite, usage, limits and connections, and deleting it.

import * as connections from './connections.js';
import * as failures from './failures.js';
import { loader, marking } from './loading.js';
import { ask, list, nullIfGone, pathOf } from './relay.js';
import * as tenants from './tenants.js';
import { $, bytes, defaultLimits, element, exact, exactBytes, facts, interruptWith, mayChange, parseBytes, relayNames, returnTo, update } from './view.js';

const CONNECTIONS = 5;
const UNLIMITED = Number.MAX_SAFE_INTEGER;

const dialog = $('#tenant');
const fields = [...$('#limits').querySelectorAll('input')];

/**
 * The latest *visit*, which lasts from opening the dialog to closing it. Each request belongs to a visit, and its answer is shown
 * only during that visit. A visit has:
 *
 * - `name` and `id`: its tenant. A name can pass to a new tenant, so every change carries the id.
 * - `state`: the tenant's state as it is shown.
 * - `bill`: the tenant with its final usage, once it has been deleted. Its later answers lack what has been removed.
 * - `edited`: the fields of limits that have been typed in since the relay last confirmed them. Their text does not tell, because
 *   a save without an answer may have changed the limit.
 * - `load`: refreshes the dialog.
 */
let current;

/**
 * The actions that are waiting for the relay, by their tenant's name. They outlast a visit, since the dialog may be opened again.
 * Each entry has their `count`, `isInviting` while one of them makes an invite, and `lastChange`, which resolves when the latest
 * change has ended, in whatever way.
 */
const pending = new Map();

const isOnShow = (visit) => visit === current && dialog.open;
const isDeleted = (state) => state === 'deleting' || state === 'deleted';

function limitText(field, limit) {
  if (limit >= UNLIMITED) return 'unlimited';
  return 'bytes' in field.dataset ? exactBytes(limit) : limit;
}

function showUsage(usage) {
  if (!usage) return facts($('#usage'), [['Totals', 'not known']]);
  const size = (value) => [bytes(value), Number.isFinite(value) ? `${value} bytes` : ''];
  facts($('#usage'), [
    ['Log', ...size(usage.log_bytes)],
    ['Media', ...size(usage.media_bytes)],
    ['Devices', exact(usage.devices)],
    ['Connections', exact(usage.connections)],
    ['Last active', tenants.lastActive(usage)],
    ['Envelopes, total', exact(usage.envelopes)],
    ['In, total', ...size(usage.bytes_in)],
    ['Out, total', ...size(usage.bytes_out)],
    ['Call seconds, total', exact(usage.call_seconds)],
    ['Control records', ...size(usage.control_bytes)],
  ]);
}

function showLimits(limits) {
  for (const field of fields) {
    // An owner of an earlier release does not report the limits that it lacks.
    const limit = limits[field.name] ?? null;
    if (field.name in defaultLimits) field.placeholder = `default: ${limitText(field, defaultLimits[field.name] ?? UNLIMITED)}`;
    if (!current.edited.has(field)) field.value = limit === null ? '' : limitText(field, limit);
  }
}

/** Shows a tenant's document. That of a deleted tenant without a bill has only its state. */
function showTenant(tenant) {
  const { state } = tenant;
  current.state = state;
  update($('#state'), [tenants.stateBadge(tenant)]);
  for (const button of $('#states').children) button.ariaPressed = button.value === state;
  for (const control of dialog.querySelectorAll('[data-changes]')) control.disabled = !mayChange() || isDeleted(state);
  $('#unclaimed').hidden = tenant.founded || isDeleted(state);
  $('#first-tenant').hidden = current.name !== relayNames.firstTenant || isDeleted(state);
  update($('#first-tenant bdi'), [new Text(relayNames.hostname)]);

  $('#usage-title').textContent = isDeleted(state) ? 'Final usage' : 'Usage';
  showUsage(tenant.usage);
  const refusals = Object.entries(tenant.refusals ?? {}).filter(([, times]) => times);
  facts($('#refusals'), refusals.map(([limit, times]) => [limit.replaceAll('_', ' '), exact(times)]));
  failures.showOfTenant($('#tenant-failures'), tenant.failures);
  if (tenant.limits) showLimits(tenant.limits);
}

function show({ tenant, rows, isNameReused }, { isPoll } = {}) {
  showTenant(tenant);
  $('#name-reused').hidden = !isNameReused;
  const keepsRows = isPoll && connections.skipsPoll('#tenant') && !isDeleted(tenant.state);
  if (!keepsRows) connections.showOfTenant($('#tenant table'), rows);
  return !keepsRows;
}

/** The last bill of a visit's tenant, if the relay has it. It keeps only the latest of each name, and release 0.11.0 lacks the route. */
async function lastBill(visit) {
  const bill = await ask('GET', pathOf(visit.name, '/last-bill')).catch((error) => (error.status === 404 ? null : Promise.reject(error)));
  visit.id ??= bill?.id;
  return bill?.id === visit.id ? bill : null;
}

/** Asks for what the dialog shows of a visit's tenant. The routes go by name, so each answer's id is compared. */
async function request(visit) {
  const { name } = visit;
  // The connections show no id. They are the tenant's own if it still has the name afterwards.
  const listed = await list('connections', { workspace: name, sort: 'in', limit: CONNECTIONS }).catch(nullIfGone);
  const present = await ask('GET', pathOf(name)).catch(nullIfGone);
  visit.id ??= present?.id;
  const isOwn = present !== null && present.id === visit.id;
  if (isOwn && !isDeleted(present.state)) return { tenant: present, rows: listed?.connections ?? [] };

  // A deleted tenant stays on show, for its last bill.
  visit.bill ??= await lastBill(visit);
  if (!visit.id) throw new Error('There is no tenant of this name.');
  return { tenant: { ...visit.bill, state: isOwn ? 'deleting' : 'deleted' }, rows: [], isNameReused: present !== null && !isOwn };
}

export const refresh = (options) => dialog.open && current.load(options);

function clear() {
  for (const part of ['#suspension', '#name-reused', '#unclaimed', '#new-invite', '#first-tenant']) $(part).hidden = true;
  for (const part of ['#state', '#usage', '#refusals', '#tenant-failures', '#saved', '#pending', '#new-invite dl', '#tenant table', '#tenant .error']) $(part).replaceChildren();
  for (const control of dialog.querySelectorAll('[data-changes]')) control.disabled = true;
  for (const input of dialog.querySelectorAll('input')) input.value = '';
  for (const button of $('#states').children) button.ariaPressed = false;
  $('#usage-title').textContent = 'Usage';
  marking('#tenant')('');
}

/** Opens the tenant that a button of a table names. If the button has no id, the first answer supplies it. */
export function open(button) {
  const visit = { name: button.value, id: button.dataset.id, edited: new Set() };
  const ifOnShow = (step) => (...values) => isOnShow(visit) && step(...values);
  visit.load = loader(() => request(visit), ifOnShow(show), ifOnShow(marking('#tenant')));
  current = visit;

  clear();
  $('#name').textContent = visit.name;
  showPending();
  const refocus = returnTo(button);
  dialog.onclose = () => {
    // This event comes late, so the next visit may have begun.
    if (dialog.open) return;
    clear();
    refocus();
  };
  dialog.showModal();
  visit.load();
}

function showPending() {
  $('#pending').textContent = pending.has(current.name) ? 'Waiting for the relay to confirm the change…' : '';
}

/** Counts an action for a visit's tenant in or out. */
function countPending({ name }, step) {
  const actions = pending.get(name) ?? { count: 0, lastChange: Promise.resolve() };
  actions.count += step;
  if (actions.count) pending.set(name, actions);
  else pending.delete(name);
  showPending();
}

/**
 * Runs `work` for the visit that is on show, and passes its result to `done` if the visit still is. A failure after the end of
 * the visit goes above the list of tenants, so that it is neither lost nor taken for another tenant's.
 */
async function act(work, done) {
  const visit = current;
  $('#tenant .error').textContent = '';
  countPending(visit, 1);
  try {
    const result = await work(visit);
    if (isOnShow(visit)) done?.(result);
  } catch (error) {
    if (isOnShow(visit)) $('#tenant .error').textContent = error.message;
    else $('#tenants .error').textContent = `${visit.name}: ${error.message}`;
  }

  countPending(visit, -1);
  if (dialog.open && current.name === visit.name) current.load();
  tenants.refresh();
}

/** Changes a visit's tenant. A change waits for the one before it, which could otherwise arrive later and undo it. */
function change(visit, body) {
  const actions = pending.get(visit.name);
  const answer = actions.lastChange.then(() => ask('PATCH', pathOf(visit.name), { id: visit.id, ...body }));
  actions.lastChange = answer.catch(() => {});
  return answer;
}

const setState = (state) => act((visit) => change(visit, { state }));

for (const button of $('#states').children) {
  button.onclick = () => {
    $('#suspension').hidden = button.value !== 'suspended' || current.state === 'suspended';
    if ($('#suspension').hidden) setState(button.value);
    else $('#suspension [type=reset]').focus();
  };
}

$('#suspension').onreset = () => {
  $('#suspension').hidden = true;
  $('#states [value=suspended]').focus();
};
$('#suspension').onsubmit = (event) => {
  event.preventDefault();
  $('#suspension').reset();
  setState('suspended');
};

/** Shows an invite that has arrived after its visit, because it cannot be asked for again. Several can arrive in a row. */
function showLateInvite({ name }, invite) {
  const block = element('div', { className: 'invite' }, element('p'), element('dl'));
  tenants.showInvite(block, `The earlier invite of ${name} no longer works.`, invite);
  $('#late-invites').append(block);
  interruptWith($('#late'));
}

$('#late').onclose = () => $('#late').open || $('#late-invites').replaceChildren();

async function replaceInvite(visit) {
  const actions = pending.get(visit.name);
  actions.isInviting = true;
  try {
    const invite = await ask('POST', pathOf(visit.name, '/invite'), { id: visit.id });
    if (isOnShow(visit)) tenants.showInvite($('#new-invite'), 'The earlier invite no longer works.', invite);
    else showLateInvite(visit, invite);
  } finally {
    actions.isInviting = false;
  }
}

$('#replace-invite').onclick = () => {
  // Of two invites that are made at once, the one that arrives last may not be the one that works.
  if (pending.get(current.name)?.isInviting) return;
  $('#new-invite').hidden = true;
  act(replaceInvite);
};

function limitOf(field) {
  const [text, isSize] = [field.value.trim(), 'bytes' in field.dataset];
  if (!text || text === 'default') return null;
  if (/^unlimited$/i.test(text)) return UNLIMITED;
  const limit = isSize ? parseBytes(text) : Number(/^\d+$/.exec(text)?.[0]);
  if (Number.isSafeInteger(limit)) return limit;
  throw new Error(`${field.labels[0].textContent.trim()}: "${text}" is not ${isSize ? 'a size such as 500 MiB' : 'a whole number'}.`);
}

$('#limits').oninput = ({ target }) => {
  current.edited.add(target);
  $('#saved').replaceChildren();
};
$('#limits').onsubmit = (event) => {
  event.preventDefault();
  // Only the edited limits are sent, so that another operator's change of the rest stays.
  const { edited } = current;
  const edits = [...edited].map((field) => ({ field, text: field.value }));
  $('#saved').textContent = edits.length ? '' : 'Nothing to save';
  if (!edits.length) return;

  const save = (visit) => change(visit, { limits: Object.fromEntries(edits.map(({ field }) => [field.name, limitOf(field)])) });
  act(save, () => {
    // A field may have been edited again meanwhile.
    for (const { field, text } of edits) {
      if (field.value === text) edited.delete(field);
      else edited.add(field);
    }
    $('#saved').textContent = edited.size ? '' : 'Saved';
  });
};

/** A name as a keyboard types it. One that was pasted may have a no-break space, or an accent as a character of its own. */
const asTyped = (name) => name.normalize('NFKC').trim();

async function deleteTenant(visit) {
  if (asTyped($('#confirmation').value) !== asTyped(visit.name)) throw new Error("Nothing was deleted: type the tenant's name to confirm.");
  visit.bill = await ask('DELETE', pathOf(visit.name), { id: visit.id });
  return visit.bill;
}

$('#delete').onsubmit = (event) => {
  event.preventDefault();
  act(deleteTenant, (bill) => {
    $('#delete').reset();
    show({ tenant: bill, rows: [] });
    dialog.scrollTo(0, 0);
  });
};

connections.onCloseButton('#tenant', (id) => act(() => connections.close(id)));
