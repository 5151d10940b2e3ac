// The load of the core threads of a node.

import { count, number } from '../format.js';
import { Badge, Bar, html } from '../ui.js';

/** The threshold of the alert for a saturated core thread. */
const SATURATED_PERCENT = 90;

const percent = (thread) => number(thread.busy_percent);
const kindOf = (thread) => (thread.is_stalled ? 'bad' : percent(thread) > SATURATED_PERCENT ? 'warn' : '');
const LoadBar = ({ thread }) => html`<${Bar} share=${thread.is_stalled ? 1 : percent(thread) / 100} kind=${kindOf(thread)} />`;

/** The core thread of a node that has a keyspace; see `Node.core_threads` in nodes.proto. */
export const coreThreadOf = (keyspace, node) => Math.max(0, number(keyspace.id) - 1) % node.core_threads.length;

/** All figures of each core thread. */
export const CoreThreadList = ({ threads }) => html`<div class="core-threads">${threads.map((thread, at) => html`<div>
  <b>Core thread ${at}:</b> ${thread.is_stalled ? html`<${Badge} kind="bad">stalled<//>` : `${percent(thread)} % busy`}
  <${LoadBar} thread=${thread} />
  <small>Leads ${count(thread.leaders)} of ${count(thread.replicas)}, ${count(thread.queued_events)} queued</small>
</div>`)}</div>`;

/** One line with a bar for each core thread. */
export function CoreThreadStrip({ threads }) {
  const stalled = threads.findIndex((thread) => thread.is_stalled);
  const busiest = `${threads.length > 1 ? `Busiest of ${threads.length} core threads` : 'Load of its core thread'}: ${Math.max(...threads.map(percent))} %`;
  return html`<small>
    ${stalled >= 0 ? `Core thread ${stalled} is stalled` : busiest}
    <span class="core-thread-strip">${threads.map((thread) => html`<${LoadBar} thread=${thread} />`)}</span>
  </small>`;
}
