// The changes that an administrator can make. Each has three steps: its fields, the node's preview, and its result.
//
// An action has a `title`, optional `fields`, a function from their values to its `request`, the name of this `change` in a preview (or
// else a fixed `preview`), and the `path` of its call. `waitsFor` returns what is still missing after the call, and `done` is the result.

import { administer } from './api.js';
import { parseKey, toWire } from './bytes.js';
import { exactSize, number, parseSize, plural } from './format.js';
import { CloseButton, Dialog, Failure, Field, Message, html, refresh, submitted, useLayoutEffect, usePoll, useRef, useState, useWork } from './ui.js';

const list = (text) => text.split(/[\s,]+/).filter(Boolean);

function settingsOf({ settings = {}, rules = {} }) {
  const quota = number(settings.quota_bytes);
  return {
    quota: quota ? exactSize(quota) : '',
    replicas: String(rules.replicas ?? ''),
    constraints: rules.constraints?.join(', ') ?? '',
    leaders: rules.leader_preferences?.join(', ') ?? '',
    survive: rules.survive ?? '',
  };
}

const settingsFields = (values, ifEmpty) => html`<div class="pair">
    <${Field} label="Quota" name="quota" defaultValue=${values.quota} hint="Such as 2 GB, or none. Empty: ${ifEmpty}." />
    <${Field} label="Replicas" name="replicas" type="number" min="1" max="9" defaultValue=${values.replicas} hint="Empty: three." />
    <${Field} label="Only on nodes with" name="constraints" defaultValue=${values.constraints} hint="Such as region=eu, zone!=b" />
    <${Field} label="Prefer leaders on" name="leaders" defaultValue=${values.leaders} hint="Such as zone=a" />
    <${Field} label="Survive the loss of one" name="survive" defaultValue=${values.survive} hint="Such as zone" />
  </div>`;

const rulesOf = ({ replicas, constraints, leaders, survive }) => ({
  replicas: Number(replicas), constraints: list(constraints), leader_preferences: list(leaders), survive: survive.trim(),
});

export const createKeyspace = () => ({
  title: 'Create a keyspace',
  fields: html`<div class="pair">
      <${Field} label="Name" name="name" required hint="Lowercase letters, digits and hyphens." />
      <${Field} label="Password of its user root" name="password" type="password" autocomplete="new-password" hint="Empty: no authentication." />
    </div>
    ${settingsFields(settingsOf({}), 'the default')}
    <label><input type="checkbox" name="anonymous" /> Allow an empty password in a cluster with users</label>`,
  request: (values) => ({
    name: values.name.trim(), root_password: values.password, anonymous: Boolean(values.anonymous),
    ...(values.quota.trim() && { settings: { quota_bytes: parseSize(values.quota) } }), rules: rulesOf(values),
  }),
  change: 'create',
  path: 'keyspace/create',
  done: 'The keyspace is ready.',
});

/** Sends only what the visitor has changed: the quota is shown rounded, and any rules end the replication on all members. */
export const updateKeyspace = (keyspace, before = settingsOf(keyspace)) => ({
  title: `Change keyspace ${keyspace.name}`,
  fields: settingsFields(before, 'none'),
  request: (values) => ({
    name: keyspace.name,
    ...(values.quota !== before.quota && { settings: { quota_bytes: parseSize(values.quota) } }),
    ...(JSON.stringify(rulesOf(values)) !== JSON.stringify(rulesOf(before)) && { rules: rulesOf(values) }),
  }),
  change: 'update',
  path: 'keyspace/update',
  done: 'The settings are saved. The cluster map shows any moves.',
});

export const drainNode = ({ id, name }, resume) => ({
  title: `${resume ? 'Resume' : 'Drain'} node ${name}`,
  request: () => ({ id, resume }),
  change: 'drain',
  path: 'node/drain',
  async waitsFor() {
    const node = (await administer('node/list')).nodes.find((one) => one.id === id);
    if (resume) return null;
    if (node?.health !== 'up') throw new Error(`node ${name} is down. It remains drained when it returns`);
    return node.version ? number(node.leaders) > 0 && `${plural(node.leaders, 'leader')} to move` : `an answer of ${name}`;
  },
  done: resume ? `Node ${name} receives leaders again.` : `Node ${name} leads no range.`,
});

