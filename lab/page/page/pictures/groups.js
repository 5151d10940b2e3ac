// Multi-Raft as a board: servers with their replicas, and messages in the colours of their ranges.

import { html } from "../console/parts/html.js";
import { hue } from "../console/parts/map.js";
import { nodeName } from "../run/words.js";
import { label } from "./board.js";
import { Handles, isCut } from "./handles.js";

const WIDTH = 420;
const HEIGHT = 320;
const CARD = { width: 112, height: 66, rx: 9 };
const TILE = 28;
// With more messages in transit, their labels would cover each other.
const LABELS_MAX = 3;

// The centers of the servers, clockwise. Four servers are in the corners.
function placesOf(count) {
  const angles = Array.from({ length: count }, (_, node) => (Math.PI * (2 * node - 1)) / count);
  const spread = (values, length, margin) => {
    const least = Math.min(...values);
    return values.map((value) => margin + ((length - 2 * margin) * (value - least)) / (Math.max(...values) - least));
  };
  const xs = spread(angles.map(Math.sin), WIDTH, CARD.width / 2 + 4);
  const ys = spread(angles.map((angle) => -Math.cos(angle)), HEIGHT, CARD.height / 2 + 4);
  return xs.map((x, node) => ({ x, y: ys[node] }));
}

const tone = (range) => ({ "--hue": String(hue(range.group)) });

// A spare server is not shown before it joins. Spare servers have the highest numbers.
export const memberCount = (nodes) => nodes.findLastIndex(({ view }) => view.role !== "spare") + 1;

function Card({ frame: { status, view }, name, place, ranges, named, onClick }) {
  const replicas = view.replicas ?? [];
  const scale = Math.min(1, (CARD.width - 6) / (replicas.length * (TILE + 6)));
  const tile = (replica, nth) => {
    const range = ranges.find(({ id }) => id === replica.range);
    const x = (nth - (replicas.length - 1) / 2) * (TILE + 6) * scale;
    return html`<g class="replica ${range.leader ? replica.role : "leaderless"} ${range.isNamed}" style=${tone(range)} transform="translate(${x} 12) scale(${scale})">
      <rect x=${-TILE / 2} y=${-TILE / 2} width=${TILE} height=${TILE} rx=${range.leader ? 5 : TILE / 2} /><text y="5">${range.id}</text></g>`;
  };
  const keys = view.fields.find((field) => field.name === "stores")?.value.match(/\d+/g)?.length ?? 0;
  const note = { down: "crashed", paused: "stalled" }[status] ?? html`<tspan class="stores">${keys} ${keys === 1 ? "key" : "keys"}</tspan>`;
  return html`<g class="host ${status} ${named(name)} ${onClick ? "target" : ""}" data-name=${name} transform="translate(${place.x} ${place.y})" onClick=${onClick}>
    <rect x=${-CARD.width / 2} y=${-CARD.height / 2} ...${CARD} />
    <text y="-13">${name} ${note}</text>${replicas.map(tile)}</g>`;
}

const WORDS = { success: "got it", granted: "yes", refused: "no" };

// A message is a batch, with one dot for each range in it. A forwarded request has no range.
function Batch({ message, places, ranges, us, hasLabel }) {
  const { from, to, text, end, sent_us: sentUs, isIdle } = message;
  const dx = places[to].x - places[from].x;
  const dy = places[to].y - places[from].y;
  const covered = Math.min(CARD.width / 2 / Math.abs(dx), CARD.height / 2 / Math.abs(dy));
  const part = message.part ?? (end ? (us - sentUs) / (end.at_us - sentUs || 1) : 0);
  const along = covered + (1 - 2 * covered) * part;
  // The two directions of a link have their own lanes.
  const lane = 8 / Math.hypot(dx, dy);
  const within = ranges.filter(({ id }) => text.includes(`${id}: `));
  const dot = (range, nth) => html`<g class="replica leader" data-range=${range.id} style=${tone(range)} transform="translate(${nth * (isIdle ? 6 : 14)})">
    <circle r=${isIdle ? 3 : 8} />${!isIdle && html`<text y="4">${range.id}</text>`}</g>`;
  const kind = /: ([^,]*)/.exec(text)[1];
  return html`<g class="batch" opacity=${end?.lost ? 1 - part : 1}
    transform="translate(${places[from].x + dx * along - dy * lane} ${places[from].y + dy * along + dx * lane})">
    ${within.length ? within.map(dot) : html`<circle r="5" />`}
    ${hasLabel && !isIdle && part > 0.1 && html`<text class="note" y=${dx > 0 ? 21 : -13}>${WORDS[kind] ?? label({ text: kind, kind })}</text>`}</g>`;
}

// `ranges` have the form of the console's map.
export function Groups({ nodes: all, ranges, cut, flying, us, named, onNode, handles }) {
  const nodes = all.slice(0, memberCount(all));
  const places = placesOf(nodes.length);
  const links = places.flatMap((a, from) => places.slice(0, from).map((b, to) =>
    html`<line x1=${a.x} y1=${a.y} x2=${b.x} y2=${b.y} class=${isCut(cut, from, to) ? "cut" : ""} />`));
  const card = (frame, node) => html`<${Card} ...${{ frame, ranges, named }} name=${nodeName(node)} place=${places[node]} onClick=${onNode?.(nodeName(node))} />`;
  const hasLabel = flying.filter(({ isIdle }) => !isIdle).length <= LABELS_MAX;
  const batch = (message) => html`<${Batch} ...${{ message, places, ranges, us, hasLabel }} />`;
  const description = ranges.map(({ id, leader, voters }) => `Range ${id} is on ${voters.join(", ")}, and ${leader ?? "no server"} leads it`).join(". ");
  return html`<div class="board"><svg viewBox="0 0 ${WIDTH} ${HEIGHT}" role=${handles ? "group" : "img"} aria-label=${description}>
    <g>${links}</g><g>${nodes.map(card)}</g>
    ${handles && html`<${Handles} ...${handles} places=${places} shape=${CARD} cut=${cut} />`}
    <g>${flying.filter(({ from, to }) => from !== to && places[from] && places[to]).map(batch)}</g></svg></div>`;
}
