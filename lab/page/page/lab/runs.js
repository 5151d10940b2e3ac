// Requests runs from the server, and shows them with their texts.

import { ask } from "../run/api.js";
import { Recording } from "../run/recording.js";
import { buildButtons, count, enqueue, selectNode } from "./actions.js";
import { remember, saved } from "./address.js";
import { byId } from "./panels.js";
import { refresh, seek, setPlaying } from "./playback.js";
import { EVENTS_MAX, HINT, SCHEDULED, STRETCH_US, app, copy, showError } from "./state.js";
import { drawMarks } from "./timeline.js";
import { LOOK } from "./traces.js";
import * as panels from "./panels.js";

const calm = () => ({ delay_us_min: 1000, delay_us_max: 2000, slow_per_mille: 0, drop_per_mille: 0, duplicate_per_mille: 0, in_order: false, map: "room" });

// Makes a run end only when a promise breaks, unless it was created for a particular rule. Then the user sees the
// consequences of a mistake.
function untilPromise(run) {
  if (run.setup.watched?.length) return run;
  const watched = aboutOf(run.protocol).rules.filter(({ kind }) => kind === "promise").map(({ name }) => name);
  return { ...run, setup: { ...run.setup, watched } };
}

// Requests a run and shows it at moment `k`. `says` replaces the hint below the board.
export async function load(wanted, { k = 0, us = null, play = false, push = true, quiet = false, says = null } = {}) {
  const mine = ++app.making;
  const run = untilPromise(wanted);
  const outcome = await ask("run", run);
  if (mine !== app.making) return false;
  byId("fault").hidden = true;
  show(run, outcome, recordingOf(run, outcome));
  const idle = app.recording.messages.length === 0 && !run.script.acts.length;
  const { text, asked } = says ?? { text: idle ? requestHint() : HINT, asked: idle };
  hint(text, asked);
  app.k = Math.min(Math.max(Math.trunc(k) || 0, 0), app.recording.length);
  app.us = us ?? app.recording.timeOf(app.k);
  setPlaying(play);
  if (push) await remember(push === "replace");
  else saved(true);
  if (!quiet) refresh();
  return true;
}

const aboutOf = (name) => app.protocols.find((known) => known.name === name);
export const recordingOf = (run, outcome) => new Recording(outcome, aboutOf(run.protocol).rules);

export function show(run, { setup, clients }, recording) {
  const about = aboutOf(run.protocol);
  const another = about !== app.about;
  Object.assign(app, { about, run, setup, clients, recording, shownK: -1 });
  saved(false);
  app.traces.left();
  app.stage.show(recording, recording.outcome.trace.nodes);
  byId("digest").textContent = `Equal runs have the same checksum ${recording.outcome.digest}`;
  byId("time").max = recording.length;
  byId("n").value = setup.n;
  byId("n").min = about.nodes.min;
  byId("n").max = about.nodes.max;
  byId("protocol").value = about.name;
  byId("seed").value = setup.seed;
  if (another) {
    app.selected = null;
    app.ticked = [];
    panels.rules(byId("rules"), about);
    panels.examples(byId("examples"), about, openExample);
    panels.essay(byId("essay"), about);
    byId("flp-box").hidden = !about.attackable;
    byId("flp-box").open = false;
    buildButtons();
  }
  panels.keepingFocus(byId("variants"), () => panels.variants(byId("variants"), about, setup.variants, toggleVariant));
  panels.keepingFocus(byId("knobs"), () =>
    panels.knobs(byId("knobs"), about, setup, run.script.network, (change) => {
      const draft = copy({ ...run, setup });
      change(draft.setup.knobs, draft.script.network);
      // With other settings, the end of the run may come before the protocol has recovered from the last fault.
      draft.script.calm_from_us = null;
      load(draft, { k: 0, play: app.playing }).catch(showError);
    }),
  );
  byId("to-break").hidden = !recording.harm;
  selectNode(app.selected);
  showMarks();
}

export function showMarks() {
  drawMarks(byId("marks"), app.recording);
}

// A run without faults. Some protocols do nothing until a client sends a request, so it contains the first requests of
// the first example.
export function fresh(name, setup) {
  const about = aboutOf(name);
  const first = about.runs[0]?.script.acts ?? [];
  const acts = first.filter((act) => act.what.client && (act.when.us ?? Infinity) <= 1000);
  const script = { network: calm(), acts: setup.n === 0 ? acts : [], end: { events: EVENTS_MAX, at_us: STRETCH_US }, calm_from_us: null };
  return { protocol: name, setup, script };
}

// Loads a run and skips the start of the processes.
export async function start(run, options = {}) {
  if ((await load(run, options)) && app.k === 0) seek(count());
}

const requestHint = () => `Nothing happens here until a client sends a request. Press ${app.about.operations[0].name}.`;

export const usual = () => (app.traces.shown ? LOOK : app.run ? HINT : SCHEDULED);

export function hint(text, asked = true) {
  byId("hint").textContent = text;
  byId("hint").classList.toggle("asked", asked);
}

export function setupNow() {
  const n = Number(byId("n").value) || 0;
  return { n, seed: Number(byId("seed").value) || 0, variants: app.setup.variants, knobs: app.setup.knobs, watched: [] };
}

export const defaultSetup = () => ({ n: 0, seed: Number(byId("seed").value) || 0, variants: [], knobs: {}, watched: [] });

export function showCard(title, text) {
  app.example = null;
  app.found = null;
  byId("example").hidden = !text;
  byId("example").querySelector("h2").textContent = title;
  byId("example").querySelector("p").textContent = text.replaceAll("`", "");
}

// Describes the counterexample that the page shows. `found` contains the seed with which the search found it, the
// number of events then, and the number of seeds that were searched for a broken promise without success.
export function showCounterexample(found = null) {
  const { outcome, length } = app.recording;
  const { setup } = app;
  const sought = setup.watched.length === 1 && setup.watched[0] === outcome.broken?.rule;
  if (!outcome.broken || !(found || sought)) return showCard("", "");
  const { rule, what } = outcome.broken;
  const how = found ? `The search found it with seed ${found.seed}, in a run of ${found.events} events. The run was cut down to ${length} events, with seed ${setup.seed}.` : `Seed ${setup.seed}.`;
  const alone = found?.seeds ? ` No promise to users broke in ${found.seeds} seeds.` : "";
  showCard("Counterexample", `${rule}: ${what}. ${setup.n} processes. ${how}${alone}`);
  app.found = found;
}

export function showExample(example) {
  showCard(example.name, example.says);
  app.example = example.name;
}

function openExample(nth) {
  showExample(app.about.examples[nth]);
  const run = copy(app.about.runs[nth]);
  run.setup.variants = [...new Set([...run.setup.variants, ...app.ticked])];
  load(run, { play: true }).catch(showError);
  byId("board").scrollIntoView({ block: "nearest" });
}

const toggleVariant = (name, on) => enqueue(() => toggleNow(name, on)).catch(showError);

async function toggleNow(name, on) {
  if (!app.run) return;
  const run = copy(app.run);
  const others = app.about.name === "raft" ? [] : app.setup.variants.filter((other) => other !== name);
  // The mistakes that the user has selected stay active in the examples.
  app.ticked = on ? [...app.ticked.filter((other) => others.includes(other)), name] : app.ticked.filter((other) => other !== name);
  run.setup = { ...run.setup, variants: on ? [...others, name] : others };
  await load(run, { k: 0, play: app.playing });
}
