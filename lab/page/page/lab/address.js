// Keeps the run and the moment in the URL, and restores them from it.

import { pack, unpack } from "../run/api.js";
import { attack } from "./adversary.js";
import { setPlaying } from "./playback.js";
import { fresh, load, showCounterexample, showExample } from "./runs.js";
import { app } from "./state.js";

// Records whether the URL contains what the page shows.
export function saved(yes) {
  document.body.dataset.saved = yes ? "yes" : "no";
}

// The URL contains the run (or the protocol that the adversary attacks), the moment, and the text next to the board.
async function address() {
  if (app.traces.shown) return app.traces.address(app.k);
  const { run } = app;
  if (run && app.packed?.run !== run) app.packed = { run, text: await pack(run) };
  const parts = [run ? `run=${app.packed.text}` : `flp=${app.about.name}`, `k=${app.k}`];
  if (app.example !== null) parts.push(`example=${app.example}`);
  if (app.found) parts.push(`found=${[app.found.seed, app.found.events, app.found.seeds].join("-")}`);
  return `#${parts.join("&")}`;
}

export async function remember(replace) {
  if (!app.recording) return;
  const mine = ++app.saving;
  clearTimeout(app.remembering);
  app.savedAt = performance.now();
  const hash = await address();
  // If something else is shown by now, its URL follows.
  if (mine !== app.saving) return;
  if (location.hash !== hash) history[replace ? "replaceState" : "pushState"](null, "", hash);
  saved(true);
}

// Keeps a URL that was opened, even if its run cannot be shown. If it belongs to a trace, the user can still open the
// file, and the page then shows the right moment.
export function keepAddress() {
  setPlaying(false);
  clearTimeout(app.remembering);
  app.saving += 1;
  // Ignore the response to a run that was requested before.
  app.making += 1;
}

const unreadable = () => {
  throw new Error("This address does not contain a valid run.");
};

export async function recall() {
  const parts = new URLSearchParams(location.hash.slice(1));
  const attacked = parts.get("flp");
  if (await app.traces.recall(parts)) return true;
  if (!parts.get("run") && !attacked) return false;
  const k = Number(parts.get("k") ?? 0);
  if (attacked) {
    if (!app.protocols.some((about) => about.name === attacked && about.attackable)) unreadable();
    await load(fresh(attacked, { n: 0, seed: 1, variants: [], knobs: {}, watched: [] }), { push: false });
    await attack({ k, push: false });
  } else {
    const run = await unpack(parts.get("run")).catch(unreadable);
    if (!(await load(run, { k, push: false }))) return false;
  }
  const example = app.about.examples.find(({ name }) => name === parts.get("example"));
  const [seed, events, seeds] = (parts.get("found") ?? "").split("-").map(Number);
  if (example) showExample(example);
  else if (!attacked) showCounterexample(events > 0 ? { seed, events, seeds } : null);
  return true;
}
