// The task of a free play: its text, whether the reader has solved it, and its solution.

import { html, useLayoutEffect, useRef } from "../console/parts/html.js";
import { duration } from "../run/words.js";
import { describe } from "./moves.js";

// The state of the task, with a heading and a text for it.
function outcome({ board, result, showsSolution }, explanation) {
  if (result && !result.dead_end) return ["solved", showsSolution ? "This solves it." : "Solved.", explanation];
  if (board.impossible) return ["impossible", "Impossible on this board.", board.impossible];
  return result ? ["impossible", "No longer possible.", result.dead_end] : ["open"];
}

function Solution({ session: { board, moment } }) {
  const step = ({ act, k }) => html`<li class=${k < moment.k ? "done" : ""}><time>${duration(act.when.us)}</time> ${describe(act.what, board)}</li>`;
  return html`<ol class="solution" aria-label="The moves of the solution">${board.solution.moves.map(step)}</ol>`;
}

export function Task({ session, play: { text, explanation } }) {
  const { board, showsSolution } = session;
  const [state, heading, words] = outcome(session, explanation);
  const result = useRef();
  // On a phone, the reader may have scrolled down to the buttons.
  useLayoutEffect(() => {
    if (state !== "open") result.current?.scrollIntoView({ block: "nearest" });
  }, [state]);
  if (!board.task) return html`<div class="task"><p class="text">${text}</p></div>`;
  const look = state === "solved" ? "good" : board.impossible ? "warn" : "bad";
  const offersRestart = showsSolution || (state === "impossible" && !board.impossible);
  return html`<div class="task" data-task=${state}>
    <p class="text"><b>Task:</b> ${text}</p>
    <div class="result" ref=${result}>
      <p class=${heading ? `notice ${look}` : "open"} role="status"><b>${heading}</b> ${words ?? (showsSolution ? "The solution is playing." : "Not solved yet.")}</p>
      ${offersRestart && html`<button name="start-over" class="primary" onClick=${() => session.restart()}>${showsSolution ? "Try it yourself" : "Start again"}</button>`}
      <button name="solution" onClick=${() => session.showSolution()}>${board.impossible ? "Watch the solution fail" : "Show the solution"}</button>
    </div>
    ${showsSolution && html`<${Solution} session=${session} />`}
  </div>`;
}
