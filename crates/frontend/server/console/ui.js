// What all pages share: Preact, addresses, polling, and small components. Preact only ever inserts data as text.

import { html, useEffect, useLayoutEffect, useRef, useState } from './parts/html.js';
import { count, duration, sentence } from './format.js';

export * from './parts/html.js';

/** A poll pauses for at least this multiple of its own duration, so that an expensive one loads no node for long. */
const PAUSE_FACTOR = 3;
const PAUSE_MAX_MS = 15000;
/** After this time, a poll says that it still waits. */
const OVERDUE_MS = 5000;

export const sleep = (ms) => new Promise((resolve) => setTimeout(resolve, ms));

/** The address of a page. */
export function link(page, parameters = {}) {
  const query = new URLSearchParams(Object.entries(parameters).filter(([, value]) => value)).toString();
  return `#/${page}${query && '?'}${query}`;
}

/** Renders again after each event of this type on the window. */
export function useEvent(type) {
  const [seen, setSeen] = useState(0);
  useLayoutEffect(() => {
    const listener = () => setSeen((before) => before + 1);
    addEventListener(type, listener);
    return () => removeEventListener(type, listener);
  }, []);
  return seen;
}

/** Lets all polls ask at once, after a login or a change. */
export const refresh = () => dispatchEvent(new Event('refresh'));

/** Runs `work(signal)` while the tab is visible, and begins again when the inputs change. */
export function useTask(work, inputs) {
  const restarts = [useEvent('visibilitychange'), useEvent('refresh')];
  useEffect(() => {
    const controller = new AbortController();
    if (!document.hidden) work(controller.signal);
    return () => controller.abort();
  }, [...inputs, ...restarts]);
}

/** Repeats `load(signal, lastData)`. Returns `{ data, at, error }`: the last data remains after an error, unless access is denied. */
export function usePoll(load, inputs, pauseMs = 2000, pauseMaxMs = PAUSE_MAX_MS) {
  const [state, setState] = useState({});
  useTask(async (signal) => {
    for (let data; !signal.aborted; ) {
      const began = Date.now();
      const isLate = () => signal.aborted || setState((before) => ({ error: new Error('the node is slow to answer'), ...before }));
      const overdue = setTimeout(isLate, OVERDUE_MS);
      try {
        data = await load(signal, data);
        if (!signal.aborted) setState({ data, at: Date.now() });
      } catch (error) {
        if (!signal.aborted) setState((before) => (error.isDenied ? { error } : { ...before, error }));
      }
      clearTimeout(overdue);
      await sleep(Math.max(pauseMs, Math.min(pauseMaxMs, PAUSE_FACTOR * (Date.now() - began))));
    }
  }, inputs);
  return state;
}

/** Returns `[run, { isBusy, error }]` for work that the visitor begins. */
export function useWork() {
  const [state, setState] = useState({});
  const run = async (work) => {
    if (state.isBusy) return;
    setState({ isBusy: true });
    setState(await work().then(() => ({}), (error) => ({ error })));
  };
  return [run, state];
}

/** A handler that passes the fields of a form. */
export const submitted = (handle) => (event) => {
  event.preventDefault();
  handle(Object.fromEntries(new FormData(event.target)));
};

export function download(name, content) {
  const href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  Object.assign(document.createElement('a'), { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60000);
}

/** A message of a node, in which backticks enclose commands. */
export const Message = ({ text }) => sentence(text).split('`').map((part, at) => (at % 2 ? html`<code>${part}</code>` : part));

export const Failure = ({ error }) => error && html`<p class="notice bad" role="alert"><${Message} text=${error.message} /></p>`;

/** Says why a poll has no data, or only old data. */
export function Pending({ poll: { data, at, error } }) {
  if (!error) return !data && html`<p class="empty loading">Loading…</p>`;
  return html`<p class="notice warn">
    <${Message} text=${error.message} /> ${data && `This is the state of ${duration((Date.now() - at) / 1000)} ago.`}
  </p>`;
}

export const Card = ({ title, tools, children }) => html`<section class="card">
  ${title && html`<header><h2>${title}</h2>${tools}</header>`}${children}
</section>`;

export const Heading = ({ title, children }) => html`<div class="heading"><h1>${title}</h1><div class="tools">${children}</div></div>`;

export const Figures = ({ items }) => html`<dl class="figures">
  ${items.map(([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`)}
</dl>`;

export const Badge = ({ kind = '', children }) => html`<span class="badge ${kind}">${children}</span>`;

export const Bar = ({ share, kind = '' }) => html`<span class="bar ${kind}"><i style=${{ width: `${Math.min(100, 100 * share)}%` }} /></span>`;

/** Each column is `[title, render(row), class]`. */
export function Table({ columns, rows, empty, rowKey, rowClass }) {
  if (!rows?.length) return html`<p class="empty">${empty}</p>`;
  return html`<div class="scroll"><table>
    <thead><tr>${columns.map(([title, , kind]) => html`<th class=${kind}>${title}</th>`)}</tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${rowKey?.(row)} class=${rowClass?.(row)}>
      ${columns.map(([, render, kind]) => html`<td class=${kind}>${render(row)}</td>`)}
    </tr>`)}</tbody>
  </table></div>`;
}

export const Pager = ({ skip, length, total, onChange }) => (skip > 0 || total > length) && html`<p class="tools pager">
  ${count(skip + 1)} to ${count(Math.min(total, skip + length))} of ${count(total)}
  <button disabled=${skip === 0} onClick=${() => onChange(skip - length)}>Previous</button>
  <button disabled=${skip + length >= total} onClick=${() => onChange(skip + length)}>Next</button>
</p>`;

export const Choice = ({ label, options, value, onChange }) => html`<div class="choice" role="group" aria-label=${label}>
  ${options.map(([one, name]) => html`<button aria-pressed=${one === value} onClick=${() => onChange(one)}>${name}</button>`)}
</div>`;

export const WindowChoice = (props) => html`<${Choice} label="Time shown" options=${[[120, '2 min'], [900, '15 min'], [3600, '1 h']]} ...${props} />`;

export const Search = ({ label, value, onChange }) => html`<input type="search" aria-label=${label} placeholder=${label} value=${value}
  onInput=${(event) => onChange(event.target.value)} />`;

export const Field = ({ label, hint, ...input }) => html`<label class="field">
  ${label}<input autocomplete="off" autocapitalize="off" ...${input} />${hint && html`<small>${hint}</small>`}
</label>`;

/** A modal dialog. The browser keeps the focus in it, and closes it with Escape. */
export function Dialog({ title, onClose, children }) {
  const element = useRef();
  useLayoutEffect(() => element.current.showModal(), []);
  return html`<dialog ref=${element} aria-label=${title} onClose=${onClose}><h2>${title}</h2>${children}</dialog>`;
}

export const CloseButton = ({ children }) => html`<button type="button" onClick=${(event) => event.target.closest('dialog').close()}>${children}</button>`;
