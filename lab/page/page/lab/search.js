// Searches for a counterexample, and shows it.

import { ask } from "../run/api.js";
import { turn } from "./actions.js";
import { remember } from "./address.js";
import { byId } from "./panels.js";
import { setPlaying } from "./playback.js";
import { defaultSetup, load, showCard, showCounterexample } from "./runs.js";
import { app } from "./state.js";

const SEEDS_MAX = 10_000;
// A counterexample is shown from this many events before its end.
const LEAD_IN = 40;

export async function search() {
  setPlaying(false);
  // Wait until the last selected mistake is active.
  await turn.catch(() => {});
  app.searching?.abort();
  const controller = new AbortController();
  app.searching = controller;
  const { signal } = controller;
  try {
    await searchSeeds(signal);
  } catch (error) {
    // The user has stopped the search.
    if (!signal.aborted) throw error;
  } finally {
    if (!signal.aborted) byId("progress").close();
  }
}

async function searchSeeds(signal) {
  const dialog = byId("progress");
  const { protocol } = app.run ?? { protocol: app.about.name };
  const setup = await searched(protocol, signal);
  dialog.querySelector("p").textContent = "Searching the first seeds";
  byId("unbroken").hidden = setup.variants.length > 0;
  dialog.showModal();
  let search = { setup: { ...setup, seed: 0 }, seeds: SEEDS_MAX };
  while (!search.over) {
    search = await ask("search", { protocol, search }, signal);
    const { report, beyond } = search;
    if (report.found) return found(report.found, signal);
    const far = beyond ? `Seed ${beyond.seed} breaks ${beyond.mechanism}. Searching for the consequences: ${beyond.seeds} more seeds` : `${report.seeds} seeds, and no rule has broken yet`;
    dialog.querySelector("p").textContent = far;
    dialog.querySelector("progress").value = (beyond ?? report).seeds / SEEDS_MAX;
  }
  const { seeds } = search.report;
  const why = setup.variants.length ? "" : " Select a mistake under “Break the protocol” and search again.";
  showCard("No counterexample", `No rule broke in ${seeds} seeds.${why}`);
}

// The setup for a search. A single mistake may need special settings.
async function searched(protocol, signal) {
  const { variants, knobs, n } = app.setup;
  if (variants.length !== 1) return { ...defaultSetup(), n, knobs, variants };
  return ask("variant", { protocol, variant: variants[0] }, signal);
}

async function found(first, signal) {
  const { rule } = first.broken;
  byId("progress").querySelector("p").textContent = `Seed ${first.run.setup.seed} breaks ${rule}. Reducing the run`;
  const smallest = await ask("shrink", first, signal);
  byId("progress").close();
  // If the user has started the search with the keyboard, the focus moves to the run.
  if (byId("variants").contains(document.activeElement)) byId("stage").focus({ preventScroll: true });
  const { beyond } = first;
  const from = { seed: first.run.setup.seed, events: first.events, seeds: beyond?.mechanism === rule ? beyond.seeds : 0 };
  await load(smallest.run, { k: Math.max(smallest.events - LEAD_IN, 0), play: true, push: false });
  showCounterexample(from);
  await remember(false);
  byId("board").scrollIntoView({ block: "nearest" });
}
