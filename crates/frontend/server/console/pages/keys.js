// The tree of keys, with their changes. Its reads are serializable, so it also works without a quorum.

import { administer, call, userOf, watch } from '../api.js';
import { fromWire, parseKey, prefixEnd, showKey, spanRequest, toWire } from '../bytes.js';
import { count, cut, number, size, span } from '../format.js';
import { Badge, Card, Heading, Pending, Table, html, link, sleep, submitted, usePoll, useRef, useState, useTask } from '../ui.js';
import { Editor, KeyView, keyLink } from './key.js';
import { Login } from './login.js';

const CHANGES_SHOWN = 12;
/** After this much data, the page pauses its watch and skips what happens meanwhile. */
const [WATCH_BYTES_MAX, WATCH_PAUSE_MS] = [1 << 20, 2000];
/** A level is read again after a change, or else after this time. Its rows are marked for a while after a change. */
const [LEVEL_AGE_MAX_MS, MARKED_MS] = [60000, 3000];
/** A node confirms a watch at once. After this time, something holds its answers back. */
const WATCH_OVERDUE_MS = 5000;
/** The tree opens single prefixes down to this depth. */
const OPENED_DEPTH_MAX = 4;

export const entrySize = (entry) => `${entry.is_estimate ? '≈ ' : ''}${size(entry.size_bytes)}`;

/** The spans that the visitor may read, as sorted pairs without overlaps. The node checks each read anyway. */
export async function readableSpans(keyspace, signal) {
  const everything = [['', '']];
  const denial = await call(keyspace, 'monitor/prefixes', {}, signal).then(() => null, (error) => error);
  if (!denial) return everything;
  if (!denial.isDenied || denial.needsLogin || !userOf(keyspace)) throw denial;
  const [spans, merged] = [[], []];
  for (const role of (await call(keyspace, 'auth/user/get', { name: userOf(keyspace) }, signal)).roles ?? []) {
    for (const { permType, key, range_end: end } of (await call(keyspace, 'auth/role/get', { role }, signal)).perm ?? []) {
      if (permType !== 'WRITE') spans.push([fromWire(key), end ? fromWire(end).replace(/^\0$/, '') : `${fromWire(key)}\0`]);
    }
  }
  for (const [start, end] of spans.sort(([a], [b]) => (a < b ? -1 : 1))) {
    const last = merged.at(-1);
    if (!last || (last[1] && last[1] < start)) merged.push([start, end]);
    else if (last[1] && (!end || end > last[1])) last[1] = end;
  }
  return merged;
}

/** The parts of the spans that have a prefix, and do not precede `from`. */
export function within(spans, prefix, from = '') {
  const clip = ([start, end]) => [[start, prefix, from].sort().at(-1), [end, prefixEnd(prefix)].filter(Boolean).sort()[0] ?? ''];
  return spans.map(clip).filter(([start, end]) => !end || start < end);
}

/** Lets an administrator open this page for another keyspace. */
export function KeyspacePicker({ page, parameter = 'keyspace', keyspace }) {
  const [text, setText] = useState('');
  const { data } = usePoll((signal) => administer('monitor/ranges', { text, limit: 20 }, signal), [text], 60000);
  const open = (name) => name && location.assign(link(page, { [parameter]: name.trim() }));
  return html`<input list="names" aria-label="Open another keyspace than ${keyspace}" placeholder="Other keyspace" value=${text}
      onInput=${(event) => setText(event.target.value)} onChange=${(event) => open(event.target.value)} />
    <datalist id="names">${data?.ranges?.map(({ name }) => html`<option value=${name} />`)}</datalist>`;
}

export function KeysPage({ cluster, keyspace, prefix = '', selected }) {
  const [isCreating, setCreating] = useState(false);
  const access = usePoll(async (signal, known) => known ?? readableSpans(keyspace, signal), []);
  return html`
    <${Heading} title="Keys of ${keyspace}">
      ${cluster && html`<${KeyspacePicker} page="keys" keyspace=${keyspace} />`}
      ${access.data && html`<button class="primary" onClick=${() => setCreating(true)}>New key…</button>`}
    <//>
    ${access.error?.isDenied ? html`<${Login} keyspace=${keyspace} />` : html`<${Pending} poll=${access} />`}
    ${access.data && html`<${Staleness} keyspace=${keyspace} />`}
    ${access.data && html`<${Browser} keyspace=${keyspace} spans=${access.data} root=${parseKey(prefix)} selected=${selected && parseKey(selected)} />`}
    ${isCreating && html`<${Editor} keyspace=${keyspace} name=${parseKey(prefix)} onClose=${() => setCreating(false)} />`}`;
}

