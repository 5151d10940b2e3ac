// Who uses the cluster: rankings, open connections and slow calls. A tenant sees only its keyspace.

import { closeConnection } from '../actions.js';
import { SYSTEM, call } from '../api.js';
import { fromWire, showKey } from '../bytes.js';
import { count, cut, duration, hexId, latency, namer, number, size, time } from '../format.js';
import { Badge, Bar, Card, Choice, Heading, Pending, Table, WindowChoice, html, link, usePoll, useState } from '../ui.js';
import { KeyspacePicker } from './keys.js';
import { Login } from './login.js';

const [CONNECTIONS_SHOWN, CLIENTS_SHOWN, CALLS_SHOWN] = [50, 10, 20];

/** For each order of a ranking: its name, its field and its format. */
const MEASURES = {
  BY_CALLS: ['Calls', 'calls', count],
  BY_WRITTEN: ['Written', 'written_bytes', size],
  BY_READ: ['Read', 'read_bytes', size],
};
const MEASURE_OPTIONS = Object.entries(MEASURES).map(([order, [name]]) => [order, name]);

export const showRequester = ({ user, address }) => html`<span class="key">${user && `${cut(user, 40)}@`}${address}</span>`;

/** Names the nodes whose part a list lacks. */
export const Missing = ({ coverage: { nodes = [], missing } = {} }) => missing && html`<small>
  This lacks the part of ${missing.map(namer(nodes)).sort().join(', ')}, which did not answer.
</small>`;

/** A `scope` is `{ cluster, keyspace, node }`. Only an administrator has a `cluster`, and may leave out the keyspace. */
const ask = ({ cluster, keyspace }, path, request, signal) => call(cluster ? SYSTEM : keyspace, path, { ...request, keyspace }, signal);

/** The column for the keyspace, unless all rows have the same one. */
const keyspaceColumn = (scope) => (scope.keyspace ? [] : [
  ['Keyspace', ({ requester: { keyspace } }) => (keyspace ? html`<a href=${link('clients', { only: keyspace })}>${keyspace}</a>` : '–')],
]);

export function ClientsPage({ cluster, keyspace, only, act, windowS, setWindowS }) {
  const scope = { cluster, keyspace: cluster ? only : keyspace };
  const slow = usePoll((signal) => ask(scope, 'client/slow', { limit: CALLS_SHOWN }, signal), [only]);
  if (slow.error?.needsLogin) return html`<${Login} keyspace=${keyspace} />`;
  if (slow.error?.isDenied) return html`<p class="notice">This page shows all clients of the keyspace, so it needs the role root.</p>`;
  return html`
    <${Heading} title=${scope.keyspace ? `Clients of ${scope.keyspace}` : 'Clients'}>
      ${cluster && only && html`<a href=${link('clients')}>All keyspaces</a>`}
      ${cluster && html`<${KeyspacePicker} page="clients" parameter="only" keyspace=${only ?? 'all'} />`}
      <${WindowChoice} value=${windowS} onChange=${setWindowS} />
    <//>
    <${ClientRanking} scope=${scope} windowS=${windowS} />
    <${Connections} scope=${scope} act=${act} />
    <${SlowCalls} scope=${scope} poll=${slow} />`;
}

/** The clients of the last `windowS` seconds, including those that have disconnected. A narrow one shows only the chosen measure. */
export function ClientRanking({ scope, windowS, isNarrow }) {
  const [order, setOrder] = useState('BY_CALLS');
  const load = async (signal) => ({ order, ...(await ask(scope, 'client/list', { order, limit: CONNECTIONS_SHOWN, window_s: windowS }, signal)) });
  const poll = usePoll(load, [scope.keyspace, order, windowS]);
  const ranking = poll.data?.ranking?.slice(0, CLIENTS_SHOWN);
  const column = ([one, [name, field, format]]) => [name, ({ traffic = {} }) => html`${format(traffic[field])}
    ${one === poll.data.order && html`<${Bar} share=${number(traffic[field]) / Math.max(1, number(ranking[0].traffic[field]))} />`}`, 'number'];
  const measures = Object.entries(MEASURES).filter(([one]) => !isNarrow || one === poll.data?.order);
  return html`<${Card} title="Busiest clients" tools=${html`<${Choice} label="Rank by" options=${MEASURE_OPTIONS} value=${order} onChange=${setOrder} />`}>
    <${Pending} poll=${poll} />
    ${poll.data && html`<${Table} rows=${ranking} empty="No recent requests." columns=${[
      ...keyspaceColumn(scope), [`Client, last ${duration(windowS)}`, ({ requester }) => showRequester(requester), 'wide'], ...measures.map(column),
    ]} /><${Missing} coverage=${poll.data.coverage} />`}
  <//>`;
}

