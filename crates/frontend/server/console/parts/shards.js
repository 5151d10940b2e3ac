// The load of the shards of a node.

import { count, number } from '../format.js';
import { Badge, Bar, html } from '../ui.js';

/** The threshold of the alert for a saturated shard. */
const SATURATED_PERCENT = 90;

const percent = (shard) => number(shard.busy_percent);
const kindOf = (shard) => (shard.is_stuck ? 'bad' : percent(shard) > SATURATED_PERCENT ? 'warn' : '');
const LoadBar = ({ shard }) => html`<${Bar} share=${shard.is_stuck ? 1 : percent(shard) / 100} kind=${kindOf(shard)} />`;

/** The shard of a node that has a keyspace; see `Node.shards` in nodes.proto. */
export const shardOf = (keyspace, node) => Math.max(0, number(keyspace.id) - 1) % node.shards.length;

/** All figures of each shard. */
export const ShardList = ({ shards }) => html`<div class="shards">${shards.map((shard, at) => html`<div>
  <b>Shard ${at}:</b> ${shard.is_stuck ? html`<${Badge} kind="bad">stuck<//>` : `${percent(shard)} % busy`}
  <${LoadBar} shard=${shard} />
  <small>Leads ${count(shard.leaders)} of ${count(shard.replicas)}, ${count(shard.queued_events)} queued</small>
</div>`)}</div>`;

/** One line with a bar for each shard. */
export function ShardStrip({ shards }) {
  const stuck = shards.findIndex((shard) => shard.is_stuck);
  const busiest = `${shards.length > 1 ? `Busiest of ${shards.length} shards` : 'Load of its shard'}: ${Math.max(...shards.map(percent))} %`;
  return html`<small>
    ${stuck >= 0 ? `Shard ${stuck} is stuck` : busiest}
    <span class="shard-strip">${shards.map((shard) => html`<${LoadBar} shard=${shard} />`)}</span>
  </small>`;
}
