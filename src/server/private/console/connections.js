// The busiest and slowest connections, of the relay or of one tenant.

import { loader, marking } from './loading.js';
import { ask, list } from './relay.js';
import { $, byteRate, bytes, duration, element, exact, mayChange, nameButton, reporting, table } from './view.js';

const ROWS = 10;

const closeButton = ({ id }) => element('button', { className: 'close', value: id, title: `Close connection ${id}`, disabled: !mayChange() }, 'Close');

/** A narrow table keeps only the figure that it is sorted by. */
function figures(sort) {
  const kind = (figure) => (sort.startsWith(figure) ? 'rate' : 'rate wide');
  return [
    ['Age', (row) => duration(Math.floor(row.age_seconds)), 'wider'],
    ['In', (row) => byteRate(row.bytes_in_per_second), kind('in')],
    ['Out', (row) => byteRate(row.bytes_out_per_second), kind('out')],
    ['Backlog', (row) => (row.backlog_bytes ? `${bytes(row.backlog_bytes)}, ${duration(row.backlog_age_ms / 1000)}` : '–'), kind('backlog')],
    ['', closeButton],
  ];
}

const TENANT = ['Tenant', (row) => (row.workspace === null ? element('span', { className: 'quiet' }, row.protocol) : nameButton(row.workspace))];
const TRANSPORT = ['Transport', (row) => row.transport];

/** Fills the table of a tenant's connections. */
export function showOfTenant(target, connections) {
  table(target, [TRANSPORT, ...figures('in')], connections, 'No connections');
}

/** The places whose tables have left out their latest poll. */
const paused = new Set();

/**
 * Whether the table in `place` leaves out this poll. It does while the pointer is on a button, so that a click hits the connection
 * that was meant. It never leaves out two in a row, because its figures would then be old without being marked. Nor does it
 * leave out one while they are marked as old.
 */
export function skipsPoll(place) {
  if (paused.delete(place) || $(place).closest('.stale') || !$(`${place} td button:hover`)) return false;
  paused.add(place);
  return true;
}

/** Calls `act` with the id of each connection whose button is pressed in `place`. */
export function onCloseButton(place, act) {
  $(`${place} table`).addEventListener('click', ({ target }) => target.matches('.close') && act(target.value));
}

/** Closes a connection. One that has ended by itself needs no message. */
export const close = (id) => ask('DELETE', `connections/${encodeURIComponent(id)}`).catch((error) => error.status === 404 || Promise.reject(error));

function show({ total, connections }, { isPoll } = {}) {
  if (isPoll && skipsPoll('#connections')) return false;
  $('#total').textContent = `${connections.length} of ${exact(total)}`;
  table($('#connections table'), [TENANT, [...TRANSPORT, 'left wider'], ...figures($('#sort').value)], connections, 'No connections');
}

export const refresh = loader(() => list('connections', { sort: $('#sort').value, limit: ROWS }), show, marking('#connections'));

$('#sort').onchange = () => refresh();
onCloseButton('#connections', (id) => reporting('#connections', () => close(id)).then(() => refresh()));
