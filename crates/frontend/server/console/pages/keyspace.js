// One keyspace: its load, its space, its rules and its ranges.

import { moveLeader, splitRange, updateKeyspace } from '../actions.js';
import { SYSTEM, call } from '../api.js';
import { fromWire, parentOf, showKey, toWire } from '../bytes.js';
import { count, cut, namer, number, plural, rate, size, span } from '../format.js';
import { HeatMap } from '../parts/heat.js';
import { coreThreadOf } from '../parts/core-threads.js';
import { Bar, Card, Figures, Heading, Pager, Pending, Table, WindowChoice, html, link, usePoll, useState } from '../ui.js';
import { ClientRanking } from './clients.js';
import { keyLink } from './key.js';
import { entrySize } from './keys.js';
import { RangeState, backupAge, quota, reported } from './keyspaces.js';
import { Login } from './login.js';
import { CallCharts, ProblemList } from './overview.js';

const RANGES_PER_PAGE = 25;
/** The ranking of prefixes reads at most this many pages of the tree, this often. */
const [PREFIX_PAGES_MAX, PREFIX_POLL_MS] = [10, 30000];

export function KeyspacePage({ cluster, keyspace, act, windowS, setWindowS }) {
  const [skip, setSkip] = useState(0);
  const ask = (path, request, signal) => call(cluster ? SYSTEM : keyspace, path, { ...request, keyspace }, signal);
  const poll = usePoll((signal) => ask('monitor/activity', { window_s: windowS, skip }, signal), [windowS, skip]);
  if (poll.error?.needsLogin) return html`<${Login} keyspace=${keyspace} />`;
  if (poll.error?.isDenied) return html`<p class="notice">This page shows all keys of the keyspace, so it needs the role root.</p>`;
  if (!poll.data) return html`<${Heading} title=${keyspace} /><${Pending} poll=${poll} />`;

  const { keyspace: first, ranges = [], nodes = [], missing, busiest_keys: keys } = poll.data;
  const { settings = {} } = first;
  const { history = [], history_step_s: stepS } = poll.data;
  const chart = { points: history, events: [], endS: number(history.at(-1)?.time_s), windowS, stepS, note: missing && 'incomplete' };
  const problems = cluster?.problems?.filter((one) => one.keyspaces?.includes(keyspace)) ?? [];
  const nameOf = namer(nodes);
  const hosts = (cluster?.nodes ?? []).map(({ node }) => node).filter((node) => node.core_threads && nodes.some(({ id }) => id === node.id));
  const mover = (range) => cluster && range.voters?.length > 1 && html`<button class="small" onClick=${() => act(moveLeader(range, nameOf))}>Move leader…</button>`;
  return html`
    <${Heading} title="Keyspace ${keyspace}">
      <a href=${link('keys', { keyspace })}>Browse keys</a>
      <a href=${link('clients', { only: keyspace })}>Clients</a>
      ${cluster && html`<button onClick=${() => act(updateKeyspace(first))}>Quota and rules…</button>
        <button onClick=${() => act(splitRange(keyspace))}>Split…</button>`}
      <${WindowChoice} value=${windowS} onChange=${setWindowS} />
    <//>
    <${Pending} poll=${poll} />
    ${(first.state || first.problems || first.leaderless_ranges || !first.leader) && html`<p><${RangeState} range=${first} nameOf=${nameOf} /></p>`}
    ${problems.length > 0 && html`<${ProblemList} problems=${problems} nowS=${cluster.observer.time_s} />`}
    <${Figures} items=${[
      ['Keys', reported(count, 'keys')(first)], ['Size with history', reported(size, 'size_bytes')(first)], ['Quota', quota(first)],
      ['Requests', rate(first.calls_per_s)], ['Revision', reported(count, 'revision')(first)], ['Backup', backupAge(first)],
    ]} />
    <div class="columns three"><${CallCharts} chart=${chart} /></div>
    <${Card} title="Requests by key and time">
      <${HeatMap} keyspace=${keyspace} activity=${poll.data} />
      ${missing && html`<small>The requests that ${missing.map(nameOf).sort().join(', ')} served are missing.</small>`}
    <//>
    <div class="columns three">
      <${Space} ask=${ask} keyspace=${keyspace} />
      <${BusiestKeys} keyspace=${keyspace} rates=${keys} />
      <${ClientRanking} scope=${{ cluster, keyspace }} windowS=${windowS} isNarrow />
    </div>
    <${Card} title="Rules"><${Figures} items=${[
      ['Placement', describeRules(first.rules)],
      ...(first.prefix_rules ?? []).map(({ prefix, rules }) => [`Keys under ${showKey(fromWire(prefix))}`, describeRules(rules)]),
      ['Splits', settings.split === 'NEVER' || first.rules?.replicated_on_all_members ? 'never' : `${settings.split === 'ALWAYS' ? 'always' : 'on demand'}, from ${size(settings.range_bytes)}`],
      ['Rate limit', settings.rate_limit ? rate(settings.rate_limit) : 'none'],
      ['Automatic compaction', settings.auto_compaction ?? 'default'],
      ...(settings.commit_wait ? [['Commit-wait', 'on']] : []),
      ...(settings.shared_consul_node ? [['Clients of Consul', 'share one node']] : []),
      ...(settings.accept_unscoped_certificates ? [['Certificates that name no keyspace', 'accepted']] : []),
      ...(settings.advertise_client_urls ? [['Advertised URLs', settings.advertise_client_urls]] : []),
      ...(hosts.length > 0 ? [['Core thread', hosts.map((node) => `${coreThreadOf(first, node)} on ${node.name}`).join(', ')]] : []),
    ]} /><//>
    <${Card} title="Ranges">
      <${Table} rows=${[first, ...ranges.slice(0, RANGES_PER_PAGE)]} rowKey=${(range) => range.range} columns=${[
        ['Range', (range) => range.range],
        ['Span', (range) => html`<span class="key">${span(range)}</span> ${span(range) === 'sequencer' && html`<small>sum of all</small>`}`, 'span'],
        ['State', (range) => html`<${RangeState} range=${range} nameOf=${nameOf} />`],
        ['Leader', (range) => (range.leader ? nameOf(range.leader) : '–')],
        ['Voters', (range) => range.voters?.map(nameOf).sort().join(', '), 'optional'],
        ['Size', reported(size, 'size_bytes'), 'number'],
        ['', mover, 'number'],
      ]} />
      <${Pager} skip=${skip} length=${RANGES_PER_PAGE} total=${number(first.data_ranges)} onChange=${setSkip} />
    <//>`;
}

