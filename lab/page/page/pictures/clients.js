// What clients see: their requests, what these have cost, and whether the answers were true.

import { html } from "../console/parts/html.js";
import { cellLines, duration, leads, nodeName, rangeRequest } from "../run/words.js";

const REQUESTS_MAX = 3;

// The kind of an outcome, and its words.
function outcome({ answered, tookUs }) {
  if (!answered) return ["warn", "no answer yet"];
  return tookUs === undefined ? ["bad", "refused"] : ["good", `confirmed in ${duration(tookUs)}`];
}

// Whether a write of Raft was confirmed, and a server has a different final entry in its place.
function isOverwritten({ op, value, answered }, nodes) {
  const [, index] = /^done, by entry (\d+)/.exec(answered?.answer) ?? [];
  const isOther = (cell) => cell.at === Number(index) && cell.state === "committed" && cellLines(cell)[0] !== `v${value}`;
  return op === "write" && nodes.some(({ view }) => view.log.some(isOther));
}

// The value of a request, and the words for the request.
function subject({ op, value, node }, protocol) {
  const at = `at ${nodeName(node)}`;
  if (protocol === "multi-raft" && op !== "write") return [null, rangeRequest(op, value, node)];
  if (protocol === "lock") return [null, `add ${value} ${at}`];
  const name = op === "write" ? `${protocol === "multi-raft" ? "key " : "v"}${value}` : value;
  return [name, `${op} ${name} ${at}`];
}

export function Clients({ requests, nodes, run, named }) {
  const item = (request) => {
    const [kind, words] = isOverwritten(request, nodes) ? ["bad", "confirmed, and LOST"] : outcome(request);
    const [name, what] = subject(request, run.protocol);
    return html`<li class="notice ${kind} ${name ? named(name) : ""}">${what}: <b>${words}</b></li>`;
  };
  return html`<ul class="clients" aria-label="Requests of clients">${requests.slice(-REQUESTS_MAX).map(item)}</ul>`;
}

export const Figure = ({ kind = "", value, children }) => html`<p class="figure ${kind}"><b>${value}</b> <span>${children}</span></p>`;

// What a group of this size survives and costs. `isOpen` leaves the first to the reader.
export const Costs = ({ size, messages, isOpen }) => html`<div class="row">
  <${Figure} value=${isOpen ? "?" : (size >> 1) + 1}>are needed<//><${Figure} value=${isOpen ? "?" : (size - 1) >> 1}>may fail<//>
  <${Figure} value=${messages || "–"}>messages a write<//></div>`;

const Servers = ({ nodes, named }) => html`<div class="row servers">${nodes.map(({ status, view }, node) =>
  html`<span class="member ${status} ${leads(view.role) ? "leads" : ""} ${named(nodeName(node))}" title=${view.role}>${nodeName(node)}</span>`)}</div>`;

export function Members({ nodes, named, past, trace, requests: [first, second] }) {
  const during = first ? past.slice(first.asked.k, second?.asked.k) : [];
  const messages = during.filter(({ message }) => trace.messages[message]?.kind.startsWith("AppendEntries")).length;
  return html`<${Servers} nodes=${nodes} named=${named} />
    <${Costs} size=${nodes.length} messages=${messages} isOpen=${nodes.every(({ status }) => status !== "down")} />`;
}

// One bar for each confirmed request, and their mean. A full bar is the longest possible round trip.
export function Latencies({ requests, run }) {
  const times = requests.filter((one) => outcome(one)[0] === "good").map(({ tookUs }) => tookUs);
  const fullUs = Math.max(2 * run.script.network.delay_us_max, ...times);
  const meanUs = times.reduce((sum, us) => sum + us, 0) / times.length;
  return html`<div class="row latencies"><div class="columns" aria-hidden="true">${times.map((us) => html`<i style=${{ height: `${(100 * us) / fullUs}%` }} />`)}</div>
    <${Figure} value=${times.length ? duration(meanUs) : "–"}>mean of ${times.length} ${times.length === 1 ? "write" : "writes"}<//></div>`;
}

// Each write with the servers that have it. It is lost if it was confirmed, and the protocol finds it on no disk.
export function Writes({ requests, nodes, lost, named }) {
  const item = (request) => {
    const has = ({ view }) => view.log.some((cell) => cellLines(cell)[0].replace("v", "") === request.value);
    const holders = nodes.flatMap((frame, node) => (has(frame) ? [nodeName(node)] : []));
    const [kind, words] = outcome(request);
    // After an error, the write may still be in a log, and take effect later.
    const result = kind === "bad" ? "not confirmed" : words;
    const isLost = kind === "good" && lost > 0 && !holders.length;
    return html`<div class="write notice ${isLost ? "bad lost" : kind}"><span>write ${request.value}</span>
      <b>${isLost ? "LOST" : result}</b><span>${isLost ? "after it was confirmed" : `stored on ${holders.join(", ") || "no server"}`}</span></div>`;
  };
  return html`<${Servers} nodes=${nodes} named=${named} /><div class="writes">${requests.filter(({ op }) => op === "write").slice(-REQUESTS_MAX).map(item)}</div>`;
}

// The protocol `bank` begins with this balance.
const BALANCE = 100;

export function Account(props) {
  const paid = props.requests.filter((one) => outcome(one)[0] === "good").reduce((sum, { value }) => sum + Number(value), 0);
  return html`<div class="account"><${Figure} kind=${paid > BALANCE ? "bad" : "good"} value="${paid} of ${BALANCE}">paid out<//><${Clients} ...${props} /></div>`;
}
