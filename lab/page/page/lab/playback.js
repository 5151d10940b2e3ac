// Moves through the time of a run, and draws each frame.

import { ask } from "../run/api.js";
import { clock } from "../run/words.js";
import { count, selectNode } from "./actions.js";
import { remember, saved } from "./address.js";
import { byId } from "./panels.js";
import { hint, recordingOf, show, usual } from "./runs.js";
import { EVENTS_MAX, STRETCH_US, announce, app, copy, showError } from "./state.js";
import { linesOf } from "./story.js";
import { seconds } from "./traces.js";
import * as panels from "./panels.js";

const STRETCHES_US_MAX = 120_000_000;
// While no message is in transit, the time to the next event takes at most this many milliseconds.
const QUIET_MS = 350;
// A message that arrives later than this does not count as in transit, in simulated microseconds.
const FAR_US = 40_000;
const PANELS_MS = 120;
// The panels are updated less often if many events happen at once: this many milliseconds for each event, up to a
// maximum.
const EVENT_MS = 25;
const PANELS_MS_MAX = 500;
// The maximum delay until the URL contains the current moment, while the run plays and after the user has moved to a
// moment.
const SAVE_PLAYING_MS = 1000;
const SAVE_SCRUBBED_MS = 300;

export function setPlaying(playing) {
  app.playing = playing;
  if (playing) saved(false);
  // The panels were updated less often while the run played.
  else refresh();
  byId("play").textContent = playing ? "Stop" : "Play";
}

export function seek(k) {
  app.k = Math.min(Math.max(k, 0), app.recording.length);
  app.us = app.recording.timeOf(app.k);
  refresh();
  saved(false);
  clearTimeout(app.remembering);
  app.remembering = setTimeout(() => remember(true), SAVE_SCRUBBED_MS);
}

// Goes to a moment that the user has chosen. The hint for the previous moment disappears.
export function go(to) {
  if (byId("hint").classList.contains("asked")) hint(usual(), false);
  setPlaying(false);
  seek(to);
}

export const step = (by) => go(app.k + by);

export function toggle() {
  if (!app.playing && app.k >= app.recording.length && app.recording.outcome.ended !== "limit") seek(0);
  setPlaying(!app.playing);
  if (!app.playing) remember(true);
}

// Plays the run from the beginning.
export function replay() {
  seek(0);
  setPlaying(true);
}

function advance(ms) {
  const { recording } = app;
  const perMs = 1000 / Number(byId("speed").value);
  const next = recording.events[app.k];
  let us = app.us + ms * perMs;
  if (next) {
    const near = [...recording.at(app.k).flying].some((id) => (recording.messages[id].end?.at_us ?? Infinity) - app.us < FAR_US);
    if (!near) us = Math.max(us, app.us + ((next.at_us - app.us) * ms) / QUIET_MS);
  } else if (app.us >= recording.endUs) {
    return end();
  }
  app.us = us;
  app.k = Math.max(app.k, recording.countAt(us));
  if (recording.endUs - us < STRETCH_US / 4) extend();
}

function end() {
  if (!extend() && !app.extending) {
    setPlaying(false);
    remember(true);
  }
}

// Extends a run that has reached its time limit, unless it is an example.
function extend() {
  const { recording, run } = app;
  const over = recording.outcome.ended !== "limit" || recording.length >= EVENTS_MAX || run?.script.end.events !== EVENTS_MAX;
  if (!run || app.extending || over || run.script.end.at_us > STRETCHES_US_MAX) return false;
  app.extending = true;
  const longer = copy(run);
  longer.script.end = { events: EVENTS_MAX, at_us: run.script.end.at_us + STRETCH_US };
  const mine = app.making;
  ask("run", longer)
    .then((outcome) => {
      if (mine !== app.making || app.run !== run) return;
      show(longer, outcome, recordingOf(longer, outcome));
    })
    .catch(showError)
    .finally(() => {
      app.extending = false;
    });
  return true;
}

export function refresh() {
  app.stage.dirty = true;
  app.shownK = -1;
}

function drawPanels(now) {
  const patience = Math.min(Math.max(app.shownK < 0 ? 0 : (app.k - app.shownK) * EVENT_MS, PANELS_MS), PANELS_MS_MAX);
  if (app.shownK === app.k || (app.playing && now - app.shownAt < patience)) return;
  app.shownK = app.k;
  app.shownAt = now;
  const { recording, k } = app;
  const { text, kind } = panels.verdict(panels.updateRules(byId("rules"), recording, k));
  byId("verdict").hidden = !text;
  if (text) {
    if (byId("verdict").textContent !== text) announce(`A rule is broken. ${text}`);
    byId("verdict").textContent = text;
    byId("verdict").className = kind;
  }
  panels.selected(byId("selected"), app.selected, app.selected === null ? null : recording.at(k).nodes[app.selected]);
  if (app.traces.shown) return app.story.show(app.traces.lines(recording), recording, k, app.playing);
  const left = recording.length - recording.relevant.length;
  byId("left-out").textContent = left === 0 ? "" : `(${left} of ${recording.length})`;
  app.story.show(linesOf(recording, byId("idle").checked), recording, k, app.playing);
}

// Updates the clock and the timeline. This is limited, because the layout of the browser takes longer than drawing the
// board.
function showTime(now) {
  if (app.playing && now - app.timeAt < PANELS_MS) return;
  app.timeAt = now;
  const { recording, k } = app;
  byId("clock").textContent = `${app.traces.shown ? seconds(app.us) : clock(app.us)} · event ${k}`;
  byId("time").value = k;
  byId("time").setAttribute("aria-valuetext", `event ${k} of ${recording.length}, ${clock(app.us)}`);
}

let before = 0;
export function frame(now) {
  requestAnimationFrame(frame);
  const began = performance.now();
  const ms = Math.min(now - before, 100);
  before = now;
  if (app.recording) {
    if (app.playing) {
      advance(ms);
      app.stage.dirty = true;
    }
    if (app.stage.dirty) {
      app.stage.draw(app.recording.at(app.k), app.us, app.recording);
      showTime(now);
    }
    drawPanels(now);
    if (app.playing && began - app.savedAt > SAVE_PLAYING_MS) remember(true);
  }
  app.frameMs = performance.now() - began;
}

export function choose(node) {
  if (node >= count()) return;
  hint(usual(), false);
  selectNode(app.selected === node ? null : node);
  refresh();
}