export function Connections({ scope, act }) {
  const [order, setOrder] = useState('BY_CALLS');
  const request = { order, limit: CONNECTIONS_SHOWN, node: scope.node };
  const poll = usePoll((signal) => ask(scope, 'client/list', request, signal), [scope.keyspace, scope.node, order]);
  const { connections = [], total, coverage } = poll.data ?? {};
  const nameOf = namer(coverage?.nodes ?? []);
  const options = [...MEASURE_OPTIONS, ['BY_WATCHES', 'Watches'], ['BY_LAG', 'Lag'], ['BY_AGE', 'Age']];
  const lag = ({ watches, lag_revisions: revisions }) => (revisions ? html`<${Badge} kind="warn">${count(revisions)}<//>` : watches ? '0' : '–');
  const showCertificate = ({ certificate }) => certificate && html`${certificate.issuer} <small>until ${time(certificate.expires_s)}</small>`;
  const closer = (one) => html`<button class="small" onClick=${() => act(closeConnection(one))}>Close…</button>`;
  return html`<${Card} title="Connections" tools=${html`<${Choice} label="Order" options=${options} value=${order} onChange=${setOrder} />`}>
    <${Pending} poll=${poll} />
    ${poll.data && html`<${Table} rows=${connections} rowKey=${(one) => `${hexId(one.id)} ${one.requester.keyspace}`} empty="No client is connected." columns=${[
      ...keyspaceColumn(scope),
      ['Client', ({ requester }) => showRequester(requester), 'wide'],
      ...(scope.node ? [] : [['Node', ({ node }) => (scope.cluster ? html`<a href=${link('node', { id: node })}>${nameOf(node)}</a>` : nameOf(node))]]),
      ...(connections.some((one) => one.certificate) ? [['Certificate', showCertificate, 'optional']] : []),
      ['Age', (one) => duration(number(one.age_s)), 'number optional'],
      ...Object.values(MEASURES).map(([name, field, format]) => [name, ({ traffic = {} }) => format(traffic[field]), 'number']),
      ['Watches', (one) => count(one.watches), 'number'],
      ['Lag in revisions', lag, 'number'],
      ...(scope.cluster ? [['', closer, 'number']] : []),
    ]} />`}
    ${total > connections.length && html`<small>These are ${count(connections.length)} of ${count(total)}. </small>`}
    <${Missing} coverage=${coverage} />
  <//>`;
}

function SlowCalls({ scope, poll }) {
  const nameOf = namer(poll.data?.coverage?.nodes ?? []);
  const text = (key) => cut(showKey(fromWire(key)), 60);
  const keys = (one) => html`${one.keys?.map(({ key, range_end: end }) => html`<div class="key">${text(key)}${end && ` … ${text(end)}`}</div>`)}
    ${one.more_keys && html`<small>and ${count(one.more_keys)} more</small>`}`;
  const phases = (one) => one.phases?.map(({ name, took_us: us }) => html`<div>${name} ${latency(us)}<${Bar} share=${us / one.took_us} /></div>`);
  return html`<${Card} title="Slow calls">
    <${Pending} poll=${poll} />
    ${poll.data && html`<${Table} rows=${poll.data.calls} empty="No recent call was slow." columns=${[
      ['Time', (one) => time(one.time_ms / 1000), 'tight soft'],
      ...keyspaceColumn(scope),
      ['Client', ({ requester }) => showRequester(requester)],
      ['Node', ({ node }) => nameOf(node), 'optional'],
      ['Call', ({ method, code }) => html`${method} ${code !== 'OK' && html`<${Badge} kind="bad">${code}<//>`}`],
      ['Keys', keys, 'wide'],
      ['Where the time went', phases, 'number'],
    ]} /><${Missing} coverage=${poll.data.coverage} />`}
  <//>`;
}
