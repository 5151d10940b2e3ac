// The reader chooses the next message of Paxos. The server executes the moves, and lists the next ones.

import { html, useEffect, useLayoutEffect, useRef, useState } from "../console/parts/html.js";
import { Scene } from "../lessons/scene.js";
import { Board } from "../pictures/board.js";
import { ask } from "../run/api.js";
import { nodeName } from "../run/words.js";

const GOAL = 25;

function describe({ step: { deliver, expire }, message }) {
  if (expire) return `Timeout at ${nodeName(expire.node)}`;
  return `${nodeName(deliver.from)} → ${nodeName(deliver.to)}: ${message.replace(/^Prepare (.*)/, "Will you promise $1?")}`;
}

function verdict(moves, count) {
  if (!moves.length) return ["bad", `A server has decided after ${count} messages. Undo, and let a higher ballot arrive first.`];
  if (count >= GOAL) return ["good", `${count} messages and no decision. You win. The adversary of the proof goes on forever, and even delivers every message in the end.`];
  return ["", `${count} of ${GOAL} messages delivered`];
}

function Game() {
  const [[game, setGame], [error, setError], [hints, setHints], list, latest] = [useState(null), useState(null), useState(false), useRef(), useRef(0)];
  const play = (steps) => {
    const mine = ++latest.current;
    setError(null);
    ask("game", steps).then((position) => mine === latest.current && setGame({ ...position, steps }), ({ message }) => setError(message));
  };
  useEffect(() => play([]), []);
  // The button of a move disappears with its message.
  useLayoutEffect(() => {
    if (document.activeElement === document.body) list.current?.querySelector("button").focus({ preventScroll: true });
  }, [game]);
  if (!game) return html`<p class="empty">${error} ${error && html`<button onClick=${() => play([])}>Try again</button>`}</p>`;
  const { trace, moves, steps } = game;
  const board = new Scene({ trace }).at({ k: trace.events.length, us: 0 });
  // Older messages are nearer to their receivers.
  const flying = board.flying.map((one) => ({ ...one, part: 0.85 - 2.4 / (3 + trace.events.length - one.sent) }));
  const [kind, words] = error ? ["bad", error] : verdict(moves, steps.filter(({ deliver }) => deliver).length);
  const move = (one) => html`<button class=${hints && one.is_bivalent ? "good" : ""} onClick=${() => play([...steps, one.step])}>
    ${describe(one)}${hints && one.is_bivalent && html`<span class="badge">v0 and v1 stay possible</span>`}</button>`;
  return html`<${Board} ...${board} flying=${flying} /><div class="beside moves" ref=${list} data-moves=${steps.length}>
    <p class="notice ${kind}" role="status">${words}</p>${moves.map(move)}
    <div class="tools"><button onClick=${() => play(steps.slice(0, -1))}>Undo</button><button onClick=${() => play([])}>Start again</button>
      <label><input id="hints" type="checkbox" checked=${hints} onChange=${() => setHints(!hints)} /> Hints</label></div></div>`;
}

export const Adversary = () => html`<section class="panel"><div class="pictures"><${Game} /></div></section>`;
