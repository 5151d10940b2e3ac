// The certificates that nodes use, those that expire first at the top.

import { duration, number, time } from '../format.js';
import { Badge, Card, Pager, Table, html, link, useState } from '../ui.js';

const PAGE_LENGTH = 6;

/** `nodes` are those of the overview. A cluster without TLS shows nothing. */
export function Certificates({ nodes, nowS }) {
  const [skip, setSkip] = useState(0);
  const rows = nodes.flatMap(({ node, certificates = [] }) => certificates.map((file) => ({ ...file, node })));
  rows.sort((a, b) => number(a.not_after_s) - number(b.not_after_s));
  const left = ({ not_after_s: endS, expires_soon: isSoon }) => (number(endS) < number(nowS)
    ? html`<${Badge} kind="bad">expired<//>`
    : html`<${Badge} kind=${isSoon ? 'warn' : 'good'}>${duration(number(endS) - number(nowS))}<//>`);
  return rows.length > 0 && html`<${Card} title="Certificates">
    <${Table} rows=${rows.slice(skip, skip + PAGE_LENGTH)} columns=${[
      ['Node', ({ node }) => html`<a href=${link('node', { id: node.id })}>${node.name}</a>`],
      ['File', ({ path }) => html`<span class="key">${path}</span>`, 'wide'],
      ['Common name', (file) => file.common_name ?? '–', 'tight optional'],
      ['Valid until', (file) => time(file.not_after_s), 'tight soft optional'],
      ['Time left', left, 'number'],
    ]} />
    <${Pager} skip=${skip} length=${PAGE_LENGTH} total=${rows.length} onChange=${setSkip} />
  <//>`;
}
