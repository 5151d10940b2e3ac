// Services, their instances, and the output of the checks that fail.

import { fromText, visible } from '../bytes.js';
import { count, cut, plural } from '../format.js';
import { CHECKER, NODES, Registry, SERVICES, STATUSES } from '../registry.js';
import { Badge, Card, Choice, Figures, Heading, Pager, Pending, Search, Table, html, link, sleep } from '../ui.js';
import { useMemo, usePoll, useRef, useState, useTask } from '../ui.js';
import { keyLink } from './key.js';
import { KeyspacePicker, Staleness, delayOf, readableSpans, within } from './keys.js';
import { Login } from './login.js';

const PAGE_LENGTH = 25;
const CHECKS_SHOWN = 4;
const OUTPUT_LENGTH_MAX = 1000;
const DRAW_MS = 500;
/** Before the page reads all keys again, it pauses for this time and for this multiple of the last reading. */
const PAUSE_MS = 2000;
const PAUSE_FACTOR = 3;
/** A reading that has failed counts with at most this time. Otherwise one timeout would leave the page empty for minutes. */
const FAILED_LOAD_MS_MAX = 4000;

const KINDS = { passing: 'good', warning: 'warn', critical: 'bad' };

/** A text from a record. It cannot change the direction of its neighbours. */
const shown = (text, length = 120) => html`<bdi>${cut(visible(cut(text, length)), length)}</bdi>`;

/** Returns `{ data, at, error }` like a poll. `waitsSince` is set until the node has confirmed the watch. */
function useRegistry(keyspace, spans) {
  const feed = useRef({}).current;
  const onLive = () => Object.assign(feed, { error: null, waitsSince: null });
  useTask(async (signal) => {
    while (!signal.aborted) {
      const began = Date.now();
      let loadMs;
      try {
        feed.data = await Registry.load(keyspace, spans, signal);
        loadMs = Date.now() - began;
        Object.assign(feed, { at: Date.now(), waitsSince: Date.now() });
        await feed.data.follow(onLive, signal);
      } catch (error) {
        if (signal.aborted) return;
        if (!feed.error) feed.at = Date.now();
        if (error.isDenied) feed.data = null;
        feed.error = error;
      }
      await sleep(PAUSE_MS + PAUSE_FACTOR * (loadMs ?? Math.min(FAILED_LOAD_MS_MAX, Date.now() - began)));
    }
  }, [JSON.stringify(spans)]);
  // Draws at a steady rate, however many events arrive.
  usePoll(async () => null, [], DRAW_MS);
  return feed;
}

export function ServicesPage({ cluster, keyspace, service }) {
  const access = usePoll(async (signal, known) => known ?? readableSpans(keyspace, signal), []);
  return html`
    <${Heading} title="Services of ${keyspace}">${cluster && html`<${KeyspacePicker} page="services" keyspace=${keyspace} />`}<//>
    ${access.error?.isDenied ? html`<${Login} keyspace=${keyspace} />` : html`<${Pending} poll=${access} />`}
    ${access.data && ([NODES, SERVICES].every((prefix) => within(access.data, prefix).length > 0)
      ? html`<${Staleness} keyspace=${keyspace} /><${Directory} keyspace=${keyspace} readable=${access.data} selected=${service} />`
      : html`<p class="notice">This page needs the permission to read <code>${NODES}</code>, and all or a part of <code>${SERVICES}</code>.</p>`)}`;
}

/** The numbers of instances by status, for each service. The services keep the order of their first instances. */
function summarize(instances) {
  const services = new Map();
  for (const { service: name, status } of instances) {
    if (!services.has(name)) services.set(name, { name, passing: 0, warning: 0, critical: 0 });
    services.get(name)[status] += 1;
  }
  return [...services.values()];
}

function Directory({ keyspace, readable, selected }) {
  const feed = useRegistry(keyspace, [NODES, SERVICES, CHECKER].flatMap((prefix) => within(readable, prefix)));
  const { instances, invalid, lacksChecker } = feed.data?.view() ?? {};
  const services = useMemo(() => summarize(instances ?? []), [instances]);
  if (feed.error?.needsLogin) return html`<${Login} keyspace=${keyspace} />`;
  if (!instances) return html`<${Pending} poll=${feed} />`;
  const total = (status) => count(services.reduce((sum, service) => sum + service[status], 0));
  const delay = delayOf(feed);
  return html`
    <${Pending} poll=${feed} />
    ${delay && html`<p class="notice warn">${delay}</p>`}
    ${lacksChecker && within(readable, CHECKER).length > 0 && html`<p class="notice warn">
      No node runs the HTTP, TCP and gRPC checks now, so their results do not change. They need a keyspace with <code>--check-networks</code>,
      ${' '}and a node with <code>--listen-consul-urls</code> or <code>--listen-dns</code>.
    </p>`}
    ${invalid.length > 0 && html`<p class="notice warn">
      This page leaves out ${plural(invalid.length, 'invalid record')}. The first is ${keyLink(keyspace, invalid[0])}.
    </p>`}
    ${instances.length === 0 ? html`<${Card}><p class="empty">
      No services yet. Add one with <code>quorate --keyspace ${keyspace} service register web --address 10.0.0.5 --port 80</code>
    </p><//>` : html`
      <${Figures} items=${[['Services', count(services.length)], ['Passing', total('passing')], ['Warning', total('warning')], ['Critical', total('critical')]]} />
      <div class="columns services">
        <${Services} keyspace=${keyspace} services=${services} selected=${selected} />
        <${Instances} key=${selected} keyspace=${keyspace} instances=${instances} selected=${selected} />
      </div>`}`;
}

