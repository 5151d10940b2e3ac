// Shows traces of whole clusters. A trace comes from a file that the user opens or drops on the page, or from `quorate
// lab --trace`. It is a recording, so the user can only watch it.

import { reach } from "../run/api.js";
import { ENGINE } from "../run/engine.js";
import { byId, make } from "./panels.js";
import { checkSize, parse, record } from "./trace.js";

// The maximum length of a line in the story. The title of the line has the full text.
const LETTERS = 180;
// The speed for a trace. A simulated cluster runs for a minute or more.
const SPEED = "10";

// The hint below the board while a recording is shown.
export const LOOK = "This is a recording. You can play it and move through it. Click a member to select it.";

const KEYS = [" ", "ArrowLeft", "ArrowRight", "Home", "End", "?", "o"];

export const seconds = (us) => `${(us / 1e6).toFixed(3)} s`;

// The index of a member on the board. Its name is "n" and a digit.
const placeOf = (recording, digit) => recording.outcome.trace.keyframes[0].nodes.findIndex((frame) => frame.name === `n${digit}`);

export class Traces {
  // `actions` are functions of the page, for example to go to a moment or to show an error.
  constructor(app, actions) {
    Object.assign(this, { app, actions, shown: null });
    byId("open-trace").addEventListener("click", () => this.choose());
    byId("trace-file").addEventListener("change", () => {
      const [file] = byId("trace-file").files;
      // Clear the input, so that the user can choose the same file again.
      if (file) this.open(file).finally(() => (byId("trace-file").value = ""));
    });
    byId("trace-close").addEventListener("click", () => actions.leave().catch(actions.showError));
    byId("trace-broke").addEventListener("click", () => {
      actions.setPlaying(false);
      actions.seek(this.shown.outcome.all_broken[0].event + 1);
    });
    byId("story-members").addEventListener("change", () => actions.seek(app.k));
    this.takeDrops();
  }

  choose() {
    byId("trace-file").click();
  }

  takeDrops() {
    const withFile = (event) => event.dataTransfer?.types.includes("Files");
    const over = (yes) => {
      document.body.dataset.drop = yes ? "yes" : "no";
    };
    addEventListener("dragover", (event) => {
      if (!withFile(event)) return;
      event.preventDefault();
      over(true);
    });
    addEventListener("dragleave", (event) => event.relatedTarget === null && over(false));
    addEventListener("drop", (event) => {
      over(false);
      if (!withFile(event)) return;
      event.preventDefault();
      this.open(event.dataTransfer.files[0]);
    });
  }

  // Opens a file of the user. Its contents do not leave the browser.
  async open(file) {
    try {
      checkSize(file.name, file.size);
      const trace = parse(file.name, await file.text());
      const wanted = new URLSearchParams(location.hash.slice(1));
      const k = wanted.get("trace") === trace.hash ? Number(wanted.get("k")) : 0;
      this.show(record(file.name, trace), k, true);
    } catch (error) {
      this.actions.showError(error);
    }
  }

  // Restores a trace from the URL: the one that is shown already, or the one that the server provides.
  async recall(parts) {
    const hash = parts.get("trace");
    if (hash === null) return false;
    const k = Number(parts.get("k") ?? 0);
    if (this.shown && this.shown.about.hash === hash) {
      this.show(this.shown, k, false);
      return true;
    }
    const response = ENGINE === "server" ? await reach("/trace") : null;
    const name = response?.headers.get("x-trace-name") ?? "";
    const trace = response?.status === 200 ? parse(name, await response.text()) : null;
    if (!trace || (hash && trace.hash !== hash)) {
      throw new Error(`This address belongs to the trace ${hash}. Open its file here, or start "quorate-lab --trace FILE".`);
    }
    this.show(record(name, trace), k, hash ? false : "replace");
    return true;
  }

  address(k) {
    return `#trace=${this.shown.about.hash}&k=${k}`;
  }

  show(recording, k, push) {
    const { app, actions } = this;
    const another = this.shown !== recording;
    this.shown = recording;
    document.body.dataset.shows = "trace";
    // Ignore the response to a run that was requested before.
    app.making += 1;
    if (another) {
      byId("speed").value = SPEED;
      this.describe(recording);
      this.rules(recording);
    }
    byId("fault").hidden = true;
    byId("time").max = recording.length;
    Object.assign(app, { recording, run: null, about: null });
    app.stage.show(recording, recording.outcome.trace.nodes);
    actions.select(null);
    actions.hint(LOOK, false);
    actions.drawMarks();
    actions.setPlaying(false);
    actions.seek(Math.trunc(k) || 0);
    if (push) actions.remember(push === "replace");
    if (push === true) byId("play").focus({ preventScroll: true });
  }

  // Called when something else is shown.
  left() {
    if (!this.shown) return;
    this.shown = null;
    this.actions.hint(this.actions.usual, false);
    delete document.body.dataset.shows;
  }

  // Describes the recording.
  describe({ about: { name, plan, variant, hash }, outcome, endUs }) {
    const { broken, trace } = outcome;
    const end = broken ? `Broken rule: ${broken.rule}, after ${seconds(broken.at_us)}.` : "Clean: no rule broke.";
    byId("trace-title").textContent = `A recording: ${name}`;
    byId("trace-text").textContent = `Seed ${plan.seed} of the simulator: ${trace.nodes} members that run the store's own code, ${seconds(endUs)}, ${trace.events.length} events.${variant ? ` The code contains a known mistake: ${variant}.` : ""}`;
    byId("trace-end").textContent = end;
    byId("trace-end").className = broken ? "bad" : "good";
    byId("trace-broke").hidden = !broken;
    byId("digest").textContent = `hash ${hash}, of quorate-sim`;
  }

  rules({ outcome: { broken } }) {
    const heading = make("li", { className: "kind", textContent: broken ? "the rule that ended the run; all others held until then" : "all rules of the simulator" });
    const item = make("li", { className: "held" }, make("div", {}, broken ? broken.rule : "clean: no rule broke", make("small")));
    if (broken) Object.assign(item.dataset, { rule: broken.rule, kind: "promise" });
    byId("rules").replaceChildren(heading, item);
  }

  // The lines of the story, in the form that `Story` needs.
  lines(recording) {
    const members = byId("story-members").checked;
    const lines = members ? recording.linesOfMembers : recording.lines;
    const before = (k) => {
      const nth = lines.findIndex((place) => place >= k);
      return nth < 0 ? lines.length : nth;
    };
    const describe = ({ text, sort }) => {
      // Long values end with many dots.
      const short = text.replace(/\.{4,}/g, "…");
      const words = short.length > LETTERS ? `${short.slice(0, LETTERS)}…` : short;
      return { text: words, title: text, act: sort === "act", bad: text.startsWith("BROKEN") };
    };
    return { name: members ? "members" : "lines", count: lines.length, place: (nth) => lines[nth], before, last: (k) => lines[before(k) - 1] ?? -1, time: seconds, breaks: [], describe };
  }

  // Handles a key while a recording is shown. Returns whether the key was handled.
  key(key) {
    if (!this.shown || KEYS.includes(key)) return false;
    if (/^[0-9]$/.test(key)) {
      const node = placeOf(this.shown, key);
      if (node >= 0) this.actions.choose(node);
      return true;
    }
    if (/^[a-z]$/.test(key)) this.refuse();
    return true;
  }

  refuse() {
    this.actions.hint("This is a recording, so you cannot change what happens. Close it to start your own run.");
  }
}
