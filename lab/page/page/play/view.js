// The free play at the end of a lesson: its board, the moves for the selected server, and the controls of time.

import { html, useLayoutEffect, useReducer, useState } from "../console/parts/html.js";
import { PICTURES, RunTools } from "../lessons/stage.js";
import { memberCount } from "../pictures/groups.js";
import { rangesOf } from "../pictures/ranges.js";
import { duration, leads, nodeName } from "../run/words.js";
import { movesOf, toggleLink } from "./moves.js";
import { Session } from "./session.js";
import { Task } from "./task.js";

// After a longer frame, for example in a hidden tab, the run continues where it was.
const FRAME_MS_MAX = 200;

// A reader who goes back to a caption, or to another board, finds the moves again.
const sessions = new WeakMap();

function useSession(board, recorded) {
  const [, redraw] = useReducer((count) => count + 1, 0);
  if (!sessions.has(board)) sessions.set(board, new Session(board, recorded, redraw));
  const session = sessions.get(board);
  useLayoutEffect(() => {
    session.onChange = redraw;
    if (!session.start) session.restart();
    let last = performance.now();
    let request = requestAnimationFrame(function frame() {
      const now = performance.now();
      session.advance(Math.min(now - last, FRAME_MS_MAX));
      last = now;
      request = requestAnimationFrame(frame);
    });
    return () => cancelAnimationFrame(request);
  }, []);
  return session;
}

// A disabled button would lose the focus of the keyboard.
function Button({ name, isPossible = true, onClick, children }) {
  return html`<button name=${name} aria-disabled=${!isPossible} onClick=${() => isPossible && onClick()}>${children}</button>`;
}

// The lesson's pictures, beside one with links. The costs in `members` only apply to the lesson's own writes.
function Pictures({ state, handles }) {
  const main = state.run.protocol === "multi-raft" ? "ranges" : "board";
  const others = state.pictures.filter((name) => !["board", "ranges", "members", "clients"].includes(name));
  const showsRequests = others.some((name) => ["writes", "account", "clocks", "heard", "history", "file"].includes(name));
  return html`<div class="pictures">
    <${PICTURES[main]} ...${state} handles=${handles} />
    ${others.length > 0 && html`<div class="beside">${others.map((name) => html`<${PICTURES[name]} ...${state} />`)}</div>`}
    ${!showsRequests && html`<${PICTURES.clients} ...${state} />`}
  </div>`;
}

// The latest event. A running play names only moves and results, because messages pass too fast for reading.
function Status({ session: { error, ending, mode, moment, start }, past }) {
  if (error || ending) return html`<p class="status notice bad" role="alert">${error ?? ending}</p>`;
  const event = past.slice(start.k).findLast(({ sort, said }) => mode !== "running" || sort === "act" || said);
  let words = "Select a server, or cut a link.";
  if (event?.said) words = `${nodeName(event.node)} ${event.said.at(-1)}`;
  else if (event) words = event.sort === "act" ? event.text : `${nodeName(event.node)} ${event.text}`;
  return html`<p class="status"><time>${duration(moment.us)}</time><span aria-live=${mode === "running" ? "off" : "polite"}>${words}</span></p>`;
}

