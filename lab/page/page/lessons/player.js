// Plays a lesson: its captions, and then its free play.
//
// A caption has three phases. It may ask a question, its runs play with its text, and then it waits for the reader.

import { Adversary } from "../activities/adversary.js";
import { Failures } from "../activities/failures.js";
import { Placement } from "../activities/placement.js";
import { html, useLayoutEffect, useMemo, useRef, useState } from "../console/parts/html.js";
import { Notes, Sources } from "../pictures/notes.js";
import { FreePlay } from "../play/view.js";
import { useRemote } from "./remote.js";
import { Scene } from "./scene.js";
import { RunTools, Stage } from "./stage.js";

const ACTIVITIES = { adversary: Adversary, failures: Failures, placement: Placement, play: FreePlay };
// How long the first screen rests before it plays again.
const REST_MS = 2000;

// Stars mark a term that the text explains.
const marked = (text) => text.split("*").map((part, nth) => (nth % 2 ? html`<dfn>${part}</dfn>` : part));

// The captions of a lesson, and one for its free play.
export function stepsOf({ captions, play }) {
  return play ? [...captions, { button: "Free play", text: "", terms: {}, show: [], activity: "play" }] : captions;
}

// The question stays above the text that answers it. `answer` is undefined if the reader has continued without one.
function Question({ ask: { question, correct }, answer }) {
  return html`<p class="question">${marked(question)} <span class="given">
    ${answer === correct ? html`<b class="badge good">Right: ${correct}</b>` : html`
      ${answer !== undefined && html`<b class="badge bad">You said: ${answer}</b> `}<b class="badge good">The answer: ${correct}</b>`}</span></p>`;
}

function Caption({ caption: { ask, text, terms }, phase, answer, lesson, isLast }) {
  const isAsking = phase === "asking";
  return html`${ask && !isAsking && html`<${Question} ask=${ask} answer=${answer} />`}
    <p class="text">${marked(isAsking ? ask.question : text)}</p>
    <p class="terms">${Object.entries(isAsking ? ask.terms : { ...ask?.terms, ...terms }).map(([term, meaning]) => html`<span><dfn>${term}</dfn>: ${meaning}</span>`)}</p>
    ${!isAsking && isLast && html`<p class="summary notice good">${marked(lesson.summary)}</p><${Sources} lesson=${lesson} />`}`;
}

// The reader's position in a lesson, and the ways to change it.
function usePosition(steps, { first, preceding, following, isFirstLesson, onList }) {
  const firstPhase = first === 0 ? "playing" : "told";
  const [{ at, phase }, set] = useState({ at: first, phase: steps[first].ask ? "asking" : firstPhase });
  // The reader's answer for each caption, which stays when the reader comes back.
  const [answers, setAnswers] = useState({});
  const play = (to) => set({ at: to, phase: steps[to].activity ? "told" : "playing" });
  const give = (answer) => {
    setAnswers({ ...answers, [at]: answer });
    play(at);
  };
  const finish = () => set({ at, phase: "told" });
  // The first caption plays by itself, so the reader need not skip it.
  const canSkip = phase === "playing" && at > 0;
  const forward = () => {
    if (phase === "asking") give(undefined);
    else if (canSkip) finish();
    else if (steps[at + 1]?.ask) set({ at: at + 1, phase: "asking" });
    else if (steps[at + 1]) play(at + 1);
    else if (following) location.assign(`#${following}`);
    else onList();
  };
  const back = () => {
    if (at > 0) set({ at: at - 1, phase: "told" });
    else if (preceding) location.assign(`#${preceding}/end`);
  };
  useLayoutEffect(() => {
    if (!isFirstLesson || at > 0 || phase !== "told" || matchMedia("(prefers-reduced-motion)").matches) return undefined;
    const timer = setTimeout(() => play(0), REST_MS);
    return () => clearTimeout(timer);
  }, [at, phase]);
  return { at, phase, answer: answers[at], canSkip, play, give, finish, forward, back };
}

// `name` is null for a lesson from a file. `preceding` and `following` are the names of the lessons around it.
export function Player(props) {
  const { name, lesson, following } = props;
  const steps = stepsOf(lesson);
  const { at, phase, answer, canSkip, play, give, finish, forward, back } = usePosition(steps, props);
  const caption = steps[at];
  const main = useRef();
  useRemote({ forward, back });
  const panels = useMemo(() => caption.show.map((panel) => {
    const scene = new Scene(lesson.runs[panel.run]);
    return { ...panel, scene, pace: scene.pace(panel.start, panel.stop) };
  }), [at]);
  useLayoutEffect(() => {
    if (name) history.replaceState(null, "", `#${name}/${at + 1}`);
    scrollTo(0, 0);
    // One Enter too many must neither answer a question nor skip an activity.
    main.current.querySelector(caption.activity && phase === "told" ? ".stage" : "#next, .answers").focus({ preventScroll: true });
  }, [at, phase === "asking"]);
  let label = following ? "Next lesson" : "All lessons";
  if (canSkip) label = "Skip";
  else if (steps[at + 1]) label = steps[at + 1].button ?? "Next";
  const onNode = (node) => (phase !== "asking" && label.split(/\W/).includes(node) ? forward : undefined);
  const tools = (scene, { k }) => at > 0 && html`<${RunTools} scene=${scene} k=${k} />`;
  const runs = caption.activity === "play" ? lesson.play.boards.map((board) => board.name) : panels.map(({ run }) => run);
  const text = phase === "asking" ? caption.ask.question : caption.text;
  return html`<main class="lesson" ref=${main} data-lesson=${name} data-caption=${at} data-phase=${phase}>
    <div class="heading"><h1>${lesson.title}</h1>
      <${Notes} lesson=${lesson} runs=${runs} />
      <span class="steps" role="img" aria-label="Step ${at + 1} of ${steps.length}">${steps.map((_, nth) => html`<i class=${nth <= at ? "done" : ""} />`)}</span></div>
    <div class="stage of-${panels.length}" tabindex="-1">${caption.activity
      ? html`<${ACTIVITIES[caption.activity]} lesson=${lesson} results=${lesson.results[caption.activity]} />`
      : html`<${Stage} ...${{ panels, phase, text, onNode, tools }} onEnd=${finish} />`}</div>
    <div class="caption">
      <div aria-live="polite"><${Caption} ...${{ caption, phase, answer, lesson }} isLast=${at === lesson.captions.length - 1} /></div>
      <div class="controls">
        ${at > 0 && html`<button id="back" onClick=${back}>Back</button>`}
        ${(at > 0 || !props.isFirstLesson) && phase !== "asking" && !caption.activity && html`<button id="again" onClick=${() => play(at)}>Again</button>`}
        ${phase === "asking"
          ? html`<div class="controls answers" tabindex="-1" role="group" aria-label="Answers">
              ${caption.ask.answers.map((one) => html`<button class="answer" onClick=${() => give(one)}>${one}</button>`)}</div>`
          : html`<button id="next" class=${canSkip ? "" : "primary"} onClick=${forward}>${label}</button>`}
      </div>
    </div>
  </main>`;
}
