// The list of keyspaces. The node searches and sorts it.

import { createKeyspace } from '../actions.js';
import { administer } from '../api.js';
import { count, duration, exactSize, namer, number, plural, rate, size } from '../format.js';
import { Badge, Bar, Card, Choice, Heading, Pager, Pending, Search, Table, html, link, usePoll, useState } from '../ui.js';

const PAGE_LENGTH = 50;

/** The share of its quota from which a keyspace has a warning. */
const QUOTA_WARNING = 0.8;

/** For each state other than READY, RATE_LIMITED and INCOMPLETE: its name, and what clients get. */
const FAILURES = {
  LOST: ['lost', 'no replica is left'],
  QUARANTINED: ['quarantined', 'replicas have crashed their nodes, so it takes no writes'],
  NO_QUORUM: ['no quorum', 'takes no writes'],
  CORRUPT: ['corrupt', 'takes no writes'],
  NO_COMMIT_TIME: ['no commit time', 'takes no writes, because commit-wait needs a correct clock'],
  NO_SPACE: ['no space', 'refuses puts, because disks are full'],
  OVER_QUOTA: ['over quota', 'refuses puts'],
};

export function RangeState({ range, nameOf }) {
  const { failing_ranges: failing, leader, leaderless_ranges: leaderless, problems, joining, leaving, move_reason: reason } = range;
  const causes = [...new Set(problems?.map((text) => text.replace(/^range \d+: /, '')))].slice(0, 3).join('; ');
  const state = (kind, name, text) => html`<${Badge} kind=${kind}>${name}<//> <small>${text}</small>`;
  const names = (word, ids) => (ids ? `${word} ${ids.map(nameOf).join(', ')} ` : '');
  const failure = FAILURES[range.state];
  if (range.state === 'INCOMPLETE') return state('', 'loading');
  if (range.state === 'RATE_LIMITED') return state('warn', 'rate limited', ['its rate limit keeps refusing calls', causes].filter(Boolean).join(': '));
  if (failure) return state('bad', failure[0], [failing && `range ${failing.join(', ')}`, failure[1], causes].filter(Boolean).join(': '));
  // An election is too short to change the state.
  if (!leader) return state('warn', 'no leader', causes);
  if (leaderless) return state('warn', 'no leader', `in ${plural(leaderless, 'range')}${causes && ': '}${causes}`);
  if (problems) return state('warn', 'problem', causes);
  return joining || leaving ? state('', 'moving', `${names('from', leaving)}${names('to', joining)}(${reason})`) : state('good', 'ready');
}

/** A figure that is only known if a replica has reported. */
export const reported = (format, field) => (range) => (range.revision ? format(range[field]) : '–');

export function quota({ settings = {}, size_bytes: used }) {
  const bytes = number(settings.quota_bytes);
  const share = number(used) / bytes;
  return bytes ? html`${exactSize(bytes)}<${Bar} share=${share} kind=${share >= 1 ? 'bad' : share >= QUOTA_WARNING ? 'warn' : ''} />` : 'none';
}

/** For how long the backup of a keyspace has lacked a change. */
export function backupAge({ backup = {} }) {
  if (!backup.coverage) return 'none';
  if (backup.coverage === 'BACKUP_CONSTRAINED') return html`<${Badge} kind="warn">none: constraints<//>`;
  if (backup.age_ms === undefined) return 'unknown';
  if (!backup.revision) return html`<${Badge} kind="warn">no full backup yet<//>`;
  return number(backup.age_ms) ? `${duration(Math.ceil(number(backup.age_ms) / 1000))} behind` : 'current';
}

export function KeyspacesPage({ cluster, act }) {
  const [query, setQuery] = useState({ text: '', order: 'NAME', skip: 0 });
  const poll = usePoll((signal) => administer('monitor/ranges', { ...query, text: query.text.trim().toLowerCase(), limit: PAGE_LENGTH }, signal), [query]);
  const change = (field) => (value) => setQuery({ ...query, skip: 0, [field]: value });
  const nameOf = namer((cluster.nodes ?? []).map(({ node }) => node));
  return html`
    <${Heading} title="Keyspaces">
      <${Search} label="Search names" value=${query.text} onChange=${change('text')} />
      <${Choice} label="Order" options=${[['NAME', 'By name'], ['SIZE', 'Largest'], ['LOAD', 'Busiest']]} value=${query.order} onChange=${change('order')} />
      <button class="primary" onClick=${() => act(createKeyspace())}>Create…</button>
    <//>
    <${Card}>
      <${Pending} poll=${poll} />
      ${poll.data && html`<${Table} rows=${poll.data.ranges} rowKey=${(one) => one.id} empty="No keyspace has such a name." columns=${[
        ['Name', ({ name }) => html`<a href=${link('keyspace', { keyspace: name })}>${name}</a>`],
        ['State', (range) => html`<${RangeState} range=${range} nameOf=${nameOf} />`],
        ['Ranges', (one) => count(1 + number(one.data_ranges)), 'number optional'],
        ['Keys', reported(count, 'keys'), 'number optional'],
        ['Size', reported(size, 'size_bytes'), 'number'],
        ['Quota', quota, 'number optional'],
        ['Backup', backupAge, 'number optional'],
        ['Requests', (one) => rate(one.calls_per_s), 'number'],
      ]} />`}
      <${Pager} skip=${query.skip} length=${PAGE_LENGTH} total=${number(poll.data?.total)} onChange=${change('skip')} />
    <//>
    <p class="soft">Each keyspace is a complete etcd, with its own revisions, users and quota. Its size includes old versions until they are compacted.</p>`;
}
