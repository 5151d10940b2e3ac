// The page of the lab: it shows a run, and lets the user change it.
//
// A run is described by data: protocol, setup and script. The server executes it and returns a recording of all events.
// When the user does something, the page adds an act to the script and requests the whole run again. The events before
// the act stay the same, because the description determines the run completely.

import { ask, askText } from "../run/api.js";
import { openDiagram } from "../run/diagram.js";
import { DOCS } from "../run/engine.js";
import { actions, cut, fork, link, selectNode } from "./actions.js";
import { keepAddress, recall, remember } from "./address.js";
import { attack } from "./adversary.js";
import { compareForm } from "./compare.js";
import { byId } from "./panels.js";
import { choose, frame, go, refresh, replay, seek, setPlaying, step, toggle } from "./playback.js";
import { defaultSetup, fresh, hint, load, setupNow, showCard, showMarks, start } from "./runs.js";
import { search } from "./search.js";
import { Stage } from "./stage.js";
import { HINT, announce, app, showError } from "./state.js";
import { Story } from "./story.js";
import { Traces } from "./traces.js";
import * as panels from "./panels.js";

const COPY = byId("link").textContent;

const KEYS = {
  " ": toggle, ArrowLeft: () => step(-1), ArrowRight: () => step(1), Home: () => step(-Infinity), End: () => step(Infinity),
  c: actions.crash, p: actions.pause, x: actions.cutOff, t: actions.traitor, e: actions.expire, w: actions.write, h: actions.heal, f: fork,
  o: () => app.traces.choose(),
  b: () => (byId("variants").querySelector("input") ?? byId("search")).focus(),
  "?": () => byId("keys").showModal(),
};

function key(event) {
  const inField = event.target.closest("input, select, textarea, dialog, summary");
  const onButton = event.target.closest("button") && (event.key === " " || event.key === "Enter");
  if (inField || onButton || event.ctrlKey || event.metaKey || event.altKey) return;
  if (app.traces.key(event.key)) return event.preventDefault();
  if (event.shiftKey && event.key.startsWith("Arrow")) step(event.key === "ArrowLeft" ? -50 : 50);
  else if (/^[0-9]$/.test(event.key)) choose(Number(event.key));
  else if (KEYS[event.key]) KEYS[event.key]();
  else return;
  event.preventDefault();
}

// The controls that use the space key or the arrow keys themselves. Text fields are not among them.
const CONTROLS = "button, summary, select, input[type=checkbox], input[type=range]";

// A control that the user has clicked gives up the keyboard focus. So the next key has its meaning for the page, and
// does not repeat the click. A control that the user has reached with the keyboard keeps the focus.
function releaseClicked() {
  let pointer = false;
  addEventListener("pointerdown", () => (pointer = true), true);
  addEventListener("keydown", () => (pointer = false), true);
  const release = () => {
    const control = document.activeElement;
    if (pointer && control?.matches(CONTROLS) && !control.closest("dialog")) control.blur();
  };
  // Before the control handles the click: a dialog that it opens returns the focus to the focused element.
  addEventListener("click", ({ target }) => target.closest("select") || release(), true);
  // A click on a list opens it. The user has finished when the selection changes.
  addEventListener("change", release, true);
}

