// One key: its value, its versions and their differences, and its editor.

import { call } from '../api.js';
import { fromText, fromWire, parseKey, showKey, toArray, toText, toWire } from '../bytes.js';
import { count, cut, hexId, size, time } from '../format.js';
import {
  Card, CloseButton, Dialog, Failure, Field, Figures, Pending, download, html, link, refresh, submitted,
  useLayoutEffect, useMemo, usePoll, useRef, useState, useWork,
} from '../ui.js';
import { difference, present } from '../values.js';

const VERSIONS_AT_ONCE = 10;
/** The number of unchanged lines around a difference. */
const CONTEXT_LINES = 3;

export const keyLink = (keyspace, key, prefix = '', label = key) => html`<a class="key"
  href=${link('keys', { keyspace, prefix: showKey(prefix), selected: showKey(key) })}>${cut(showKey(label))}</a>`;

async function read(keyspace, key, options, signal) {
  return (await call(keyspace, 'kv/range', { key: toWire(key), serializable: true, ...options }, signal)).kvs?.[0];
}

/** Reads a version with its commit times. A time is 0 if the keyspace does not know it. */
async function readWithTimes(keyspace, key, options, signal) {
  const kv = await read(keyspace, key, options, signal);
  if (!kv) return kv;
  const request = { revisions: [kv.create_revision, kv.mod_revision], serializable: true };
  // A learner refuses this call, but can still show the value.
  const found = await call(keyspace, 'times/commits', request, signal).catch(() => ({ times_ms: [0, 0] }));
  const [createdMs, changedMs] = found.times_ms.map(Number);
  return { ...kv, createdMs, changedMs };
}

const moment = (revision, timeMs) => (timeMs ? `${time(timeMs / 1000)}, revision ${revision}` : `revision ${revision}`);

export function KeyView({ keyspace, name }) {
  const [edit, setEdit] = useState(null);
  const [historyOf, showHistory] = useState(null);
  const poll = usePoll(async (signal, known) => {
    const isSame = known && (await read(keyspace, name, { keys_only: true }, signal))?.mod_revision === known.kv?.mod_revision;
    return isSame ? known : { kv: await readWithTimes(keyspace, name, {}, signal) };
  }, []);
  const title = useRef();
  useLayoutEffect(() => title.current.scrollIntoView({ block: 'nearest' }), []);
  const kv = poll.data?.kv;
  const bytes = useMemo(() => fromWire(kv?.value), [kv]);
  const value = useMemo(() => present(bytes), [bytes]);
  return html`
    <${Card} title=${html`<span class="key" ref=${title}>${cut(showKey(name), 1000)}</span>`}>
      <${Pending} poll=${poll} />
      ${poll.data && !kv && html`<p class="empty">This key does not exist now.</p>`}
      ${kv && html`
        <${Figures} items=${[
          ['Value', `${value.kind}, ${size(bytes.length)}`], ['Version', count(kv.version)],
          ['Created', moment(kv.create_revision, kv.createdMs)], ['Changed', moment(kv.mod_revision, kv.changedMs)],
          ...(kv.lease ? [['Lease', html`<a href=${link('leases', { keyspace, lease: hexId(kv.lease) })}>${hexId(kv.lease)}</a>`]] : []),
        ]} />
        <${Value} value=${value} />
        <p class="tools">
          <button disabled=${!value.isEditable} onClick=${() => setEdit({ kv })}>Edit…</button>
          <button onClick=${() => setEdit({ kv, deletes: true })}>Delete…</button>
          <button onClick=${() => showHistory(kv)}>History</button>
          <button onClick=${() => download('value.bin', toArray(bytes))}>Download</button>
        </p>`}
    <//>
    ${historyOf && html`<${History} key=${historyOf.mod_revision} keyspace=${keyspace} name=${name} newest=${historyOf} />`}
    ${edit && html`<${Editor} keyspace=${keyspace} name=${name} ...${edit} onClose=${() => setEdit(null)} />`}`;
}

const Value = ({ value }) => html`<pre tabindex="0">${value.text}</pre>${value.isCut && html`<small>Only the beginning is shown.</small>`}`;

