// What is wrong, and what the cluster has been doing.

import { settings } from '../api.js';
import { count, duration, latency, number, rate, size, time } from '../format.js';
import { Certificates } from '../parts/certificates.js';
import { Chart } from '../parts/chart.js';
import { Card, Figures, Heading, Message, WindowChoice, html, link, useState } from '../ui.js';
import { EventTable, useEvents } from './events.js';

const PROBLEMS_AT_FIRST = 6;

export function OverviewPage({ cluster, windowS, setWindowS }) {
  const { nodes = [], observer } = cluster;
  const events = useEvents().data ?? [];
  // The catalog cannot record the beginning of its own outage.
  const unrecorded = (cluster.problems ?? []).filter((problem) => !events.some((event) => event.text === problem.text && event.time_s >= problem.since_s - 5));
  const marks = [...events, ...unrecorded.map(({ text, since_s: since }) => ({ kind: 'problem', text, time_s: since }))];
  const included = nodes.filter((one) => one.age_s !== undefined).length;
  const note = included < nodes.length && `only ${included} of ${nodes.length} nodes`;
  const stale = nodes.filter((one) => one.is_stale).map(({ node, age_s: age }) => `${node.name ?? 'a new node'} (${reportAge(age)})`);
  return html`
    <${Heading} title="Overview"><${WindowChoice} value=${windowS} onChange=${setWindowS} /><//>
    <${Problems} problems=${cluster.problems} nowS=${observer.time_s} stale=${stale} />
    ${cluster.margin && html`<p class="soft margin">${cluster.margin.text}</p>`}
    ${settings.is_demo && !cluster.problems && html`<p class="notice">
      These are real nodes under load. <a href=${link('cluster')}>Stop one on the cluster map</a>, and see the others take over.
    </p>`}
    <${Figures} items=${[
      ['Nodes up', `${nodes.filter(({ node }) => node.health === 'up').length} of ${nodes.length}`],
      ['Keyspaces', count(cluster.keyspaces)],
      ['Ranges', count(cluster.ranges)],
      ['Ranges moving', count(cluster.moving)],
    ]} />
    <${Charts} cluster=${cluster} events=${marks} windowS=${windowS} note=${note} />
    <p class="soft">Triangles mark events. Node ${observer.name} has collected these figures${stale.length > 0 && `, but lacks ${stale.join(', ')}`}.</p>
    <${Card} title="Latest events" tools=${html`<a href=${link('events')}>All events</a>`}><${EventTable} events=${events.slice(-5).reverse()} /><//>
    <${Certificates} nodes=${nodes} nowS=${observer.time_s} />`;
}

const field = (name) => (point) => number(point[name]);
const ifCalled = (name) => (point) => (point.calls_per_s ? point[name] : null);

/** Three charts. The cluster has failed to serve a call, or a quota or another limit has refused it. */
export const CallCharts = ({ chart }) => html`
  <${Chart} ...${chart} title="Requests" format=${rate} series=${[['', field('calls_per_s')]]} />
  <${Chart} ...${chart} title="Latency" format=${latency} least=${1000} series=${[['median', ifCalled('p50_us')], ['p99', ifCalled('p99_us')]]} />
  <${Chart} ...${chart} title="Errors" kind=${chart.points.some(field('failures_per_s')) ? 'bad' : ''} format=${rate}
    series=${[['failed', field('failures_per_s')], ['over a limit', field('refusals_per_s')]]} />`;

/** The history of the cluster, or of the node that the overview was asked for. */
export function Charts({ cluster: { history = [], observer, step_s: stepS }, events, windowS, note }) {
  const chart = { note, points: history, events, endS: number(observer.time_s), windowS, stepS };
  return html`<div class="columns">
    <${CallCharts} chart=${chart} />
    <${Chart} ...${chart} title="Data on disk, without logs" format=${size} least=${1000} series=${[['', field('disk_used_bytes')]]} />
  </div>`;
}

export const reportAge = (age) => (age === undefined ? 'no report' : `last report ${duration(age)} ago`);

function Problems({ problems, nowS, stale }) {
  if (!problems && stale.length) return html`<p class="notice">No known problems, but this page lacks ${stale.join(', ')}.</p>`;
  if (!problems) return html`<p class="notice good">No problems. All nodes are up, and every keyspace serves reads and writes.</p>`;
  return html`<${ProblemList} problems=${problems} nowS=${nowS} />`;
}

export function ProblemList({ problems, nowS }) {
  const [length, setLength] = useState(PROBLEMS_AT_FIRST);
  return html`<div class="problems">
    ${problems.slice(0, length).map((problem) => html`<article class="notice ${problem.is_critical ? 'bad' : 'warn'}" data-kind=${problem.kind}>
      <div class="heading">
        <h2><${Message} text=${problem.text} /></h2>
        <small>since ${time(problem.since_s)}, for ${duration(nowS - problem.since_s)}</small>
      </div>
      <p><${Message} text=${problem.remedy} /></p>
    </article>`)}
    ${problems.length > length && html`<button onClick=${() => setLength(Infinity)}>Show ${problems.length - length} more</button>`}
  </div>`;
}
