// The servers in a circle, with their election timers and the messages between them.

import { html } from "../console/parts/html.js";
import { leads, nodeName } from "../run/words.js";
import { Handles } from "./handles.js";

const [RADIUS, RING] = [22, 28];
const HANDLE = { width: 66, height: 66, rx: 33 };
// With more messages in transit, their labels would cover each other.
const LABELS_MAX = 4;
const LETTER_WIDTH = 7;
const LINE_HEIGHT = 15;
// How far the baseline of a text is below its middle.
const BASELINE = 4;

// A few plain words for a message: a pattern of its text, and the words.
const LABELS = [
  [/^Acquire.*/, "lock, please"], [/^Contents #\d+: (\d+).*/, "file has $1"], [/^Write (#\d+): (\d+).*/, "write $2 with $1"], [/^(Granted|Release|Read|Refused) (#\d+).*/, "$1 $2"],
  [/^(Request|Pre)Vote.*granted/, "yes"], [/^(Request|Pre)Vote.*refused/, "no"], [/^(Request|Pre)Vote.*/, "vote for me?"],
  [/^AppendEntries.*success.*/, "got it"], [/^AppendEntries.*no match.*/, "gap"], [/^AppendEntries.*: (v\d+).*/, "$1"], [/^AppendEntries.*/, "copy"],
  [/^Promise [\d.]+, accepted (v\d+).*/, "yes, I have $1"], [/^Accept \d+: (\S+).*/, "accept $1"],
  [/^.*(attack|retreat).*/, "$1"], [/^Prepare ([\d.]+).*/, "promise $1?"], [/^(Accept(ed)? v\d+|Promise [\d.]+|\d+$).*/, "$1"],
];

export function label({ text, kind }) {
  const found = LABELS.find(([pattern]) => pattern.test(text));
  return (found ? text.replace(...found) : kind).toLowerCase();
}

// The signatures of an order. A traitor can change an order, but then the earlier signatures do not fit it.
export function signatures({ text }) {
  const [, names, forged] = /signed by((?: n\d+)+)( \(forged\))?/.exec(text) ?? [];
  const signers = names?.trim().split(" ") ?? [];
  return signers.map((name, nth) => {
    const isForged = forged && nth < signers.length - 1;
    return { look: isForged ? "seal forged" : "seal", words: `${isForged ? "✗" : "✓"}${name}` };
  });
}

const TIMERS = ["election timeout", "time for the next ballot"];

// The part of its ring that the timer of a server still fills. In Raft, a full ring is the longest possible timeout.
function timeLeft(past, node, us, electionMs) {
  const isShown = ([name]) => TIMERS.includes(name);
  const event = past.findLast((one) => one.node === node && one.timers?.some(isShown));
  if (!event) return 0;
  const [, lengthUs] = event.timers.findLast(isShown);
  return (event.at_us + lengthUs - us) / (electionMs ? 2000 * electionMs : lengthUs);
}

// Remembers the areas that texts cover, so that a label is left out where it would cover another text.
class Areas {
  taken = [];

  isFree(x, y, half) {
    return this.taken.every((other) => Math.abs(other.x - x) > other.half + half || Math.abs(other.y - y) >= LINE_HEIGHT - 1);
  }

  // Takes the area of a text around `x`, if it is free.
  take(x, y, text) {
    const half = (text.length * LETTER_WIDTH) / 2;
    const isFree = this.isFree(x, y, half);
    if (isFree) this.taken.push({ x, y, half });
    return isFree;
  }
}

// Where a line about a server is, relative to it: beside the server at the top, and below the others.
function notePlace(node, nth, count) {
  return node ? { x: 0, y: RING + 17 + LINE_HEIGHT * nth } : { x: RING + 8, y: 9 + LINE_HEIGHT * (nth - count / 2) };
}

// A message on its way from `a` to `b`. It gets a label if there are `areas`, and one of them is free.
// Its dot fades over the `notes` of a server, which must stay readable.
function drawMessage(one, a, b, us, areas, notes) {
  const length = Math.hypot(b.x - a.x, b.y - a.y);
  const part = one.part ?? (one.end ? (us - one.sent_us) / (one.end.at_us - one.sent_us || 1) : 0);
  const [dx, dy] = [(b.x - a.x) / length, (b.y - a.y) / length];
  const along = RING + (length - 2 * RING) * part;
  const x = a.x + dx * along - dy * 5;
  const y = a.y + dy * along + dx * 5;
  const seals = signatures(one);
  const text = [label(one), ...seals.map(({ words }) => words)].join(" ");
  const offset = areas && part > 0.1 && (dx > 0 ? [17, -9] : [-9, 17]).find((offset) => areas.take(x, y + offset, text));
  return html`<g class="message ${one.isIdle ? "idle" : ""} ${one.lie ? "lie" : ""}" opacity=${one.end?.lost ? 1 - part : 1} transform="translate(${x} ${y})">
    <circle r=${one.isIdle ? 3 : 5} opacity=${notes.isFree(x, y + BASELINE, 0) ? 1 : 0.25} />
    ${offset && html`<text y=${offset}>${label(one)}${seals.map(({ look, words }) => html`<tspan dx="4" class=${look}>${words}</tspan>`)}</text>`}</g>`;
}

// A Paxos server always promises and accepts, so only its other roles are named.
const ROLES = [[/^(acceptor|learned)$/, ""], [/^prepares/, "tries"], [/^proposes in/, "tries"], [/^transaction.*/, "writes"], [/^(.{16}).+/, "$1…"]];

function lines({ status, traitor, view: { role, term, decided, fields } }, showsTerm) {
  const votes = fields.find(({ name }) => name === "votes")?.value;
  const first = { down: "crashed", paused: "stalled" }[status] ?? (traitor ? "traitor" : ROLES.reduce((text, rule) => text.replace(...rule), role));
  const [count, all] = (votes ?? "").split(" of ");
  // A server of Redis Cluster names the share of the keys that it stores.
  const period = term.replace(/^epoch \d+, (share \d+).*/, "$1");
  const second = decided && !traitor ? `decided ${decided}` : showsTerm || !term.startsWith("term") ? period : "";
  return [first, second, votes && (role === "candidate" || count * 2 - all <= 2) && `${votes} votes`].filter(Boolean);
}

export function Board({ nodes, cut, flying, past, us, run, pictures = [], named, onNode, handles }) {
  const [width, height] = nodes.length > 3 ? [400, 380] : [280, 265];
  const angles = nodes.map((_, node) => (2 * Math.PI * node) / nodes.length);
  const [sines, drops] = [angles.map(Math.sin), angles.map((angle) => 1 - Math.cos(angle))];
  const places = nodes.map((_, node) => ({
    x: width / 2 + ((width / 2 - 56) * sines[node]) / Math.max(...sines, 0.5),
    y: 38 + ((height - 118) * drops[node]) / Math.max(...drops, 1),
  }));
  const link = (a, from) => places.slice(0, from).map((b, to) =>
    html`<line x1=${a.x} y1=${a.y} x2=${b.x} y2=${b.y} class=${cut.has(`${from}>${to}`) || cut.has(`${to}>${from}`) ? "cut" : ""} />`);
  // A message that never arrives because its receiver is stalled waits at that server.
  const waiting = (one) => (!one.end && nodes[one.to].status === "paused" ? { ...one, part: 1 } : one);
  const moving = flying.filter(({ from, to }) => from !== to).map(waiting);
  const hasLabels = moving.filter(({ isIdle }) => !isIdle).length <= LABELS_MAX;
  const areas = new Areas();
  const notes = new Areas();
  const message = (one) => drawMessage(one, places[one.from], places[one.to], us, (one.kind === "Input" || (hasLabels && !one.isIdle)) && areas, notes);
  // A board that is all about the election shows timers. Terms matter there, and next to logs.
  const isAlone = pictures.length === 1;
  const server = (frame, node) => {
    const [name, isLeader] = [nodeName(node), frame.status === "up" && leads(frame.view.role)];
    const left = isAlone && frame.status === "up" && !isLeader && !frame.view.decided && timeLeft(past, node, us, run?.setup.knobs.election_ms);
    const texts = lines(frame, isAlone || pictures.includes("logs"));
    for (const y of [-10, 5, 20]) areas.take(places[node].x, places[node].y + y, name.padEnd(5));
    const line = (text, nth) => {
      const { x, y } = notePlace(node, nth, texts.length);
      const middle = places[node].x + x + (node ? 0 : (text.length * LETTER_WIDTH) / 2);
      areas.take(middle, places[node].y + y, text);
      notes.take(middle, places[node].y + y, text);
      return html`<text class="note ${node ? "" : "aside"} ${nth ? "" : "first"}" x=${x} y=${y}>${text}</text>`;
    };
    return html`<g class="server ${frame.status} ${isLeader ? "leads" : ""} ${frame.traitor ? "traitor" : ""} ${named(name)} ${onNode?.(name) ? "target" : ""}"
      data-name=${name} transform="translate(${places[node].x} ${places[node].y})" onClick=${onNode?.(name)}>
      <circle class="halo" r=${RING + 5} /><circle class="body" r=${RADIUS} /><text class="name" y="5">${name}</text>
      ${left > 0 && html`<circle class="ring" r=${RING} pathLength="1" stroke-dasharray="${left} 1" transform="rotate(-90)" />`}
      ${texts.map(line)}</g>`;
  };
  const description = nodes.map((frame, node) => `${nodeName(node)}: ${lines(frame, true).join(", ")}`).join(". ");
  return html`<div class="board"><svg viewBox="0 0 ${width} ${height}" role=${handles ? "group" : "img"} aria-label=${description}>
    <g>${places.map(link)}</g><g>${nodes.map(server)}</g>
    ${handles && html`<${Handles} ...${handles} places=${places} shape=${HANDLE} cut=${cut} />`}
    <g>${moving.map(message)}</g></svg></div>`;
}
