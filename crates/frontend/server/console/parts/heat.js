// The load of spans of keys over time: one row for each span, one column for each interval.

import { fromWire, parentOf, showKey } from '../bytes.js';
import { number, rate, time } from '../format.js';
import { html, link } from '../ui.js';

export function HeatMap({ keyspace, activity: { heat, start_s: startS, step_s: stepS } }) {
  if (!heat) return html`<p class="empty">No client has used a key in this time.</p>`;
  const top = Math.max(...heat.flatMap((row) => row.calls_per_s));
  const timeOf = (column) => time(number(startS) + column * stepS);
  const cell = (value, column) => html`<i title="${rate(value)} at ${timeOf(column)}"
    style=${{ opacity: value ? 0.1 + 0.9 * (value / top) ** 0.6 : 0 }} />`;
  const row = ({ start, calls_per_s: values }) => {
    const key = showKey(fromWire(start));
    return html`<a class="key" title=${key} href=${link('keys', { keyspace, prefix: showKey(parentOf(fromWire(start))) })}><bdi>${key}</bdi></a>
      <div role="img" aria-label="up to ${rate(Math.max(...values))}">${values.map(cell)}</div>`;
  };
  return html`<div class="heat">
    ${heat.map(row)}
    <small>Each row begins at its key.</small>
    <p class="axis"><span>${timeOf(0)}</span><span>0 <i class="scale" /> ${rate(top)}</span><span>now</span></p>
  </div>`;
}
