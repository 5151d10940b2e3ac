// Tables with one row for each server: its log, what it has heard, and what it has promised.

import { html } from "../console/parts/html.js";
import { hue } from "../console/parts/map.js";
import { cellLines, nodeName } from "../run/words.js";
import { label } from "./board.js";

// The table of logs shows the last indexes.
const [INDEXES_MIN, INDEXES_MAX] = [4, 8];

function Table({ nodes, named, corner, heads, cells, children }) {
  const row = (frame, node) => html`<tr class="${frame.status} ${named(nodeName(node))}"><th scope="row">${nodeName(node)}</th>
    ${cells(frame, node).map((cell) => html`<td>${cell}</td>`)}</tr>`;
  return html`<div class="beside"><table class="grid"><tr><th>${corner}</th>${heads.map((head) => html`<th scope="col">${head}</th>`)}</tr>
    ${nodes.map(row)}</table>${children}</div>`;
}

const numberIn = (text = "") => Number(/\d+/.exec(text));

export const Entry = ({ tone, look = "", note, children }) =>
  html`<span class="entry ${look}" style=${{ "--hue": String(hue(tone)) }}>${children}${note && html` <small>${note}</small>`}</span>`;

export function Logs(props) {
  const indexes = [...new Set(props.nodes.flatMap(({ view }) => view.log.map(({ at }) => at)))].sort((a, b) => a - b).slice(-INDEXES_MAX);
  while (indexes.length < INDEXES_MIN) indexes.push((indexes.at(-1) ?? 0) + 1);
  const entry = (cell) => {
    const [value, note] = cellLines(cell);
    return html`<${Entry} tone=${numberIn(note)} note=${note} look="${cell.state} ${props.named(value) || props.named(`entry ${cell.at}`)}">${value}<//>`;
  };
  const cells = ({ view }) => indexes.map((index) => view.log.filter(({ at }) => at === index).map(entry));
  return html`<${Table} ...${props} corner="entry" heads=${indexes} cells=${cells}>
    <p class="legend"><span><i class="tile plain joining" />in memory</span><span><i class="tile plain" />on disk</span><span><i class="tile plain leader" />known to be final</span></p><//>`;
}

// The latest message from each server between the last restart and the decision. A server cannot see which ones are lies.
export function Heard(props) {
  const heard = props.nodes.map(() => props.nodes.map(() => null));
  const decided = [];
  for (const { node, message, text, now } of props.past) {
    if (text.includes("restarts")) heard[node]?.fill(null);
    const one = props.trace.messages[message];
    if (one && !decided[node]) heard[one.to][one.from] = label(one);
    if (now) decided[node] = now.view.decided;
  }
  const cells = (_, node) => heard[node].map((word) => word && html`<${Entry} tone=${["1", "attack"].includes(word) ? 3 : 0}>${word}<//>`);
  return html`<${Table} ...${props} corner="heard from" heads=${props.nodes.map((_, node) => nodeName(node))} cells=${cells} />`;
}

export function Promises(props) {
  const accepted = (cell) => {
    const [value, note] = cellLines(cell);
    return html`<${Entry} tone=${numberIn(value) + 1} note=${note} look=${props.named(value)}>${value}<//>`;
  };
  const cells = ({ view }) => [view.term.replace("promised", "ballot"), view.log.slice(-1).map(accepted), view.decided];
  return html`<${Table} ...${props} heads=${["has promised", "has accepted", "has decided"]} cells=${cells} />`;
}
