// What the page shows at the moment.

import { byId } from "./panels.js";

// A run is extended in steps of this length, in simulated microseconds.
export const STRETCH_US = 3_000_000;
export const EVENTS_MAX = 100_000;
export const SCHEDULED = "This is the schedule of the adversary. Press Start to begin your own run.";
export const HINT = "Drag across links to cut them, or drag from one process to another. Click a process to select it.";

export const app = {
  protocols: [], about: null, run: null, setup: null, recording: null, stage: null, found: null,
  k: 0, us: 0, playing: false, making: 0, selected: null, value: 1, example: null, ticked: [], shownK: -1, shownAt: 0, timeAt: 0, searching: null,
  saving: 0, savedAt: 0, packed: null, frameMs: 0,
};

export const announce = (text) => {
  byId("live").textContent = text;
};

// Shows an error until the next run is loaded.
export function showError(error) {
  byId("fault").hidden = false;
  byId("fault").textContent = error.message;
}

export const copy = (value) => JSON.parse(JSON.stringify(value));
