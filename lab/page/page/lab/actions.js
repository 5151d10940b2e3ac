// What the user does to a run: faults, requests and forks.

import { nodeName } from "../run/words.js";
import { byId } from "./panels.js";
import { seek } from "./playback.js";
import { hint, load, showCard } from "./runs.js";
import { EVENTS_MAX, HINT, SCHEDULED, STRETCH_US, announce, app, copy, showError } from "./state.js";
import * as panels from "./panels.js";

// Actions are executed one after the other, because each of them changes the run that the previous one has created.
export let turn = Promise.resolve();
export function enqueue(action) {
  turn = turn.catch(() => {}).then(action);
  return turn;
}

const act = (whats, warning = "") => enqueue(() => actNow(whats, warning));

// Adds acts to the script at the current moment, and removes all later acts.
async function actNow(whats, warning) {
  if (app.traces.shown) return app.traces.refuse();
  if (!app.run) return hint(SCHEDULED);
  const lastUs = app.recording.timeOf(app.k);
  const nowUs = Math.floor(app.us);
  const when = nowUs > lastUs ? { us: nowUs } : { event: app.k };
  const run = copy(app.run);
  run.script.acts = done(run.script.acts, lastUs).concat(whats.map((what) => ({ when, what })));
  run.script.calm_from_us = null;
  run.script.end = { events: EVENTS_MAX, at_us: nowUs + STRETCH_US };
  const { k, us, playing } = app;
  await load(run, { k, us, play: playing, says: { text: warning || HINT, asked: Boolean(warning) } });
  if (!playing) seek(Math.min(k + whats.length, app.recording.length));
}

const done = (acts, lastUs) => acts.filter(({ when }) => (when.us !== undefined ? when.us <= lastUs : when.event < app.k));

const isCut = (from, to) => app.recording.at(app.k).cut.has(`${from}>${to}`);

// Cuts these links, or restores them if all of them are cut. If they separate some processes from all others, the
// script contains these processes instead of the links. So the act has the same meaning in a comparison with protocols
// that have more processes.
export function cut(pairs, some = sideOf(pairs)) {
  const both = pairs.flatMap(([a, b]) => [[a, b], [b, a]]);
  const mend = both.every(([from, to]) => isCut(from, to));
  if (some) act([mend ? { join: some } : { split: some }]).catch(showError);
  else act(both.map(([from, to]) => (mend ? { mend: { from, to } } : { cut: { from, to } }))).catch(showError);
}

// The smaller group of processes, if these links separate the processes into two groups. Otherwise null.
function sideOf(pairs) {
  const parted = new Set(pairs.flatMap(([a, b]) => [`${a}>${b}`, `${b}>${a}`]));
  const all = Array.from({ length: count() }, (_, node) => node);
  const far = all.filter((node) => parted.has(`0>${node}`));
  const near = all.filter((node) => !far.includes(node));
  const whole = parted.size === 2 * near.length * far.length && near.every((a) => far.every((b) => parted.has(`${a}>${b}`)));
  if (!whole) return null;
  return far.length < near.length ? far : near;
}

export function link(from, to, oneWay) {
  const pairs = oneWay ? [[from, to]] : [[from, to], [to, from]];
  const mend = pairs.every(([a, b]) => isCut(a, b));
  act(pairs.map(([a, b]) => (mend ? { mend: { from: a, to: b } } : { cut: { from: a, to: b } }))).catch(showError);
}

export const count = () => app.recording.outcome.trace.nodes;
const frameOf = (node) => app.recording.at(app.k).nodes[node];

function others(node) {
  return Array.from({ length: count() }, (_, other) => [node, other]).filter(([, other]) => other !== node);
}

// The process that gets a client's request: the selected one, or else a leader. If it takes no requests, the process
// with the fewest requests gets it. The server does the same in a comparison (`Clients::who`).
function target() {
  const wanted = app.selected ?? leader();
  const { ask, once } = app.clients;
  const asked = done(app.run.script.acts, app.recording.timeOf(app.k)).flatMap(({ what }) => what.client?.node ?? []);
  if (ask.includes(wanted) && !(once && asked.includes(wanted))) return { node: wanted, warning: "" };
  const times = ask.map((node) => asked.filter((other) => other === node).length);
  const node = ask[times.indexOf(Math.min(...times))];
  const why = ask.includes(wanted) ? "has already received its input" : "takes no requests";
  return { node, warning: app.selected === null || node === wanted ? "" : `${nodeName(wanted)} ${why}, so ${nodeName(node)} gets the request.` };
}

function leader() {
  const nodes = app.recording.at(app.k).nodes;
  return Math.max(nodes.findIndex((frame) => frame.status === "up" && /leader|primary|leading/i.test(frame.view.role)), 0);
}

