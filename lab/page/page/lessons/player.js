// Plays a lesson. Each caption has three phases: it may ask a question, its runs play, and its text waits for the reader.

import { Adversary } from "../activities/adversary.js";
import { Failures } from "../activities/failures.js";
import { Placement } from "../activities/placement.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../console/parts/html.js";
import { Board } from "../pictures/board.js";
import { Account, Clients, Members, Writes } from "../pictures/clients.js";
import { Clocks } from "../pictures/clocks.js";
import { Ranges, Regions, Revisions } from "../pictures/ranges.js";
import { Heard, Logs, Promises } from "../pictures/tables.js";
import { pack } from "../run/api.js";
import { openDiagram } from "../run/diagram.js";
import { Scene } from "./scene.js";

const PICTURES = {
  board: Board, logs: Logs, heard: Heard, promises: Promises, clocks: Clocks, members: Members,
  clients: Clients, writes: Writes, account: Account, ranges: Ranges, regions: Regions, revisions: Revisions,
};
const ACTIVITIES = { adversary: Adversary, failures: Failures, placement: Placement };

// Stars mark a term that the text explains.
const marked = (text) => text.split("*").map((part, nth) => (nth % 2 ? html`<dfn>${part}</dfn>` : part));

// The pictures of a caption. `onNode(name)` returns what a click on that server does, if anything.
function Stage({ panels, phase, text, onEnd, onNode, tools }) {
  const [part, setPart] = useState(0);
  useLayoutEffect(() => {
    if (phase !== "playing") return undefined;
    const ms = matchMedia("(prefers-reduced-motion)").matches ? 0 : Math.max(...panels.map(({ pace }) => pace.ms));
    const began = performance.now();
    let request = requestAnimationFrame(function frame() {
      const passed = performance.now() - began;
      if (passed >= ms) return onEnd();
      setPart(passed / ms);
      request = requestAnimationFrame(frame);
    });
    return () => {
      cancelAnimationFrame(request);
      setPart(0);
    };
  }, [panels, phase]);
  return panels.map(({ run, scene, start, stop, pace }) => {
    const moment = { asking: start, told: stop }[phase] ?? pace.moment(part);
    const props = scene.at(moment, text);
    return html`<section class="panel" data-run=${run} data-k=${moment.k}>
      <h2>${props.title}</h2>
      <div class="pictures">${props.pictures.map((name) => html`<${PICTURES[name]} ...${props} onNode=${onNode} />`)}</div>
      <footer>${tools(scene, moment)}</footer>
    </section>`;
  });
}

function RunTools({ scene: { recording, recorded: { run } }, k, isLive }) {
  const fork = async () => location.assign(`lab.html#run=${await pack(run)}&k=${k}`);
  return html`<button class="plain" name="diagram" onClick=${() => openDiagram(recording, k)}>Diagram</button>
    ${isLive && run && html`<button class="plain" name="fork" onClick=${fork}>Change this run</button>`}`;
}

function Caption({ caption: { ask, text, terms }, phase, answer, summary }) {
  if (phase === "playing") return html`<p class="text waiting" aria-hidden="true">Watch…</p>`;
  const isAsking = phase === "asking";
  const verdict = answer === ask?.correct ? html`<b class="good">Right. </b>` : html`<b class="warn">The answer is “${ask?.correct}”. </b>`;
  return html`<p class="text">${answer !== undefined && verdict}${marked(isAsking ? ask.question : text)}</p>
    <p class="terms">${Object.entries(isAsking ? ask.terms : terms).map(([term, meaning]) => html`<span><dfn>${term}</dfn>: ${meaning}</span>`)}</p>
    ${!isAsking && summary && html`<p class="summary notice good">${marked(summary)}</p>`}`;
}

// `name` is null for a lesson from a file. `following` is the name and the title of the next lesson.
export function Player({ name, lesson, first, following, isLive, onList }) {
  const { captions } = lesson;
  const [{ at, phase, answer }, set] = useState({ at: first, phase: captions[first].ask ? "asking" : "told" });
  const [caption, next, main] = [captions[at], captions[at + 1], useRef()];
  const panels = useMemo(() => caption.show.map((panel) => {
    const scene = new Scene(lesson.runs[panel.run]);
    return { ...panel, scene, pace: scene.pace(panel.start, panel.stop) };
  }), [at]);
  const play = (at, answer) => set({ at, answer, phase: captions[at].activity ? "told" : "playing" });
  const finish = () => set({ at, answer, phase: "told" });
  const forward = () => (next.ask ? set({ at: at + 1, phase: "asking" }) : play(at + 1));
  const leave = () => (following ? location.assign(`#${following[0]}`) : onList());
  useLayoutEffect(() => {
    if (name) history.replaceState(null, "", `#${name}/${at + 1}`);
    // One Enter too many must neither answer a question nor skip an activity.
    main.current.querySelector(caption.activity && phase === "told" ? ".stage" : "#next, .answers").focus({ preventScroll: true });
  }, [at, phase === "asking"]);
  const [label, act] = phase === "playing" ? ["Skip", finish] : next ? [next.button ?? "Next", forward] : [following ? "Next lesson" : "All lessons", leave];
  const onNode = (node) => (phase === "told" && label.split(/\W/).includes(node) ? act : undefined);
  const tools = (scene, { k }) => at > 0 && html`<${RunTools} scene=${scene} k=${k} isLive=${isLive} />`;
  const text = { asking: caption.ask?.question, told: caption.text }[phase];
  return html`<main class="lesson" ref=${main} data-lesson=${name} data-caption=${at} data-phase=${phase}>
    <div class="heading"><h1>${lesson.title}</h1>
      <span class="steps" role="img" aria-label="Step ${at + 1} of ${captions.length}">${captions.map((_, nth) => html`<i class=${nth <= at ? "done" : ""} />`)}</span></div>
    <div class="stage of-${panels.length}" tabindex="-1">${caption.activity
      ? html`<${ACTIVITIES[caption.activity]} results=${lesson.results[caption.activity]} />`
      : html`<${Stage} ...${{ panels, phase, text, onNode, tools }} onEnd=${finish} />`}</div>
    <div class="caption">
      <div aria-live="polite"><${Caption} ...${{ caption, phase, answer }} summary=${!next && lesson.summary} /></div>
      <div class="controls">
        ${at > 0 && html`<button id="back" onClick=${() => set({ at: at - 1, phase: "told" })}>Back</button>`}
        ${at > 0 && phase !== "asking" && !caption.activity && html`<button id="again" onClick=${() => play(at, answer)}>Again</button>`}
        ${phase === "asking"
          ? html`<div class="controls answers" tabindex="-1" role="group" aria-label="Answers">
              ${caption.ask.answers.map((one) => html`<button class="answer" onClick=${() => play(at, one)}>${one}</button>`)}</div>`
          : html`<button id="next" class=${phase === "told" ? "primary" : ""} onClick=${act}>${label}</button>`}
      </div>
    </div>
  </main>`;
}