/** Serializable reads and watches do not notice that their replica is cut off. These calls also renew the token of the watch. */
export function Staleness({ keyspace }) {
  const poll = usePoll((signal) => call(keyspace, 'maintenance/status', {}, signal), []);
  if (poll.error) return html`<${Pending} poll=${poll} />`;
  return poll.data && !poll.data.leader && html`<p class="notice warn">This keyspace has no leader. Its keys may be outdated, and edits fail.</p>`;
}

/** Follows the spans. `changes` has the last events, `times` the last change of each prefix that a level has registered.
 * `waitsSince` is set until the node has confirmed the watch. */
function useChanges(keyspace, spans) {
  const feed = useRef({ changes: [], times: new Map(), waitsSince: Date.now() }).current;
  const touch = (isChanged) => feed.times.forEach((_, prefix) => isChanged(prefix) && feed.times.set(prefix, Date.now()));
  useTask(async (signal) => {
    while (!signal.aborted && spans.length > 0) {
      feed.waitsSince ??= Date.now();
      try {
        for await (const { created, events = [] } of watch(keyspace, spans.map((one) => spanRequest(...one)), WATCH_BYTES_MAX, signal)) {
          const changes = events.map(({ type, kv }) => ({ key: fromWire(kv.key), revision: kv.mod_revision, type, at: Date.now() }));
          Object.assign(feed, { error: null, waitsSince: null, changes: [...changes.reverse(), ...feed.changes].slice(0, CHANGES_SHOWN) });
          touch((prefix) => created || changes.some(({ key }) => key.startsWith(prefix)));
        }
        feed.hasGaps = true;
      } catch (error) {
        if (!signal.aborted) Object.assign(feed, { error, hasGaps: true });
      }
      await sleep(WATCH_PAUSE_MS);
    }
  }, [JSON.stringify(spans)]);
  // Draws at a steady rate, however many events arrive.
  usePoll(async () => null, [], 500);
  return feed;
}

/** Why the list of changes may lack some, if it does. */
export function delayOf(feed) {
  if (feed.unavailable?.length) return 'Changes may wait for the ranges that do not answer. Those under another prefix do not.';
  const isOverdue = !feed.error && feed.waitsSince && Date.now() - feed.waitsSince > WATCH_OVERDUE_MS;
  return isOverdue && 'The stream of changes does not arrive. If a proxy is in between, turn off its buffering.';
}

