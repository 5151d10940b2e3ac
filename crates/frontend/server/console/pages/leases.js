// Leases, locks and elections, and the guards that bind prefixes to them.
//
// In etcd, each contender for a lock or an election has the key NAME/LEASE, and the oldest of these keys wins. In an election,
// its value names the candidate.

import { call, userOf } from '../api.js';
import { fromWire, parentOf, parseKey, prefixEnd, showKey, spanRequest } from '../bytes.js';
import { count, cut, duration, hexId, number } from '../format.js';
import { Badge, Bar, Card, Heading, Pager, Pending, Search, Table, html, link, usePoll, useState } from '../ui.js';
import { Missing, showRequester } from './clients.js';
import { keyLink } from './key.js';
import { KeyspacePicker } from './keys.js';
import { Login } from './login.js';

const [PAGE_LENGTH, KEYS_SHOWN, QUEUES_SHOWN, CONTENDERS_SHOWN] = [25, 3, 10, 20];
const GUARDS_SHOWN = 10;

/** The beginnings of the values that the page has read, by keyspace, key and revision. A value may have megabytes. */
const candidates = new Map();
const [CANDIDATES_MAX, VALUE_BYTES_PER_POLL] = [1000, 1 << 20];

/** The first contenders below a prefix, in the order in which they win. */
async function readQueue(keyspace, prefix, signal, limit = CONTENDERS_SHOWN) {
  const read = (request) => call(keyspace, 'kv/range', { ...request, serializable: true }, signal);
  const order = { sort_target: 'CREATE', sort_order: 'ASCEND', limit, keys_only: true };
  const queue = await read({ ...spanRequest(prefix, prefixEnd(prefix)), ...order });
  if (candidates.size > CANDIDATES_MAX) candidates.clear();
  let bytes = 0;
  for (const kv of queue.kvs ?? []) {
    const id = `${keyspace} ${kv.key} ${kv.mod_revision}`;
    if (!candidates.has(id) && bytes < VALUE_BYTES_PER_POLL) {
      const value = (await read({ key: kv.key })).kvs?.[0].value ?? '';
      candidates.set(id, fromWire(value.slice(0, 280)));
      bytes += value.length;
    }
    kv.candidate = candidates.get(id);
  }
  return { prefix, ...queue };
}

const unlessDenied = (error) => (error.isDenied && !error.needsLogin ? null : Promise.reject(error));

/** A list of only keys has no leases, but the key of an entry ends with its lease. */
function leaseOfEntry(kv) {
  const [, sign, hex] = /\/(-?)([0-9a-f]{1,16})$/.exec(fromWire(kv.key)) ?? [];
  return hex && BigInt.asIntN(64, BigInt(`0x${hex}`) * (sign ? -1n : 1n)).toString();
}

/** Adds who has last renewed the leases and the entries of the queues. Only the role root may ask. */
async function withRenewals(keyspace, found, signal) {
  const ids = [...(found.leases ?? []).map(({ ID }) => ID), ...found.queues.flatMap(({ kvs = [] }) => kvs.map(leaseOfEntry))].filter(Boolean);
  const renewals = ids.length > 0 && await call(keyspace, 'client/renewals', { leases: ids }, signal).catch(unlessDenied);
  return { ...found, renewals };
}