export const moveLeader = (range, nameOf) => ({
  title: `Move the leader of range ${range.range}`,
  fields: html`<label class="field">New leader<select name="to" required>
    ${range.voters?.filter((id) => id !== range.leader).map((id) => html`<option value=${id}>${nameOf(id)}</option>`)}
  </select></label>`,
  request: ({ to }) => ({ range: range.range, to }),
  change: 'move',
  path: 'range/move',
  async waitsFor({ to }) {
    const { ranges } = await administer('range/list', { name: range.name, key: range.span && (range.span.start ?? toWire('\0')) });
    return ranges[0].leader !== to && `the election of ${nameOf(to)}`;
  },
  done: 'The leader has moved.',
});

export const unpinRange = ({ range }) => ({
  title: `Unpin range ${range}`,
  request: () => ({ range }),
  change: 'move',
  path: 'range/move',
  done: 'The range is no longer pinned.',
});

export const splitRange = (name) => ({
  title: `Split a range of ${name}`,
  fields: html`<${Field} label="First key of the new range" name="boundary" required hint=${'It need not exist. Write other bytes like \\x00.'} />`,
  request: ({ boundary }) => ({ name, key: toWire(parseKey(boundary)) }),
  change: 'split',
  path: 'range/split',
  async waitsFor({ key }) {
    const found = await administer('keyspace/get', { name });
    if (found.queued_boundaries?.includes(key)) return found.queue_waits_for ?? 'the split';
    if (!found.split_at?.includes(key)) throw new Error('the split was cancelled: see the events');
    return null;
  },
  done: 'The range is split.',
});

export const closeConnection = ({ id, requester }) => ({
  title: `Close the connection from ${requester.address}`,
  request: () => ({ id }),
  preview: {
    consequences: ['its running calls and its watches end', 'most clients connect again at once. Their leases and locks remain until they expire'],
  },
  path: 'client/close',
  done: 'The connection is closed.',
});

export function ActionDialog({ action, hasQuorum, onClose }) {
  const [{ request, preview, isSent }, setStep] = useState({});
  const [run, { isBusy, error }] = useWork();
  const form = useRef();
  const review = (values) => run(async () => {
    if (!hasQuorum && action.change) throw new Error('changes need a quorum of the cluster. The overview says how to get it back');
    const next = action.request(values);
    setStep({ request: next, preview: action.preview ?? await administer('monitor/preview', { [action.change]: next }) });
    // A second Enter must not confirm what the visitor has not read.
    form.current.focus();
  });
  const confirm = () => run(async () => {
    await administer(action.path, request);
    setStep({ request, isSent: true });
    refresh();
  });
  useLayoutEffect(() => void (action.fields || review()), []);
  return html`<${Dialog} title=${action.title} onClose=${onClose}>
    <form ref=${form} tabindex="-1" onSubmit=${submitted(preview ? confirm : review)}>
      <div hidden=${Boolean(request)}>${action.fields}</div>
      ${preview && html`<div class="preview" role="status">
        <ul>${preview.consequences?.map((text) => html`<li><${Message} text=${text} /></li>`)}</ul>
        ${preview.warnings?.map((text) => html`<p class="notice warn"><${Message} text=${text} /></p>`)}
      </div>`}
      ${isSent && html`<${Outcome} action=${action} request=${request} />`}
      <${Failure} error=${error} />
      <p class="tools">
        ${!isSent && html`<button class="primary">${isBusy ? 'Waiting…' : preview ? 'Confirm' : 'Show consequences'}</button>`}
        ${preview && action.fields && html`<button type="button" onClick=${() => setStep({})}>Back</button>`}
        <${CloseButton}>${isSent ? 'Close' : 'Cancel'}<//>
      </p>
    </form>
  <//>`;
}

function Outcome({ action, request }) {
  const load = async (_, last) => (last && !last.missing ? last : { missing: await action.waitsFor?.(request) });
  const { data = { missing: 'the result' }, error } = usePoll(load, [], 500);
  if (error) return html`<${Failure} error=${error} />`;
  return data.missing
    ? html`<p class="notice" role="status">Waiting for ${data.missing}. This continues if you close the dialog.</p>`
    : html`<p class="notice good" role="status">${action.done}</p>`;
}
