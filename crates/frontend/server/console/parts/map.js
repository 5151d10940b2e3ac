// Draws nodes with their replicas, and the links between nodes. It makes no calls, so it can also show a simulated cluster.
//
// A node is `{ id, name, locality: [tier], state, isDown, isFull, href, hidden, details }`. `hidden` counts the replicas that are not drawn.
// A range is `{ id, label, title, group, leader, voters, learners, joining, leaving }`, with ids of nodes. Ranges of one group
// share a colour. A replica flashes when it appears or changes its role. `isNamed` highlights a node or a range.

import { html, useRef, useState } from './html.js';

/** With more nodes, the drawings are compact. */
const ROOMY_NODES_MAX = 12;
/** A node draws at most this many replicas. */
const TILES_MAX = 60;
/** The golden angle keeps consecutive groups apart. The hues leave out red and yellow, which mean trouble. */
export const hue = (group) => 130 + ((180 + group * 80.2) % 210);

const ROLES = { leader: 'leader', voter: 'follower', learner: 'learner', joining: 'joining', leaving: 'leaving', leaderless: 'no leader' };

function roleOn(range, node) {
  if (range.joining.includes(node)) return 'joining';
  if (range.leaving.includes(node)) return 'leaving';
  if (range.leader === node) return 'leader';
  if (range.voters.includes(node)) return range.leader ? 'voter' : 'leaderless';
  return range.learners.includes(node) ? 'learner' : null;
}

/** Each node is one stop of the Tab key, and the arrow keys move between its replicas. */
function moveFocus({ key, target }) {
  ({ ArrowLeft: target.previousElementSibling, ArrowRight: target.nextElementSibling })[key]?.focus();
}

export function ClusterMap({ nodes, ranges, onSelect }) {
  const [pointed, point] = useState(null);
  const first = useRef(new Map(ranges.map((range) => [range.id, range]))).current;
  const tile = (node) => (range, at) => {
    const role = roleOn(range, node.id);
    const isNew = !first.has(range.id) || roleOn(first.get(range.id), node.id) !== role;
    const [enter, leave, title] = [() => point(range.id), () => point(null), `${range.title}: ${ROLES[role]}`];
    return html`<button key=${range.id} class="tile ${role} ${isNew ? 'new' : ''} ${pointed === range.id || range.isNamed ? 'pointed' : ''}"
      style=${{ '--hue': String(hue(range.group)) }} title=${title} aria-label=${title} tabindex=${at || !onSelect ? -1 : 0}
      onClick=${() => onSelect?.(range.id)} onPointerEnter=${enter} onFocus=${enter} onPointerLeave=${leave} onBlur=${leave}>${range.label}</button>`;
  };
  const card = (node) => {
    const own = ranges.filter((range) => roleOn(range, node.id));
    const drawn = own.slice(0, TILES_MAX).sort((a, b) => a.group - b.group || a.id - b.id);
    const hidden = node.hidden + own.length - drawn.length;
    return html`<article key=${node.id} class="node ${node.isDown ? 'down' : ''} ${node.isFull ? 'full' : ''} ${node.isNamed ? 'named' : ''}" aria-label=${node.name}>
      <h3>${node.href ? html`<a href=${node.href}>${node.name}</a>` : node.name}<span>${node.state}</span></h3>
      <div class="tiles" onKeyDown=${moveFocus}>${drawn.map(tile(node))}${hidden > 0 && html`<small>+${hidden.toLocaleString('en')}</small>`}</div>
      ${node.details}
    </article>`;
  };
  const tier = (some, depth) => [...Map.groupBy(some, (node) => node.locality[depth] ?? '')]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([name, within]) => (name
      ? html`<section key=${name} class="tier" style=${{ flex: `${within.length} 1 ${220 * within.length}px` }}><h2>${name}</h2><div class="tiers">${tier(within, depth + 1)}</div></section>`
      : html`<div key="" class="nodes">${within.map(card)}</div>`));
  return html`<div class="map tiers ${nodes.length > ROOMY_NODES_MAX ? 'compact' : ''}">${tier(nodes, 0)}</div>`;
}

/** `groups` are pairs of a group and its name. */
export const Legend = ({ groups, roles = Object.keys(ROLES) }) => html`<p class="legend">
  ${roles.map((role) => html`<span><i class="tile plain ${role}" />${ROLES[role]}</span>`)}
  <span class="gap" />
  ${groups.map(([group, name]) => html`<span><i class="tile leader" style=${{ '--hue': String(hue(group)) }} />${name}</span>`)}
</p>`;

/** `linkOf(from, to)` returns `{ ms, isBroken }` for two nodes, or nothing if that is unknown. */
export function LinkMatrix({ nodes, linkOf }) {
  const cell = (from) => (to) => {
    if (from === to) return html`<td />`;
    const { ms, isBroken } = linkOf(from, to) ?? {};
    if (isBroken) return html`<td class="broken" title="${from.name} hears nothing from ${to.name}">×</td>`;
    if (!ms) return html`<td class="unknown" title="${from.name} has not reported">?</td>`;
    const text = ms.toFixed(ms < 10 ? 1 : 0);
    return html`<td style=${{ '--slow': `${Math.min(60, 8 + 22 * Math.log10(1 + ms))}%` }} title="${from.name} to ${to.name}: ${text} ms"><span>${text}</span></td>`;
  };
  const sorted = nodes.toSorted((a, b) => a.locality.join().localeCompare(b.locality.join()));
  return html`<div class="scroll"><table class="matrix ${nodes.length > ROOMY_NODES_MAX ? 'compact' : ''}">
    <tr><td />${sorted.map((node) => html`<th scope="col"><span>${node.name}</span></th>`)}</tr>
    ${sorted.map((from) => html`<tr><th scope="row">${from.name}</th>${sorted.map(cell(from))}</tr>`)}
  </table></div>`;
}
