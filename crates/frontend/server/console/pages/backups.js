// Where keyspaces are backed up, and how much each backup lacks.

import { administer } from '../api.js';
import { count, duration, number, plural } from '../format.js';
import { Badge, Card, Heading, Message, Pager, Pending, Search, Table, html, link, usePoll, useState } from '../ui.js';
import { backupAge, reported } from './keyspaces.js';
import { ProblemList } from './overview.js';

const PAGE_LENGTH = 50;

function users({ is_of_cluster: isOfCluster, keyspaces }) {
  const own = keyspaces && plural(keyspaces, 'keyspace');
  return [isOfCluster && 'the cluster', own].filter(Boolean).join(' and ') || 'deleted keyspaces';
}

const interval = (ms) => (number(ms) < 1000 ? `${number(ms)} ms` : duration(number(ms) / 1000));

export function BackupsPage({ cluster }) {
  const [query, setQuery] = useState({ text: '', skip: 0 });
  const targets = usePoll((signal) => administer('backup/targets', {}, signal), []);
  const request = { ...query, text: query.text.trim().toLowerCase(), order: 'BACKUP_AGE', limit: PAGE_LENGTH };
  const list = usePoll((signal) => administer('monitor/ranges', request, signal), [query]);
  const problems = cluster.problems?.filter((one) => one.kind === 'backup') ?? [];
  return html`
    <${Heading} title="Backups" />
    ${problems.length > 0 && html`<${ProblemList} problems=${problems} nowS=${cluster.observer.time_s} />`}
    <${Card} title="Targets">
      <${Pending} poll=${targets} />
      ${targets.data && html`<${Table} rows=${targets.data.targets}
        empty=${html`<${Message} text=${'Nothing is backed up. `quorate backup enable` sets a target.'} />`} columns=${[
        ['Location', ({ location }) => html`<span class="key">${location.url}</span>`, 'wide'],
        ['Target of', users, 'tight optional'],
        ['Encryption', ({ location }) => (location.key_file ? 'on' : html`<${Badge} kind="warn">off<//>`)],
        ['Interval', ({ policy }) => interval(policy.interval_ms), 'number optional'],
        ['Retention', ({ policy }) => duration(number(policy.retention_s)), 'number'],
      ]} />`}
    <//>
    <${Card} title="Keyspaces, the oldest backups first"
      tools=${html`<${Search} label="Search names" value=${query.text} onChange=${(text) => setQuery({ text, skip: 0 })} />`}>
      <${Pending} poll=${list} />
      ${list.data && html`<${Table} rows=${list.data.ranges} rowKey=${(one) => one.id} empty="No keyspace has such a name." columns=${[
        ['Name', ({ name }) => html`<a href=${link('keyspace', { keyspace: name })}>${name}</a>`],
        ['Backup', backupAge],
        ['Location', ({ backup }) => html`<span class="key">${backup?.url ?? '–'}</span>`, 'optional'],
        ['Backed-up revision', ({ backup }) => (backup?.revision ? count(backup.revision) : '–'), 'number'],
        ['Revision', reported(count, 'revision'), 'number'],
      ]} />`}
      <${Pager} skip=${query.skip} length=${PAGE_LENGTH} total=${number(list.data?.total)} onChange=${(skip) => setQuery({ ...query, skip })} />
    <//>`;
}