function History({ keyspace, name, newest }) {
  const [{ versions, isCompacted }, setKnown] = useState({ versions: [newest] });
  const [chosen, choose] = useState({ From: 1, To: 0 });
  const [run, { isBusy, error }] = useWork();
  const readMore = () => run(async () => {
    const known = { versions: [...versions] };
    try {
      while (known.versions.length < versions.length + VERSIONS_AT_ONCE && known.versions.at(-1).version > 1) {
        known.versions.push(await readWithTimes(keyspace, name, { revision: String(BigInt(known.versions.at(-1).mod_revision) - 1n) }));
      }
    } catch (failure) {
      known.isCompacted = failure.message.includes('compacted');
      if (!known.isCompacted) throw failure;
    }
    setKnown(known);
  });
  useLayoutEffect(() => void readMore(), []);
  const picker = (side) => html`<label>${side} <select value=${chosen[side]} onChange=${(event) => choose({ ...chosen, [side]: Number(event.target.value) })}>
    ${versions.map((kv, at) => html`<option value=${at}>version ${kv.version}, ${moment(kv.mod_revision, kv.changedMs)}</option>`)}
  </select></label>`;
  const older = isCompacted ? html`<small>Older versions are compacted.</small>`
    : versions.at(-1).version > 1 && html`<button class="small" onClick=${readMore}>${isBusy ? 'Loading…' : 'Load older versions'}</button>`;
  return html`<${Card} title="History" tools=${older}>
    <${Failure} error=${error} />
    ${versions.length > 1
      ? html`<p class="tools">${picker('From')}${picker('To')}</p><${Difference} before=${versions[chosen.From]} after=${versions[chosen.To]} />`
      : !isBusy && html`<p class="empty">There is no earlier version.</p>`}
  <//>`;
}

function Difference({ before, after }) {
  return useMemo(() => {
    const [old, now] = [before, after].map((kv) => present(fromWire(kv.value)));
    if (before.value === after.value) return html`<small>Both have this value.</small><${Value} value=${now} />`;
    const run = ([sign, lines]) => {
      const isLong = sign === ' ' && lines.length > 2 * CONTEXT_LINES + 1;
      const shown = isLong ? [...lines.slice(0, CONTEXT_LINES), '…', ...lines.slice(-CONTEXT_LINES)] : lines;
      return html`<${{ '-': 'del', '+': 'ins', ' ': 'span' }[sign]}>${shown.map((line) => `${sign} ${line}`).join('\n')}<//>`;
    };
    return html`<pre tabindex="0">${difference(old.text, now.text).map(run)}</pre>
      ${(old.isCut || now.isCut) && html`<small>Only the beginnings are compared.</small>`}`;
  }, [before, after]);
}

/** Changes or deletes the version `kv`, unless another client was faster. Without `kv`, creates a key. */
export function Editor({ keyspace, name, kv, deletes, onClose }) {
  const [run, { isBusy, error }] = useWork();
  const text = useMemo(() => toText(fromWire(kv?.value)), []);
  const form = useRef();
  const save = (values) => run(async () => {
    const key = toWire(kv ? name : parseKey(values.name));
    const change = deletes ? { request_delete_range: { key } } : { request_put: { key, value: toWire(fromText(values.value)), lease: kv?.lease } };
    const compare = [{ key, target: 'MOD', result: 'EQUAL', mod_revision: kv?.mod_revision ?? 0 }];
    if (!(await call(keyspace, 'kv/txn', { compare, success: [change] })).succeeded) {
      throw new Error(kv ? 'the key has changed meanwhile, so nothing was written. Copy your text, and edit the new value' : 'this key exists already');
    }
    form.current.closest('dialog').close();
    refresh();
  });
  return html`<${Dialog} title=${kv ? `${deletes ? 'Delete' : 'Edit'} ${cut(showKey(name))}` : 'New key'} onClose=${onClose}>
    <form ref=${form} onSubmit=${submitted(save)}>
      ${!kv && html`<${Field} label="Key" name="name" required defaultValue=${showKey(name)} hint=${'Write other bytes like \\x00.'} />`}
      ${!deletes && html`<label class="field">Value<textarea name="value" rows="12" spellcheck=${false}>${text}</textarea></label>`}
      ${kv && html`<p class="soft" tabindex="-1">This only succeeds if the key still has revision ${kv.mod_revision}.</p>`}
      <${Failure} error=${error} />
      <p class="tools"><button class="primary ${deletes ? 'bad' : ''}">${isBusy ? 'Waiting…' : deletes ? 'Delete' : 'Save'}</button><${CloseButton}>Cancel<//></p>
    </form>
  <//>`;
}
