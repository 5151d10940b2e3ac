// The cluster map: where the ranges are, and how the nodes reach each other.

import { drainNode, moveLeader, splitRange, unpinRange } from '../actions.js';
import { administer, settings } from '../api.js';
import { count, namer, number, plural, rate, sentence, size, span } from '../format.js';
import { ClusterMap, Legend, LinkMatrix } from '../parts/map.js';
import { CoreThreadStrip } from '../parts/core-threads.js';
import { Card, CloseButton, Dialog, Failure, Figures, Heading, Pending, Search, html, link, usePoll, useState, useWork } from '../ui.js';
import { EventTable, useEvents } from './events.js';
import { RangeState } from './keyspaces.js';
import { DISK_MARKS, DiskUse } from './node.js';
import { reportAge } from './overview.js';

const NAMED_COLOURS_MAX = 8;
const DEMO_NODES_MAX = 9;

const drawnRange = (range) => ({
  voters: [], learners: [], joining: [], leaving: [], ...range,
  id: range.range, label: range.range, group: number(range.id), title: `Range ${range.range} of ${range.name}, ${span(range)}`,
});

export function ClusterPage({ cluster, act }) {
  const [text, setText] = useState('');
  const [selected, select] = useState(null);
  const [run, { error }] = useWork();
  const demo = (action) => run(async () => {
    if (!(await fetch(`demo/${action}`, { method: 'POST' })).ok) throw new Error('the demo has refused that');
  });
  const search = async (signal) => ({ text, ...(await administer('monitor/ranges', { text, data_ranges: true, order: 'CHANGE' }, signal)) });
  const poll = usePoll(search, [text], 500, 1000);
  const events = useEvents(6).data ?? [];
  const { ranges = [], total = 0 } = poll.data ?? {};
  const [drawn, all] = [ranges.map(drawnRange), cluster.nodes ?? []];
  const nameOf = namer(all.map(({ node }) => node));

  const drawnNode = (overview) => {
    const { id, locality = [], health, duty, disk, replicas } = overview.node;
    const shown = drawn.filter((range) => range.voters.includes(id) || range.learners.includes(id)).length;
    return {
      id, locality, name: nameOf(id), href: link('node', { id }), isDown: health !== 'up', isFull: disk === 'full', links: overview.links,
      state: [health, duty, DISK_MARKS[disk]?.[1]].filter((word) => word && word !== 'up' && word !== 'serving').join(', '),
      hidden: text || total === ranges.length ? 0 : number(replicas) - shown,
      details: html`<${NodeDetails} ...${overview} act=${act} demo=${demo} />`,
    };
  };
  const nodes = all.map(drawnNode).sort((a, b) => a.name.localeCompare(b.name, 'en', { numeric: true }));
  const linkOf = (from, to) => {
    const found = from.links?.find((one) => one.node === to.id);
    return found && { ms: found.round_trip_us / 1000, isBroken: found.is_broken };
  };
  const groups = [...new Map(drawn.map((range) => [range.group, range.name]))].sort(([a], [b]) => a - b);
  const range = ranges.find((one) => one.range === selected);
  return html`
    <${Heading} title="Cluster map">
      <${Search} label="Filter keyspaces" value=${text} onChange=${setText} />
      ${settings.is_demo && html`<button disabled=${nodes.length >= DEMO_NODES_MAX} onClick=${() => demo('add')}>Add a node</button>`}
    <//>
    <${Failure} error=${error} />
    <${Pending} poll=${poll} />
    <p class="soft">
      ${'Each tile is a replica of a range. Select one for details. '}
      ${total > ranges.length && `The map draws ${ranges.length} of ${count(total)} ranges, first those that lack a leader or move.`}
    </p>
    ${poll.data && html`<${ClusterMap} key=${poll.data.text} nodes=${nodes} ranges=${drawn} onSelect=${select} />`}
    <${Legend} groups=${groups.length > NAMED_COLOURS_MAX ? [] : groups} />
    <div class=${nodes.length > DEMO_NODES_MAX ? 'stack' : 'columns'}>
      <${Card} title="Links" tools=${html`<small>Round trips in ms. ×: the row hears nothing from the column. ?: unknown.</small>`}>
        ${nodes.length > 1 ? html`<${LinkMatrix} nodes=${nodes} linkOf=${linkOf} />`
          : html`<p class="empty">This is the only node. <code>quorate node token</code> lets others join.</p>`}
      <//>
      <${Card} title="Latest events"><${EventTable} events=${events.toReversed()} /><//>
    </div>
    ${range && html`<${RangeDialog} range=${range} nameOf=${nameOf} act=${act} onClose=${() => select(null)} />`}`;
}

function NodeDetails({ node, age_s: age, is_stale: isStale, act, demo }) {
  const [isUp, resumes] = [node.health === 'up', node.duty !== 'serving'];
  return html`
    <small>Leads ${count(node.leaders)} of ${plural(node.replicas, 'range')}<br />${isStale ? sentence(reportAge(age)) : `Requests of clients: ${rate(node.calls_per_s)}`}</small>
    ${!isStale && node.core_threads && html`<${CoreThreadStrip} threads=${node.core_threads} />`}
    ${age !== undefined && html`<small><${DiskUse} node=${node} /></small>`}
    <div class="tools">
      ${settings.is_demo && html`<button class="small primary" onClick=${() => demo(`${isUp ? 'stop' : 'start'}/${node.name}`)}>${isUp ? 'Stop' : 'Start'}</button>`}
      ${node.duty !== 'waiting' && html`<button class="small" onClick=${() => act(drainNode(node, resumes))}>${resumes ? 'Resume' : 'Drain'}…</button>`}
    </div>`;
}

function RangeDialog({ range, nameOf, act, onClose }) {
  const begin = (action) => (event) => {
    event.target.closest('dialog').close();
    act(action);
  };
  return html`<${Dialog} title="Range ${range.range} of ${range.name}" onClose=${onClose}><div class="stack">
    <p><${RangeState} range=${range} nameOf=${nameOf} /></p>
    ${span(range) === 'sequencer' && html`<p class="soft">The sequencer has no keys of its own. It numbers the writes of the other ranges, and shows their total size.</p>`}
    <${Figures} items=${[
      ['Span', span(range)], ['Size', range.revision ? size(range.size_bytes) : '–'],
      ['Leader', range.leader ? nameOf(range.leader) : '–'], ['Voters', range.voters?.map(nameOf).sort().join(', ')],
    ]} />
    <p class="tools">
      <button disabled=${!(range.voters?.length > 1)} onClick=${begin(moveLeader(range, nameOf))}>Move leader…</button>
      <button onClick=${begin(splitRange(range.name))}>Split…</button>
      ${range.is_manual && html`<button onClick=${begin(unpinRange(range))}>Unpin…</button>`}
      <${CloseButton}>Close<//>
      <a href=${link('keyspace', { keyspace: range.name })}>Open the keyspace</a>
    </p>
  </div><//>`;
}