async function readLeases(keyspace, { text, skip }, signal) {
  const listed = await call(keyspace, 'lease/leases', {}, signal).catch(unlessDenied);
  // This call fails if the visitor is no user at all, and the page then offers the login.
  if (!listed) await call(keyspace, 'auth/user/get', { name: userOf(keyspace) }, signal).catch(unlessDenied);
  const named = /^[0-9a-f]{1,16}$/.test(text) ? [{ ID: BigInt.asIntN(64, BigInt(`0x${text}`)).toString() }] : [];
  const ids = (listed ? listed.leases ?? [] : named).map(({ ID }) => ID).filter((id) => hexId(id).includes(text)).sort();
  const [leases, prefixes, queues] = [[], new Set(), []];
  for (const ID of ids.slice(skip, skip + PAGE_LENGTH)) {
    const lease = await call(keyspace, 'lease/timetolive', { ID, keys: true }, signal).catch(unlessDenied);
    if (!lease || lease.TTL < 0) continue;
    const [keys, suffix] = [(lease.keys ?? []).map(fromWire), `/${hexId(ID)}`];
    leases.push({ ...lease, keys });
    keys.filter((key) => key.endsWith(suffix)).forEach((key) => prefixes.add(parentOf(key)));
  }
  for (const prefix of [...prefixes].sort().slice(0, QUEUES_SHOWN)) queues.push(await readQueue(keyspace, prefix, signal).catch(unlessDenied));
  return withRenewals(keyspace, { total: ids.length, isListed: Boolean(listed), leases, queues: queues.filter(Boolean) }, signal);
}

/** One page of the guards. Each has the head of its lock's queue, or the error of that read. */
async function readGuards(keyspace, skip, signal) {
  const { guards = [] } = await call(keyspace, 'guard/list', {}, signal);
  const rows = [];
  for (const guard of guards.slice(skip, skip + GUARDS_SHOWN)) {
    const lock = fromWire(guard.lock);
    const queue = await readQueue(keyspace, `${lock}/`, signal, 1).catch((error) => ({ error }));
    rows.push({ prefix: fromWire(guard.prefix), lock, queue, holder: queue.kvs?.[0] });
  }
  return { rows, total: guards.length };
}

const contenderLink = (keyspace, prefix, kv) => keyLink(keyspace, fromWire(kv.key), '', kv.candidate || fromWire(kv.key).slice(prefix.length));

function showHolder(keyspace, { queue, holder }) {
  if (queue.error) return html`<small>${queue.error.isDenied ? 'you may not read this lock' : queue.error.message}</small>`;
  if (!holder) return html`<${Badge}>free<//> <small>all writes are refused</small>`;
  return html`<${Badge} kind="good">held<//> ${contenderLink(keyspace, queue.prefix, holder)}`;
}

function Guards({ keyspace }) {
  const [skip, setSkip] = useState(0);
  const poll = usePoll((signal) => readGuards(keyspace, skip, signal), [skip], 3000);
  const { rows, total = 0 } = poll.data ?? {};
  const empty = html`No guards. With <code>quorate guard add</code>, only the holder of a lock can write to a prefix.`;
  return html`<${Card} title="Guards">
    <${Pending} poll=${poll} />
    ${rows && html`<${Table} rows=${rows} empty=${empty} columns=${[
      ['Prefix', ({ prefix }) => html`<a class="key" href=${link('keys', { keyspace, prefix: showKey(prefix) })}>${cut(showKey(prefix))}</a>`, 'third'],
      ['Lock or election', ({ lock }) => html`<span class="key">${cut(showKey(lock))}</span>`, 'third'],
      ['Holder', (row) => showHolder(keyspace, row), 'third'],
      ['Fencing token', ({ holder }) => holder?.create_revision, 'number'],
      ['Waiters', ({ holder, queue }) => holder && count(queue.count - 1), 'number'],
    ]} />`}
    <${Pager} skip=${skip} length=${GUARDS_SHOWN} total=${total} onChange=${setSkip} />
  <//>`;
}