function wire() {
  releaseClicked();
  const on = (id, type, then) => byId(id).addEventListener(type, then);
  on("play", "click", toggle);
  on("idle", "change", refresh);
  on("back", "click", () => step(-1));
  on("forward", "click", () => step(1));
  on("fork", "click", fork);
  on("open-diagram", "click", () => {
    setPlaying(false);
    openDiagram(app.recording, app.k);
  });
  on("replay", "click", replay);
  on("to-break", "click", () => {
    go(app.recording.harm.k);
    // On a phone, the board and the message about the broken rule may be above the screen.
    if (byId("stage").getBoundingClientRect().top < 0) byId("stage").scrollIntoView({ block: "start" });
  });
  on("time", "input", () => {
    go(Number(byId("time").value));
  });
  // Starts another run. The texts about the previous one disappear.
  const another = (make) => {
    showCard("", "");
    Promise.resolve(make()).catch(showError);
  };
  on("protocol", "change", () => another(() => start(fresh(byId("protocol").value, defaultSetup()), { play: true })));
  const sound = () => byId("n").reportValidity() && byId("seed").reportValidity();
  on("start", "click", () => sound() && another(() => start(fresh(app.about.name, setupNow()), { play: true })));
  on("n", "change", () => byId("n").reportValidity() && another(() => start(fresh(app.about.name, setupNow()), { play: app.playing })));
  on("random", "click", () => sound() && another(async () => load(await ask("generate", { protocol: app.about.name, setup: setupNow() }), { play: true })));
  on("search", "click", () => search().catch(showError));
  on("variants", "keydown", (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    search().catch(showError);
  });
  // Moves the focus without changing the URL, which contains the run.
  for (const skip of document.querySelectorAll(".skip")) {
    skip.addEventListener("click", (event) => {
      event.preventDefault();
      document.querySelector(skip.hash).focus();
    });
  }
  on("help", "click", () => byId("keys").showModal());
  on("link", "click", async () => {
    await remember(true);
    const copied = await navigator.clipboard?.writeText(location.href).then(() => true, () => false);
    const result = copied ? "Copied" : "The link is in the address bar";
    byId("link").textContent = result;
    announce(result);
    setTimeout(() => (byId("link").textContent = COPY), 3000);
  });
  byId("progress").querySelector("button").addEventListener("click", () => byId("progress").close("stopped"));
  // The dialog can be closed with its button or with Escape.
  byId("progress").addEventListener("cancel", () => app.searching.abort());
  byId("progress").addEventListener("close", () => {
    if (byId("progress").returnValue === "stopped") app.searching.abort();
    byId("progress").returnValue = "";
  });
  on("compare-box", "toggle", () => compareForm(app));
  on("flp-box", "toggle", () => byId("flp-box").open && another(attack));
  on("tax-box", "toggle", async () => {
    const src = `data:image/svg+xml,${encodeURIComponent(await askText("tax.svg"))}`;
    const image = Object.assign(document.createElement("img"), { src, alt: "Latency of a write, by the place of the leader: the simulated time, and the round trip to the nearest quorum" });
    byId("tax").replaceChildren(image);
  });
  addEventListener("keydown", key);
  addEventListener("popstate", () => {
    keepAddress();
    recall().catch(showError);
  });
  const again = () => {
    if (!app.recording) return;
    showMarks();
    panels.fitHeight(byId("variants"));
    refresh();
  };
  addEventListener("resize", again);
  matchMedia("(prefers-color-scheme: dark)").addEventListener("change", again);
}

async function begin() {
  app.protocols = await ask("protocols");
  byId("protocol").replaceChildren(...app.protocols.map((about) => new Option(about.title, about.name)));
  const parts = { board: byId("board"), canvas: byId("canvas"), nodes: byId("nodes"), legend: byId("legend") };
  app.stage = new Stage(parts, { select: choose, cut, link });
  app.traces = new Traces(app, { usual: HINT, seek, setPlaying, drawMarks: showMarks, remember, select: selectNode, choose, hint, showError, leave: () => start(fresh("raft", defaultSetup())) });
  app.story = new Story(go);
  wire();
  let unread = null;
  const recalled = await recall().catch((error) => {
    unread = error;
    return false;
  });
  if (!recalled) {
    byId("protocol").value = "raft";
    await start(fresh("raft", defaultSetup()), { push: unread ? false : "replace" });
    if (unread) {
      keepAddress();
      showError(unread);
    }
  }
  document.body.dataset.ready = "yes";
  requestAnimationFrame(frame);
}

if (DOCS) Object.assign(byId("docs"), { href: DOCS, hidden: false });

// For the browser tests, and for the console.
window.lab = Object.assign(app, { load, seek });
window.addEventListener("unhandledrejection", (event) => showError(event.reason));
begin().catch(showError);