function describeRules({ replicas, constraints, leader_preferences: leaders, survive, replicated_on_all_members: isOnAllMembers } = {}) {
  if (isOnAllMembers) return 'a replica on each member, as in etcd';
  return [
    replicas ? plural(replicas, 'replica') : 'up to 3 replicas', constraints && `only on ${constraints.join(' and ')}`,
    leaders && `leader on ${leaders.join(' or else ')}`, survive && `survives the loss of one ${survive}`,
  ].filter(Boolean).join(', ');
}

const BusiestKeys = ({ keyspace, rates }) => html`<${Card} title="Busiest keys"><${Table} rows=${rates} empty="No key stands out." columns=${[
  ['Last 30 seconds', ({ name }) => keyLink(keyspace, fromWire(name)), 'wide'],
  ['Requests', (one) => html`${rate(one.calls_per_s)}<${Bar} share=${one.calls_per_s / rates[0].calls_per_s} />`, 'number'],
]} /><//>`;

function Space({ ask, keyspace }) {
  const [chosen, choose] = useState(null);
  const poll = usePoll(async (signal) => {
    let [prefix, entries, start, lacksRanges] = [chosen ?? '', [], '', false];
    for (let pages = 0; pages < PREFIX_PAGES_MAX && start !== undefined; pages += 1) {
      const page = await ask('monitor/prefixes', { prefix: toWire(prefix), start }, signal);
      [entries, start] = [[...entries, ...(page.entries ?? [])], page.next];
      lacksRanges ||= Boolean(page.unavailable);
      // A level with a single prefix says nothing.
      const descends = chosen === null && entries.length === 1 && entries[0].is_prefix && !start && pages < PREFIX_PAGES_MAX / 2;
      if (descends) [prefix, entries, start] = [fromWire(entries[0].key), [], ''];
    }
    return { prefix, lacksRanges, isPartial: Boolean(start), entries: entries.sort((a, b) => b.size_bytes - a.size_bytes) };
  }, [chosen], PREFIX_POLL_MS, Infinity);
  const { prefix, entries, isPartial, lacksRanges } = poll.data ?? {};
  const name = ({ key, is_prefix: isPrefix }) => (isPrefix
    ? html`<button class="key plain" onClick=${() => choose(fromWire(key))}>${cut(showKey(fromWire(key)))}</button>`
    : keyLink(keyspace, fromWire(key)));
  return html`<${Card} title="Space by prefix" tools=${prefix && html`<button class="small" onClick=${() => choose(parentOf(prefix.slice(0, -1)))}>Up</button>`}>
    <${Pending} poll=${poll} />
    ${entries && html`<${Table} rows=${entries.slice(0, 10)} empty="No keys." columns=${[
      ['Current values', name, 'wide'],
      ['Size', (entry) => html`${entrySize(entry)}<${Bar} share=${entry.size_bytes / entries[0].size_bytes} />`, 'number'],
    ]} />`}
    ${lacksRanges && html`<small>This leaves out the ranges that do not answer. </small>`}
    ${isPartial && html`<small>These are the largest of the first ${count(entries.length)} entries.</small>`}
  <//>`;
}