export function LeasesPage({ cluster, keyspace, lease = '' }) {
  const [query, setQuery] = useState({ text: lease, skip: 0 });
  const [name, setName] = useState('');
  const poll = usePoll((signal) => readLeases(keyspace, query, signal), [query], 3000);
  const readNamed = async (signal) => (name ? [await readQueue(keyspace, parseKey(name).replace(/\/?$/, '/'), signal)] : []);
  const named = usePoll(async (signal) => withRenewals(keyspace, { queues: await readNamed(signal) }, signal), [name]);
  const heading = html`<${Heading} title="Leases of ${keyspace}">${cluster && html`<${KeyspacePicker} page="leases" keyspace=${keyspace} />`}<//>`;
  if (poll.error?.needsLogin) return html`${heading}<${Login} keyspace=${keyspace} />`;
  const ofQueues = name ? named : poll;
  const queues = ofQueues.data?.queues;
  const { leases, renewals, total = 0, isListed } = poll.data ?? {};
  return html`${heading}
    <${Guards} keyspace=${keyspace} />
    <${Card} title="Locks and elections" tools=${html`<${Search} label="Name of a lock" value=${name} onChange=${setName} />`}>
      ${(name || !queues) && html`<${Pending} poll=${ofQueues} />`}
      ${!name && queues?.length === 0 && html`<p class="empty">No lease on this page belongs to a lock or an election.</p>`}
      ${queues?.map((queue) => html`<${Queue} keyspace=${keyspace} renewals=${ofQueues.data.renewals} ...${queue} />`)}
    <//>
    <${Card} title="Leases" tools=${html`<${Search} label="Id of a lease" value=${query.text} onChange=${(text) => setQuery({ text, skip: 0 })} />`}>
      <${Pending} poll=${poll} />
      ${leases && html`<${Table} rows=${leases} empty=${isListed ? 'No leases.' : 'You may not list all leases. Enter an id.'} columns=${[
        ['Lease', ({ ID }) => html`<code>${hexId(ID)}</code>`, 'tight'],
        ['Time left', ({ TTL, grantedTTL }) => html`${duration(number(TTL))}<${Bar} share=${number(TTL) / grantedTTL} />`, 'tight'],
        ['Keys', ({ keys }) => html`${keys.slice(0, KEYS_SHOWN).map((key) => html`<div>${keyLink(keyspace, key)}</div>`)}
          ${keys.length > KEYS_SHOWN && html`<small>and ${count(keys.length - KEYS_SHOWN)} more</small>`}`, 'wide'],
        ...renewerColumn(renewals, ({ ID }) => ID),
      ]} />`}
      ${renewals && html`<${Missing} coverage=${renewals.coverage} />`}
      <${Pager} skip=${query.skip} length=${PAGE_LENGTH} total=${total} onChange=${(skip) => setQuery({ ...query, skip })} />
    <//>`;
}

function renewer(renewals, lease) {
  const found = renewals.renewals?.find((one) => one.lease === lease);
  if (!found) return html`<small>no node remembers</small>`;
  return html`${showRequester(found.requester)} <small>${found.is_grant ? 'granted' : 'renewed'} ${duration(number(found.age_ms) / 1000)} ago</small>`;
}

/** The column for the client that keeps a lease alive, if the visitor may see that. */
const renewerColumn = (renewals, leaseOf) => (renewals ? [['Kept alive by', (row) => renewer(renewals, leaseOf(row))]] : []);

function Queue({ keyspace, renewals, prefix, kvs = [], count: total }) {
  const isElection = kvs.some((kv) => kv.candidate);
  const place = (kv) => (kv === kvs[0] ? html`<${Badge} kind="good">${isElection ? 'leads' : 'holds'}<//>` : html`<${Badge}>waits<//>`);
  return html`<div class="queue">
    <h3>${isElection ? 'Election' : 'Lock'} <span class="key">${cut(showKey(prefix.slice(0, -1)))}</span></h3>
    <${Table} rows=${kvs} empty="It is free." columns=${[
      ['State', place, 'tight'],
      [isElection ? 'Candidate' : 'Client, by its lease', (kv) => contenderLink(keyspace, prefix, kv), 'wide'],
      ...renewerColumn(renewals, leaseOfEntry),
      ['Fencing token', (kv) => kv.create_revision, 'number'],
    ]} />
    ${total > kvs.length && html`<small>${count(total - kvs.length)} more are waiting.</small>`}
  </div>`;
}
