// Elements, tables and numbers. Text from the relay only ever becomes a text node.

export const $ = (selector) => document.querySelector(selector);

export function element(tag, properties, ...children) {
  const made = Object.assign(document.createElement(tag), properties);
  made.append(...children);
  return made;
}

const TONES = { active: 'good', live: 'good', suspended: 'bad', unreachable: 'bad', lapsed: 'bad', cut_off: 'bad', failed: 'bad', deleted: 'bad', unclaimed: '' };

export function badge(state, text = state.replace('_', '-')) {
  return element('span', { className: `badge ${TONES[state] ?? 'warn'}` }, text);
}

/** The relay's limits for a tenant without its own. Null is no limit. */
export const defaultLimits = {};

/** The relay's `hostname`, and the name of its `firstTenant`, for which the next start creates another if it is deleted. */
export const relayNames = {};

export const mayChange = () => $('#view-only').hidden;

/** Runs `work`, and shows its failure in the section or dialog `place`. Returns whether it succeeded. */
export async function reporting(place, work) {
  const line = $(`${place} .error`);
  try {
    await work();
    line.textContent = '';
    return true;
  } catch (error) {
    line.textContent = error.message;
    return false;
  }
}

/** Opens a dialog that nobody has just asked for. No button gets the focus, since a key that was meant for elsewhere would press it. */
export function interruptWith(dialog) {
  if (dialog.open) return;
  dialog.showModal();
  dialog.focus();
}

/** Replaces the children that differ, so that a refresh disturbs neither the focus, a click nor a selection. */
export function update(parent, children) {
  children.forEach((child, at) => {
    const old = parent.childNodes[at];
    if (!old) parent.append(child);
    else if (old.isEqualNode(child)) return;
    else if (child.childElementCount && old.cloneNode().isEqualNode(child.cloneNode())) update(old, [...child.childNodes]);
    else old.replaceWith(child);
  });
  while (parent.childNodes.length > children.length) parent.lastChild.remove();
}

/**
 * Returns a function that gives the focus back to this button of a table, wherever its row has moved by then. If the row has
 * gone, the table gets it, so that no key acts on another row.
 */
export function returnTo(button) {
  const [table, { key }] = [button.closest('table'), button.closest('tr').dataset];
  return () => {
    const row = [...table.rows].find((row) => row.dataset.key === key);
    table.tabIndex = -1;
    (row?.querySelector(`button.${button.className}:enabled`) ?? table).focus({ preventScroll: true });
  };
}

/** Fills a table. A column is its title, a function from a row to its content, and optionally a class. */
export function table(target, columns, rows, empty) {
  const focused = document.activeElement;
  const refocus = focused !== target && target.contains(focused) ? returnTo(focused) : null;
  const line = (tag, content) => element('tr', {}, ...columns.map((column) => element(tag, { className: column[2] ?? '' }, content(column))));
  const lines = rows.map((row) => line('td', ([, cell]) => cell(row)));
  lines.forEach((line, at) => (line.dataset.key = rows[at].id ?? rows[at].name));
  if (!rows.length) lines.push(element('tr', {}, element('td', { className: 'empty', colSpan: columns.length }, empty)));
  update(target, [element('thead', {}, line('th', ([title]) => title)), element('tbody', {}, ...lines)]);
  refocus?.();
}

/** Fills a description list from triples of term, text and tooltip. */
export function facts(target, triples) {
  update(target, triples.map(([term, text, title = '']) => element('div', {}, element('dt', {}, term), element('dd', { title }, text))));
}

/** A button that opens a tenant. Only the list of tenants knows its `id`. */
export function nameButton(name, id) {
  const button = element('button', { className: 'name', value: name, title: name }, name);
  if (id) button.dataset.id = id;
  return button;
}

/** The time of day of Unix milliseconds. */
export const clock = (ms) => new Date(ms).toLocaleTimeString();

const digits = (value) => String(Number(value.toFixed(value < 10 ? 2 : value < 100 ? 1 : 0)));

function scaled(value, step, units) {
  let unit = 0;
  for (; value >= 999.5 && unit < units.length - 1; unit++) value /= step;
  return digits(value) + units[unit];
}

const orDash = (format) => (value) => (Number.isFinite(value) ? format(value) : '–');

const BYTE_UNITS = ['B', 'KiB', 'MiB', 'GiB', 'TiB', 'PiB'];
export const bytes = orDash((value) => scaled(value, 1024, BYTE_UNITS.map((unit) => ` ${unit}`)));
export const byteRate = orDash((value) => `${bytes(Math.round(value))}/s`);
export const count = orDash((value) => scaled(value, 1000, ['', 'k', 'M', 'G', 'T']));
export const exact = orDash((value) => value.toLocaleString('en').replaceAll(',', '\u202f'));
export const percent = orDash((share) => `${(share * 100).toFixed(share < 0.1 ? 1 : 0)}%`);
export const duration = orDash((seconds) => {
  const [size, unit] = [[86400, 'd'], [3600, 'h'], [60, 'min'], [1, 's']].find(([size]) => seconds >= size) ?? [0.001, 'ms'];
  return seconds ? `${size > 1 ? Math.floor(seconds / size) : digits(seconds / size)} ${unit}` : '0 s';
});

/** A size without rounding, in the largest binary or decimal unit that divides it. */
export function exactBytes(value) {
  const units = BYTE_UNITS.flatMap((unit, power) => [[1000 ** power, unit.replace('i', '')], [1024 ** power, unit]]);
  const [size, unit] = units.findLast(([size]) => value && value % size === 0) ?? units[0];
  return `${value / size} ${unit}`;
}

/** The bytes of a size such as `1.5 GiB` or `10MB`, or NaN. The relay's `size::parse` has the same rules. */
export function parseBytes(text) {
  const [, number, prefix, binary] = /^(\d+(?:\.\d+(?= ?[kmgtp]))?) ?(?:([kmgtp])(i?)b?|b)?$/i.exec(text) ?? [];
  return Math.round(number * (binary ? 1024 : 1000) ** (prefix ? 'kmgtp'.indexOf(prefix.toLowerCase()) + 1 : 0));
}
