// The dialog of one tenant: its state, usage, limits and connections, and deleting it.

import { closeOnClick, showOfTenant } from './connections.js';
import * as failures from './failures.js';
import { ask, latest, list, pathOf } from './relay.js';
import * as tenants from './tenants.js';
import { $, bytes, defaultLimits, exact, exactBytes, facts, mayChange, parseBytes, reporting, returnTo, update } from './view.js';

const CONNECTIONS = 5;
const UNLIMITED = Number.MAX_SAFE_INTEGER;

const dialog = $('#tenant');
const fields = [...$('#limits').querySelectorAll('input')];
let name;
let shown;
/** The usage with which the relay answered a deletion. Later answers lack what has been removed. */
let finalUsage;

function limitText(field, limit) {
  if (limit >= UNLIMITED) return 'unlimited';
  return 'bytes' in field.dataset ? exactBytes(limit) : limit;
}

function show(tenant) {
  if (tenant.name !== name) return;
  shown = tenant;
  const [{ state, limits }, usage] = [tenant, finalUsage ?? tenant.usage];
  update($('#state'), [tenants.stateBadge(tenant)]);
  for (const button of $('#states').children) button.ariaPressed = button.value === state;
  for (const control of dialog.querySelectorAll('[data-changes]')) control.disabled = !mayChange() || state.startsWith('delet');
  const size = (value) => [bytes(value), `${value} bytes`];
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
  ]);
  const refusals = Object.entries(tenant.refusals ?? {}).filter(([, times]) => times);
  facts($('#refusals'), refusals.map(([limit, times]) => [limit.replaceAll('_', ' '), exact(times)]));
  failures.showOfTenant($('#tenant-failures'), tenant.failures);
  for (const field of fields) {
    const limit = limits[field.name];
    if (field.name in defaultLimits) field.placeholder = `default: ${limitText(field, defaultLimits[field.name] ?? UNLIMITED)}`;
    // A field that has been edited keeps its text.
    if (field.value === field.defaultValue) field.value = field.defaultValue = limit === null ? '' : limitText(field, limit);
  }
}

/** A tenant that has gone stays on show, for its final bill. */
const ifGone = (instead) => (error) => (error.status === 404 ? instead : Promise.reject(error));
const loadTenant = latest(() => ask('GET', pathOf(name)).catch(shown && ifGone({ ...shown, state: 'deleted' })), show);
const loadConnections = latest(
  () => list('connections', { workspace: name, sort: 'in', limit: CONNECTIONS }).catch(ifGone({ connections: [] })),
  ({ connections }) => showOfTenant($('#tenant table'), connections),
);

/** A refresh that succeeds leaves the message of a failed action in place. */
async function reload(loads) {
  try {
    await Promise.all(loads.map((load) => load()));
  } catch (error) {
    $('#tenant .error').textContent = error.message;
  }
}

export const refresh = () => dialog.open && reload($('#tenant td button:hover') ? [loadTenant] : [loadTenant, loadConnections]);

/** Opens the tenant that a button of a table names. */
export function open(button) {
  $('#name').textContent = name = button.value;
  dialog.onclose = returnTo(button);
  $('#suspension').hidden = true;
  shown = finalUsage = undefined;
  for (const part of ['#state', '#usage', '#refusals', '#tenant-failures', '#saved', '#tenant table', '#tenant .error']) $(part).replaceChildren();
  for (const control of dialog.querySelectorAll('[data-changes]')) control.disabled = true;
  for (const input of dialog.querySelectorAll('input')) input.value = input.defaultValue = '';
  for (const button of $('#states').children) button.ariaPressed = false;
  dialog.showModal();
  refresh();
}

async function change(body) {
  await ask('PATCH', pathOf(name), body);
  tenants.refresh();
}

const setState = (state) => reporting('#tenant', () => change({ state })).then(refresh);

for (const button of $('#states').children) {
  button.onclick = () => {
    $('#suspension').hidden = button.value !== 'suspended' || shown.state === 'suspended';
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

function limitOf(field) {
  const [text, isSize] = [field.value.trim(), 'bytes' in field.dataset];
  if (!text || text === 'default') return null;
  if (/^unlimited$/i.test(text)) return UNLIMITED;
  const limit = isSize ? parseBytes(text) : Number(/^\d+$/.exec(text)?.[0]);
  if (Number.isSafeInteger(limit)) return limit;
  throw new Error(`${field.labels[0].textContent.trim()}: "${text}" is not ${isSize ? 'a size such as 500 MiB' : 'a whole number'}.`);
}

$('#limits').oninput = () => $('#saved').replaceChildren();
$('#limits').onsubmit = (event) => {
  event.preventDefault();
  reporting('#tenant', async () => {
    // Only the edited limits are sent, so that another operator's change of the rest stays.
    const edited = fields.filter((field) => field.value !== field.defaultValue);
    if (edited.length) await change({ limits: Object.fromEntries(edited.map((field) => [field.name, limitOf(field)])) });
    for (const field of edited) field.defaultValue = field.value;
    $('#saved').textContent = 'Saved';
  }).then(refresh);
};

$('#delete').onsubmit = (event) => {
  event.preventDefault();
  reporting('#tenant', async () => {
    if ($('#confirmation').value.trim() !== name) throw new Error("Nothing was deleted: type the tenant's name to confirm.");
    const last = await ask('DELETE', pathOf(name));
    if (last.name === name) finalUsage = last.usage;
    show(last);
    dialog.scrollTo(0, 0);
    tenants.refresh();
  });
};

closeOnClick('#tenant', () => reload([loadConnections]));
