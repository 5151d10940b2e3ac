// Numbers and times as text. The API omits zeros, and sends 64-bit numbers as strings.

import { fromWire, showKey } from './bytes.js';

export const number = (value) => Number(value ?? 0);
export const count = (value) => number(value).toLocaleString('en');
export const plural = (value, noun) => `${count(value)} ${noun}${number(value) === 1 ? '' : 's'}`;
export const sentence = (text) => (/[.!?]$/.test(text) ? text : `${text}.`).replace(/^\w/, (first) => first.toUpperCase());
export const cut = (text, length = 200) => (text.length > length ? `${text.slice(0, length)}…` : text);

function scaled(value, units, step = 1000) {
  let [rest, unit] = [number(value), 0];
  for (; rest >= 999.5 && unit < units.length - 1; unit += 1) rest /= step;
  return `${Number(rest.toPrecision(rest < 10 ? 2 : 3))}${units[unit]}`;
}

export const size = (bytes) => scaled(bytes, [' B', ' KiB', ' MiB', ' GiB', ' TiB', ' PiB'], 1024);

/** A size that an administrator has set, with the largest unit that divides it, as on the command line. */
export function exactSize(value) {
  const bytes = number(value);
  const units = [...'TGMK'].flatMap((letter, at) => [[1024 ** (4 - at), `${letter}iB`], [1000 ** (4 - at), `${letter.replace('K', 'k')}B`]]);
  const unit = units.find(([length]) => bytes % length === 0 && bytes / length < 100000);
  return unit ? `${bytes / unit[0]} ${unit[1]}` : size(bytes);
}

export const rate = (perSecond) => scaled(perSecond, ['/s', 'k/s', 'M/s']);
export const latency = (us) => scaled(us, [' µs', ' ms', ' s']);

/** Reads a size such as "2 GB" or "512MiB". An empty text and "none" are 0. */
export function parseSize(text) {
  const match = /^\s*(\d+(?:\.\d+)?)\s*(?:([kmgt])(i?))?b?\s*$/i.exec(text.trim().replace(/^(none)?$/i, '0'));
  if (!match) throw new Error('write the quota like 500 MB or 2 GiB, or none');
  const power = ' kmgt'.indexOf(match[2]?.toLowerCase() ?? ' ');
  return BigInt(Math.ceil(match[1] * (match[3] ? 1024 : 1000) ** power)).toString();
}

export function duration(seconds) {
  const [unit, name] = [[86400, 'days'], [3600, 'h'], [60, 'min']].find(([length]) => seconds >= 2 * length) ?? [1, 's'];
  return `${Math.max(0, Math.floor(seconds / unit))} ${name}`;
}

/** The local time, with the date unless it is today. */
export function time(unixSeconds) {
  const date = new Date(number(unixSeconds) * 1000);
  const [day, clock] = date.toLocaleString('sv').split(' ');
  return date.toDateString() === new Date().toDateString() ? clock : `${day} ${clock}`;
}

/** The keys of a range of the API. */
export function span(range) {
  if (!range.span) return range.data_ranges ? 'sequencer' : 'all keys';
  const bound = (key, open) => (key ? `"${cut(showKey(fromWire(key)), 60)}"` : open);
  return `${bound(range.span.start, 'first')} … ${bound(range.span.end, 'last')}`;
}

export const hexId = (id) => BigInt.asUintN(64, BigInt(id ?? 0)).toString(16);

/** Returns a function from the id of a node to its name. */
export const namer = (nodes) => (id) => nodes.find((node) => node.id === id)?.name ?? hexId(id);