function PagedTable({ rows, ...table }) {
  const [wanted, setSkip] = useState(0);
  // Rows may vanish while their page is shown.
  const skip = wanted < rows.length ? wanted : 0;
  return html`<${Table} rows=${rows.slice(skip, skip + PAGE_LENGTH)} ...${table} />
    <${Pager} skip=${skip} length=${PAGE_LENGTH} total=${rows.length} onChange=${setSkip} />`;
}

function Services({ keyspace, services, selected }) {
  const [text, setText] = useState('');
  const rows = services.filter(({ name }) => name.toLowerCase().includes(text.toLowerCase()));
  const health = (service) => html`<div class="tools">${STATUSES.map((status) => service[status] > 0
    && html`<${Badge} kind=${KINDS[status]}>${count(service[status])} ${status}<//>`)}</div>`;
  return html`<${Card} title="Services" tools=${html`<${Search} label="Name of a service" value=${text} onChange=${setText} />`}>
    <${PagedTable} key=${text} rows=${rows} empty="No service matches." rowKey=${({ name }) => name}
      rowClass=${({ name }) => (name === selected ? 'selected' : '')} columns=${[
      ['Service', ({ name }) => html`<a href=${link('services', { keyspace, service: name })}>${shown(name)}</a>`],
      ['Instances', health],
    ]} />
  <//>`;
}

function endpoint({ address, port }) {
  const host = cut(address, 260);
  if (!port) return host;
  return host.includes(':') ? `[${host}]:${port}` : `${host}:${port}`;
}

function Instances({ keyspace, instances, selected }) {
  const [text, setText] = useState('');
  const [onlyFailing, setOnlyFailing] = useState(false);
  const hasText = (one) => [one.service, one.id, one.node, endpoint(one), one.labels].some((field) => field.toLowerCase().includes(text.toLowerCase()));
  const matches = (one) => (!selected || one.service === selected) && (!onlyFailing || one.status !== 'passing') && hasText(one);
  const rows = useMemo(() => instances.filter(matches), [instances, text, onlyFailing]);
  const tools = html`<div class="tools">
    ${selected && html`<a href=${link('services', { keyspace })}>All services</a>`}
    <${Choice} label="Instances shown" options=${[[false, 'All'], [true, 'Failing']]} value=${onlyFailing} onChange=${setOnlyFailing} />
    <${Search} label="Id, address or tag" value=${text} onChange=${setText} />
  </div>`;
  return html`<div class="stack instances ${selected ? 'first-on-phone' : ''}">
    <${Card} title=${selected ? html`Instances of ${shown(selected)}` : 'Instances'} tools=${tools}>
      <${PagedTable} key=${`${onlyFailing} ${text}`} rows=${rows} empty="No instance matches." rowKey=${({ key }) => key} columns=${[
        ['Status', ({ status }) => html`<${Badge} kind=${KINDS[status]}>${status}<//>`, 'tight'],
        ['Instance and checks', (instance) => html`<${Instance} keyspace=${keyspace} instance=${instance} />`, 'wide'],
      ]} />
    <//>
  </div>`;
}

function Instance({ keyspace, instance }) {
  const { key, id, service, node, labels, checks, nodeChecks } = instance;
  const all = [...checks, ...nodeChecks.map((check) => ({ ...check, isOfNode: true }))];
  all.sort((a, b) => STATUSES.indexOf(b.status) - STATUSES.indexOf(a.status));
  return html`
    <div class="tools">
      ${keyLink(keyspace, key, '', fromText(id.slice(0, 256)))}<code>${shown(endpoint(instance))}</code>
      <span>${shown(service)} on ${shown(node)}</span><small>${shown(labels, 200)}</small>
    </div>
    ${all.slice(0, CHECKS_SHOWN).map((check) => html`<${Check} ...${check} />`)}
    ${all.length > CHECKS_SHOWN && html`<small>and ${plural(all.length - CHECKS_SHOWN, 'more check')}</small>`}`;
}

function Check({ id, definition, status, output, notes, isActive, isOfNode }) {
  const reason = output || (isActive ? 'It has no result yet.' : notes || `It is ${status}, without an output.`);
  return html`<div>
    <small>${isOfNode ? 'Check of the node' : 'Check'} ${shown(id)}: ${shown(definition, 200)}</small>
    ${status !== 'passing' && html`<pre class="notice ${KINDS[status]}">${shown(reason, OUTPUT_LENGTH_MAX)}</pre>`}
  </div>`;
}