// The buttons for the selected server. In Multi-Raft, its requests have their own row, which begins with the ranges.
function Moves({ session, state, node, onSelect }) {
  const [chosen, choose] = useState("A");
  const ranges = rangesOf(state).map(({ id }) => id);
  // A step back can take away the selected range.
  const range = ranges.includes(chosen) ? chosen : ranges[0];
  const moves = (now) => movesOf(now, session.board, node, range);
  // An earlier click may have made the move impossible before its turn.
  const actions = ({ isPossible, action }) => {
    if (isPossible && action.client?.op === "join") onSelect(action.client.node);
    return isPossible ? [action] : [];
  };
  const buttons = moves(state).map(({ name, label, isPossible }, nth) => html`<${Button} key=${name} name=${name} isPossible=${isPossible && !session.ending}
    onClick=${() => session.act((now) => actions(moves(now)[nth]))}>${label}<//>`);
  const requests = range ? buttons.splice(0, session.board.requests.length) : [];
  const choice = (id) => html`<button class="range" value=${id} aria-label="Range ${id}" aria-pressed=${id === range} onClick=${() => choose(id)}>${id}</button>`;
  return html`${range && html`<div class="buttons of-ranges" role="group" aria-label="Ranges"><span>Range ${ranges.map(choice)}</span>${requests}</div>`}
    <div class="buttons" role="group" aria-label="Server ${nodeName(node)}"><b>${nodeName(node)}</b>${buttons}</div>`;
}

function TimeControls({ session }) {
  return html`<div class="buttons" role="group" aria-label="Time">
    <${Button} name="step-back" isPossible=${session.moment.k > session.start.k} onClick=${() => session.stepBack()}>Step back<//>
    <${Button} name="pause" onClick=${() => session.toggle()}>${session.mode === "running" ? "Pause" : "Play"}<//>
    <${Button} name="step" isPossible=${!session.isAtEnd} onClick=${() => session.step()}>Step<//>
    <${Button} name="undo" isPossible=${session.pastMoves.length > 0} onClick=${() => session.undo()}>Undo<//>
    <${Button} name="restart" onClick=${() => session.restart()}>Start again<//>
  </div>`;
}

// Gives a message the part of its way that it has covered, where its times would mislead.
function placed(message, { mode, moment, tempo }) {
  const ageUs = moment.us - message.sent_us;
  // A message that was just sent would be hidden by its sender.
  if (mode !== "running" && ageUs === 0) return { ...message, part: 0.2 };
  // A message without an arrival waits in front of a stalled server.
  return message.end ? message : { ...message, part: Math.min(ageUs / tempo.usualUs, 0.95) };
}

function Table({ session }) {
  const { scene, moment, mode, pending } = session;
  const state = scene.at(moment);
  const leader = state.nodes.findIndex(({ view }) => leads(view.role));
  const [chosen, onSelect] = useState(leader < 0 ? state.clients.ask[0] : leader);
  // A step back can take away the selected server.
  const selected = Math.min(chosen, memberCount(state.nodes) - 1);
  const onLink = (a, b) => session.act((now) => toggleLink(now, a, b));
  state.flying = state.flying.map((message) => placed(message, session));
  return html`<div class="table" data-board=${session.board.name} data-k=${moment.k} data-mode=${mode} aria-busy=${pending > 0}>
    <${Pictures} state=${state} handles=${{ selected, onSelect, onLink }} />
    <div class="console"><${Moves} session=${session} state=${state} node=${selected} onSelect=${onSelect} /><${TimeControls} session=${session} /></div>
    <footer><${Status} session=${session} past=${state.past} /><${RunTools} scene=${scene} k=${moment.k} /></footer>
  </div>`;
}

function Play({ play, board, recorded }) {
  const session = useSession(board, recorded);
  if (session.start) return html`<${Task} session=${session} play=${play} /><${Table} session=${session} />`;
  if (!session.error) return html`<p class="empty">The servers are starting…</p>`;
  return html`<p class="empty" role="alert">${session.error} <button name="retry" onClick=${() => session.restart()}>Try again</button></p>`;
}

export function FreePlay({ lesson: { play, runs } }) {
  const [board, choose] = useState(play.boards[0]);
  const choice = (one) => html`<button value=${one.name} aria-pressed=${one === board} onClick=${() => choose(one)}>${one.label}</button>`;
  return html`<section class="panel play">
    ${play.boards.length > 1 && html`<div class="choice" role="group" aria-label="Board">${play.boards.map(choice)}</div>`}
    <${Play} key=${board.name} play=${play} board=${board} recorded=${runs[board.name]} />
  </section>`;
}