function Browser({ keyspace, spans, root, selected }) {
  const feed = useChanges(keyspace, within(spans, root));
  const tree = { keyspace, spans, root, selected, feed };
  const delay = spans.length > 0 && delayOf(feed);
  const isLive = !delay && !feed.error && !feed.waitsSince;
  const filter = html`<form class="tools" onSubmit=${submitted(({ prefix }) => location.assign(link('keys', { keyspace, prefix })))}>
    ${root && html`<a href=${link('keys', { keyspace })}>All keys</a>`}
    <input key=${root} type="search" name="prefix" aria-label="Go to a prefix" placeholder="Go to a prefix" defaultValue=${showKey(root)} />
  </form>`;
  return html`<div class="columns">
    <${Card} title=${spans[0]?.join('') === '' ? 'Tree' : 'The keys that you may read'} tools=${filter}>
      <div class="tree scroll"><table>
        <thead><tr><th class="wide">Key or prefix</th><th class="number">Keys</th><th class="number">Size</th></tr></thead>
        <tbody><${Level} key=${root} tree=${tree} prefix=${root} depth=${0} /></tbody>
      </table></div>
    <//>
    <div class="stack ${selected ? 'first-on-phone' : ''}">
      ${selected && html`<${KeyView} key=${selected} keyspace=${keyspace} name=${selected} />`}
      <${Card} title="Live changes" tools=${feed.hasGaps && html`<small>Some were skipped.</small>`}>
        ${feed.error && html`<${Pending} poll=${feed} />`}
        ${delay && html`<p class="notice warn">${delay}</p>`}
        <${Table} rows=${feed.changes} rowKey=${({ revision, key }) => `${revision} ${key}`}
          empty=${isLive ? 'No key has changed since you opened this page.' : 'Waiting for changes…'} columns=${[
          ['Revision', (change) => change.revision, 'tight soft'],
          ['Change', ({ type }) => html`<${Badge} kind=${type && 'bad'}>${type ? 'delete' : 'put'}<//>`, 'tight'],
          ['Key', (change) => keyLink(keyspace, change.key, root), 'wide'],
        ]} />
      <//>
    </div>
  </div>`;
}

/** One page of the entries below a prefix, from all readable spans. */
async function readLevel({ keyspace, spans }, prefix, from, signal) {
  const level = { entries: [], unavailable: [], at: Date.now() };
  for (const [start, end] of within(spans, prefix, from)) {
    const page = await call(keyspace, 'monitor/prefixes', { prefix: toWire(prefix), start: toWire(start), end: toWire(end) }, signal);
    level.unavailable.push(...(page.unavailable ?? []));
    for (const entry of page.entries ?? []) {
      const part = level.entries.at(-1)?.key === entry.key ? level.entries.pop() : {};
      level.entries.push({ ...part, ...entry, keys: number(part.keys) + number(entry.keys), size_bytes: number(part.size_bytes) + number(entry.size_bytes) });
    }
    if (page.next) return { ...level, next: fromWire(page.next) };
  }
  return level;
}

function Level({ tree, prefix, from, depth }) {
  const { keyspace, root, selected, feed } = tree;
  const [toggled, setToggled] = useState({});
  const [continues, setContinues] = useState(false);
  const opened = useRef(new Set()).current;
  const poll = usePoll(async (signal, known) => {
    if (!feed.times.has(prefix)) feed.times.set(prefix, 0);
    const isCurrent = known?.at > Math.max(feed.times.get(prefix), Date.now() - LEVEL_AGE_MAX_MS) && !known.unavailable.length;
    return isCurrent ? known : readLevel(tree, prefix, from, signal);
  }, [], 1000, Infinity);
  const { entries = [], unavailable = [], next } = poll.data ?? {};
  const isTop = depth === 0 && from === undefined;
  if (isTop) feed.unavailable = unavailable;
  const indent = { marginLeft: `${14 * Math.min(depth, 10)}px` };
  const wholeRow = (content) => html`<tr><td colspan="3">${content}</td></tr>`;

  const row = (entry) => {
    const key = fromWire(entry.key);
    const contains = (other) => (entry.is_prefix ? other?.startsWith(key) : other === key);
    if (depth < OPENED_DEPTH_MAX && (entries.length === 1 || contains(selected))) opened.add(key);
    const isOpen = Boolean(entry.is_prefix) && (toggled[entry.key] ?? opened.has(key));
    const isChanged = feed.changes.some((change) => contains(change.key) && Date.now() - change.at < MARKED_MS);
    const isPartial = entry.is_prefix && within(unavailable.map(({ start, end }) => [fromWire(start), fromWire(end)]), key).length > 0;
    const label = (depth > 0 && key.slice(prefix.length)) || key;
    return [
      html`<tr key=${entry.key} class="${key === selected ? 'selected' : ''} ${isChanged ? 'changed' : ''}">
        <td><div class="branch" style=${indent}>${entry.is_prefix
          ? html`<button class="key plain" aria-expanded=${isOpen} onClick=${() => setToggled({ ...toggled, [entry.key]: !isOpen })}>${cut(showKey(label))}</button>`
          : keyLink(keyspace, key, root, label)}</div></td>
        <td class="number">${isPartial && '≥ '}${entry.is_prefix && count(entry.keys)}</td>
        <td class="number soft">${entrySize(entry)}</td>
      </tr>`,
      isOpen && html`<${Level} key=${`below ${entry.key}`} tree=${tree} prefix=${key} depth=${depth + 1} />`,
    ];
  };
  if (poll.error?.needsLogin && depth === 0) return wholeRow(html`<${Login} keyspace=${keyspace} />`);
  return html`
    ${(!poll.data || poll.error) && wholeRow(html`<${Pending} poll=${poll} />`)}
    ${isTop && unavailable.map(({ range, start, end }) => wholeRow(html`<p class="notice warn">
      Range ${range} does not answer, so the keys ${span({ span: { start: start === 'AA==' ? '' : start, end } })} are missing here.
    </p>`))}
    ${poll.data && !entries.length && !unavailable.length && wholeRow(html`<p class="empty">No keys${root ? ' have this prefix' : ' yet'}.</p>`)}
    ${entries.flatMap(row).filter(Boolean)}
    ${next && (continues
      ? html`<${Level} key=${next} tree=${tree} prefix=${prefix} from=${next} depth=${depth} />`
      : wholeRow(html`<button class="small" style=${indent} onClick=${() => setContinues(true)}>Show more</button>`))}`;
}
