// Tables with one row for each server: its log, what it has heard, and what it has promised.

import { html } from "../console/parts/html.js";
import { hue } from "../console/parts/map.js";
import { cellLines, nodeName } from "../run/words.js";
import { label, signatures } from "./board.js";
import { memberCount } from "./groups.js";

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

// An entry of Zab, such as `<1->3, 1.2>`, is the effect of adding a value. The table shows that value, as for other protocols.
function entryLines(cell) {
  const [, from, to] = /^<(\d+)->(\d+)/.exec(cell.text) ?? [];
  return from ? [`v${to - from}`, `${from} → ${to}`] : cellLines(cell);
}

export function Logs(props) {
  const indexes = [...new Set(props.nodes.flatMap(({ view }) => view.log.map(({ at }) => at)))].sort((a, b) => a - b).slice(-INDEXES_MAX);
  while (indexes.length < INDEXES_MIN) indexes.push((indexes.at(-1) ?? 0) + 1);
  const entry = (cell) => {
    const [value, note] = entryLines(cell);
    return html`<${Entry} tone=${numberIn(/^(term|epoch)/.test(note) ? note : value)} note=${note} look="${cell.state} ${props.named(value) || props.named(`entry ${cell.at}`)}">${value}<//>`;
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
    if (one && !decided[node]) heard[one.to][one.from] = one;
    if (now) decided[node] = now.view.decided;
  }
  const entry = (one) => {
    const word = label(one);
    const seals = signatures(one).map(({ look, words }) => html`<span class=${look}>${words}</span>`);
    return html`<${Entry} tone=${["1", "attack"].includes(word) ? 3 : 0} note=${seals.length > 0 && seals}>${word}<//>`;
  };
  const cells = (_, node) => heard[node].map((one) => one && entry(one));
  return html`<${Table} ...${props} corner="heard from" heads=${props.nodes.map((_, node) => nodeName(node))} cells=${cells} />`;
}

// The ballot that began last: what each promise has reported to its proposer, and what that server has proposed.
function latestBallot({ past, trace }) {
  const sent = past.flatMap(({ sent = [] }) => sent.map((id) => trace.messages[id]));
  const prepare = sent.findLast(({ kind }) => kind === "Prepare");
  const ballot = prepare?.text.split(" ")[1];
  const reports = [];
  for (const one of sent) {
    const [promise, accepted = "nothing"] = one.text.split(", accepted ");
    if (promise === `Promise ${ballot}`) reports[one.from] = accepted;
  }
  const accept = sent.find(({ kind, text }) => kind === "Accept" && text.endsWith(` ${ballot})`));
  // A report that is lost, or that arrives after the proposal, does not count for it.
  const isCounted = ({ text, end }) => text.startsWith(`Promise ${ballot}, accepted`) && end && !end.lost && end.event <= accept?.sent;
  return { reports, hasReport: sent.some(isCounted), proposal: accept && `${nodeName(accept.from)} has proposed ${accept.text.split(" ")[1]} in ballot ${ballot}.` };
}

export function Promises(props) {
  const { reports, hasReport, proposal } = latestBallot(props);
  const entry = (cell) => {
    const [value, note] = cellLines(cell);
    return note ? html`<${Entry} tone=${numberIn(value) + 1} note=${note} look=${props.named(value)}>${value}<//>` : value;
  };
  const cells = ({ view }, node) => [view.term.replace("promised", "ballot"), reports[node] && entry({ text: reports[node] }), view.log.slice(-1).map(entry)];
  const isBroken = props.all_broken.some(({ event, broken }) => broken.rule === "highest-ballot" && event < props.past.length);
  const rule = hasReport ? "propose the reported value with the highest ballot" : "if nothing is reported, propose your own value";
  return html`<${Table} ...${props} heads=${["has promised", "and reported", "has accepted"]} cells=${cells}>
    <p class="rule ${proposal ? "notice" : ""} ${isBroken ? "bad" : "good"}">${proposal && html`Rule: ${rule}. <b>${isBroken && "But "}${proposal}</b>`}</p><//>`;
}

// The last keys that each server of Multi-Raft has stored, with their places in the logs of their ranges.
export function Keys(props) {
  const stored = props.nodes.map(() => new Map());
  for (const { node, said = [] } of props.past) {
    for (const line of said) {
      const [, key, entry, range] = /^applies (key \d+) in (entry \d+) of range (\w)/.exec(line) ?? [];
      if (key) stored[node].set(key, html`<${Entry} tone=${"ABCDEF".indexOf(range)} note=${entry} look=${props.named(entry)}>range ${range}<//>`);
    }
  }
  const keys = [...new Set(props.requests.filter(({ op }) => op === "write").map(({ value }) => `key ${value}`))].slice(-INDEXES_MIN);
  return html`<${Table} ...${props} nodes=${props.nodes.slice(0, memberCount(props.nodes))} corner="stores" heads=${keys} cells=${(_, node) => keys.map((key) => stored[node].get(key))} />`;
}
