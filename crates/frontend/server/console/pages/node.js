// One node: its state, its core threads, its charts, its links and its clients.

import { drainNode } from '../actions.js';
import { count, latency, namer, number, rate, sentence, size } from '../format.js';
import { Certificates } from '../parts/certificates.js';
import { CoreThreadList } from '../parts/core-threads.js';
import { Badge, Bar, Card, Figures, Heading, Table, WindowChoice, html, link } from '../ui.js';
import { Connections } from './clients.js';
import { EventTable, useEvents } from './events.js';
import { Charts, ProblemList, reportAge } from './overview.js';

/** How a disk that is not ample is marked: its kind and its text. */
export const DISK_MARKS = { low: ['warn', 'disk low'], full: ['bad', 'disk full'] };

export function DiskUse({ node: { disk, disk_used_bytes: used, disk_free_bytes: free } }) {
  const share = disk === 'full' ? 1 : number(used) / (number(used) + number(free));
  return html`${size(used)}, ${size(free)} free<${Bar} share=${share} kind=${DISK_MARKS[disk]?.[0]} />`;
}

function clockError({ error_us: errorUs, exceeds_clock_offset: exceedsClockOffset }) {
  if (errorUs === undefined) return 'unknown';
  return html`${latency(errorUs)} ${exceedsClockOffset && html`<${Badge} kind="bad">offset exceeded<//>`}`;
}

export function NodePage({ cluster, id, act, windowS, setWindowS }) {
  const allEvents = useEvents().data ?? [];
  const found = cluster.nodes?.find((one) => one.node.id === id);
  if (!found) return html`<p class="notice">The cluster has no such node. <a href=${link('cluster')}>See the map.</a></p>`;
  const { node, links, age_s: age, is_stale: isStale } = found;
  const nameOf = namer(cluster.nodes.map((one) => one.node));
  const name = nameOf(id);
  const mentions = ({ text }) => text.split(/[\s,:;()]+/).some((word) => word.replace(/\.$/, '') === name);
  const [events, problems] = [allEvents.filter(mentions), cluster.problems?.filter(mentions) ?? []];
  const resumes = node.duty !== 'serving';
  const mark = DISK_MARKS[node.disk];
  return html`
    <${Heading} title="Node ${name}">
      ${node.duty !== 'waiting' && html`<button onClick=${() => act(drainNode(node, resumes))}>${resumes ? 'Resume' : 'Drain'}…</button>`}
      <${WindowChoice} value=${windowS} onChange=${setWindowS} />
    <//>
    <p class="tools">
      <${Badge} kind=${node.health === 'up' ? 'good' : 'bad'}>${node.health}<//>
      ${resumes && html`<${Badge} kind="warn">${node.duty}<//>`}
      ${mark && html`<${Badge} kind=${mark[0]}>${mark[1]}<//>`}
      <small>${[node.version, ...(node.locality ?? [])].filter(Boolean).join(' · ')} ${isStale && sentence(reportAge(age))}</small>
    </p>
    ${problems.length > 0 && html`<${ProblemList} problems=${problems} nowS=${cluster.observer.time_s} />`}
    <${Figures} items=${[
      ['Replicas', count(node.replicas)], ['Leaders', count(node.leaders)], ['Requests', isStale ? '–' : rate(node.calls_per_s)],
      ['Disk', age === undefined ? '–' : html`<${DiskUse} node=${node} />`],
      [node.clock?.is_declared ? 'Declared clock error' : 'Clock error', isStale ? '–' : clockError(node.clock ?? {})],
    ]} />
    ${!isStale && node.core_threads && html`<${Card} title="Core threads" tools=${html`<small>Core thread 0 also counts the range of the catalog.</small>`}>
      <${CoreThreadList} threads=${node.core_threads} />
    <//>`}
    <${Charts} cluster=${cluster} events=${events} windowS=${windowS} note=${age === undefined && 'no report'} />
    <${Certificates} nodes=${[found]} nowS=${cluster.observer.time_s} />
    <${Connections} scope=${{ cluster, node: id }} act=${act} />
    <div class="columns">
      <${Card} title="Links"><${Table} rows=${links} empty=${isStale ? 'The node has not reported them.' : 'This is the only node.'} columns=${[
        ['To', (one) => html`<a href=${link('node', { id: one.node })}>${nameOf(one.node)}</a>`, 'wide'],
        ['Round trip', (one) => (one.is_broken ? html`<${Badge} kind="bad">broken<//>` : latency(one.round_trip_us)), 'number'],
      ]} /><//>
      <${Card} title="Events that name it"><${EventTable} events=${events.slice(-6).reverse()} /><//>
    </div>`;
}