function withSelected(then) {
  if (app.selected === null) {
    announce("Select a process first");
    hint("Select a process first: click it, or press its number.");
    return;
  }
  then(app.selected);
}

const toleratesNoTraitors = () => app.about.bears.traitors === "none";

export const actions = {
  crash: () => withSelected((node) => act([frameOf(node).status === "down" ? { restart: node } : { crash: node }]).catch(showError)),
  pause: () => withSelected((node) => act([frameOf(node).status === "paused" ? { resume: node } : { pause: node }]).catch(showError)),
  cutOff: () => withSelected((node) => cut(others(node), [node])),
  traitor: () => withSelected((node) => {
    const { lies } = frameOf(node);
    const warning = "This protocol does not tolerate traitors: it trusts every message. Protocols that tolerate f traitors need 3f + 1 processes, or signatures. You can still watch the effect of a lie. The rules apply only to the loyal processes.";
    act([{ traitor: { node, conduct: lies ? "loyal" : { lies: { per_mille: 600 } } } }], !lies && toleratesNoTraitors() ? warning : "").catch(showError);
  }),
  expire: () => withSelected((node) => act([{ expire: node }]).catch(showError)),
  uninitialized: () => withSelected((node) => act([{ restart_uninitialized: node }]).catch(showError)),
  heal: () => act(["heal"]).catch(showError),
  write: () => request(app.about.operations[0]),
};

const names = (operation) => operation.args.includes("place");

// The argument of an operation: a new value each time, or the selected process.
function argument(name) {
  if (name === "place") return app.selected;
  return name === "attack" || name === "bit" ? app.value % 2 : app.value;
}

const request = (operation) => enqueue(() => requestNow(operation)).catch(showError);

function requestNow(operation) {
  if (!operation) return;
  if (!app.run) return hint(SCHEDULED);
  const given = operation.args.map(argument);
  app.value += 1;
  // An operation that concerns a process is sent to the leader.
  const { node, warning } = names(operation) ? { node: leader() } : target();
  return actNow([{ client: { node, op: operation.name, args: given } }], warning);
}

// Creates the buttons below the board. The first group concerns all processes, the second group the selected one.
export function buildButtons() {
  const button = (name, text, title, action) => {
    const element = panels.make("button", { type: "button", name, textContent: text, title });
    element.addEventListener("click", action);
    return element;
  };
  const group = (...children) => panels.make("div", { className: "group" }, ...children);
  const asked = (about) => app.about.operations.filter((operation) => names(operation) === about).map((operation) =>
    button(`ask ${operation.name}`, operation.name, operation.says, () => (about ? withSelected(() => request(operation)) : request(operation))),
  );
  const toOne = group(
    panels.make("span", { id: "acts-of" }),
    button("crash", "Crash / restart", "Loses everything that is not on its disk (c)", actions.crash),
    button("pause", "Pause / continue", "The process does not notice the pause (p)", actions.pause),
    button("cut", "Cut off / connect", "Cuts or restores all links of the process (x)", actions.cutOff),
    button("expire", "Timeout", "Makes its next timer expire now (e)", actions.expire),
    button("traitor", "Traitor / loyal", toleratesNoTraitors() ? "The process lies from now on. This protocol does not tolerate traitors (t)" : "The process lies from now on (t)", actions.traitor),
    ...asked(true),
  );
  toOne.setAttribute("role", "group");
  toOne.setAttribute("aria-labelledby", "acts-of");
  for (const action of toOne.querySelectorAll("button")) action.setAttribute("aria-describedby", "acts-of");
  byId("acts").replaceChildren(group(...asked(false), button("heal", "Restore links", "Restores all links (h)", actions.heal)), toOne);
}

// Selects a process, or none.
export function selectNode(node) {
  app.selected = node;
  app.stage.select(node);
  const of = byId("acts-of");
  if (!of) return;
  of.textContent = node === null ? "Select a process:" : `To ${nodeName(node)}:`;
  of.classList.toggle("unselected", node === null);
}

export function fork() {
  if (!app.run) return hint(SCHEDULED);
  const run = copy(app.run);
  run.script.acts = done(run.script.acts, app.recording.timeOf(app.k));
  run.script.calm_from_us = null;
  run.script.end = { events: EVENTS_MAX, at_us: Math.floor(app.us) + STRETCH_US };
  const { k, us } = app;
  showCard("", "");
  const text = `Forked at event ${k}: the later acts of the script are removed. To return to the previous run, use the Back button of the browser.`;
  load(run, { k, us, says: { text, asked: false } }).then(() => announce(`Forked at event ${k}`)).catch(showError);
}
