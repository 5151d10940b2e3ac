// The state of a free play: the reader's moves, the run that results from them, and the present moment in it.
//
// The lab keeps no state. Each move executes the whole script again, a little beyond the present. A run is deterministic, so
// its past stays the same. A move in the past drops the later moves.

import { Scene } from "../lessons/scene.js";
import { ask } from "../run/api.js";
import { Tempo } from "./tempo.js";

// How many events beyond the present a run has at first, and how few make the session extend it.
const AHEAD_EVENTS = 1000;
const AHEAD_EVENTS_MIN = 400;
const EVENTS_MAX = 20_000;
const TIME_US_MAX = 24 * 3600 * 1e6;
const PENDING_MAX = 16;

const avoidsMotion = () => matchMedia("(prefers-reduced-motion)").matches;

export class Session {
  // A move is `{ before, after, acts }`, with the moments around its acts. Those of the solution have `isSolution`.
  moves = [];
  scene = null;
  moment = { k: 0, us: 0 };
  // "running", "paused", or "ready", which runs after the next request of a client.
  mode = "paused";
  error = null;
  // The number of commands that have not ended. Time stands still meanwhile.
  pending = 0;
  #previous = Promise.resolve();

  // `recorded` is the lesson's run with the pictures. The session calls `onChange` after each change.
  constructor(board, recorded, onChange) {
    this.board = board;
    this.recorded = recorded;
    this.onChange = onChange;
  }

  restart() {
    this.#enqueue(async () => {
      const us = this.board.start_us;
      await this.#execute([], this.recorded.trace.events.filter((event) => event.at_us <= us).length);
      const { recording } = this.scene;
      this.start = { k: recording.countAt(us), us };
      this.moment = this.start;
      // For example, generals retreat if no order arrives in time.
      const decidesAlone = recording.events.slice(this.start.k).some(({ now }) => now?.view.decided);
      this.mode = decidesAlone ? "ready" : "running";
      if (avoidsMotion()) this.mode = "paused";
    });
  }

  // Replaces the reader's moves by those of the solution, and plays them from the start.
  showSolution() {
    this.#enqueue(async () => {
      const { moves, end } = this.board.solution;
      const move = ({ act, k }) => ({ before: { k, us: act.when.us }, after: { k: k + 1, us: act.when.us }, acts: [act], isSolution: true });
      await this.#execute(moves.map(move), end.k);
      this.moment = avoidsMotion() ? end : this.start;
      this.mode = avoidsMotion() ? "paused" : "running";
    });
  }

  // `choose` gets the state after all earlier commands, and returns the actions of the move.
  act(choose) {
    this.#enqueue(async () => {
      if (this.ending) return;
      const { k } = this.moment;
      const us = Math.floor(this.moment.us);
      // An act with a time would come before the events of that time, which the reader has already seen.
      const when = us > this.scene.recording.timeOf(k) ? { us } : { event: k };
      const acts = choose(this.scene.at(this.moment)).map((what) => ({ when, what }));
      if (acts.length === 0) return;
      const after = { k: k + acts.length, us };
      await this.#execute([...this.pastMoves, { before: { k, us }, after, acts }], after.k);
      this.moment = after;
      if (this.mode === "ready" && acts.some(({ what }) => what.client)) this.mode = "running";
    });
  }

  // Takes back the latest move, and pauses at the moment before it.
  undo() {
    this.#enqueue(async () => {
      const moves = this.pastMoves;
      const last = moves.pop();
      if (!last) return;
      await this.#execute(moves, last.before.k);
      this.moment = last.before;
      this.mode = "paused";
    });
  }

  toggle() {
    this.#enqueue(() => {
      this.mode = this.mode === "running" ? "paused" : "running";
    });
  }

  // Goes to the next event with an effect, or else to the next event.
  step() {
    this.#enqueue(async () => {
      await this.#extend();
      const k = this.tempo.stops.find((stop) => stop > this.moment.k) ?? Math.min(this.moment.k + 1, this.scene.recording.length);
      this.#pauseAt(this.#moveAround(k)?.after.k ?? k);
    });
  }

  stepBack() {
    this.#enqueue(() => {
      const k = this.tempo.stops.findLast((stop) => stop < this.moment.k && !this.#moveAround(stop));
      this.#pauseAt(k ?? 0);
    });
  }

  // Lets this many milliseconds of the reader's time pass.
  advance(ms) {
    if (this.mode !== "running" || this.pending) return;
    if (this.#needsEvents) {
      this.#enqueue(() => this.#extend());
    } else if (!this.isAtEnd) {
      const next = this.tempo.after(this.moment, ms);
      // The reader should see the moment that decides the task.
      const stop = this.showsSolution ? this.board.solution.end.k : this.scene.recorded.result?.k;
      if (this.moment.k < stop && stop <= next.k) this.#pauseAt(stop);
      else this.moment = next;
      this.onChange();
    }
  }

  get pastMoves() {
    return this.moves.filter(({ after }) => after.k <= this.moment.k);
  }

  // Whether all moves are those of the solution, and none is missing.
  get showsSolution() {
    return this.moves.length === this.board.solution?.moves.length && this.moves.every(({ isSolution }) => isSolution);
  }

  // The end of the task, or null while it is open. The lab finds it, and gives a `dead_end` if the task has become impossible.
  get result() {
    const { result } = this.scene.recorded;
    if (result && result.k <= this.moment.k) return result;
    return this.ending ? { dead_end: "The run has ended before the goal." } : null;
  }

  get isAtEnd() {
    return this.moment.k >= this.scene.recording.length;
  }

  // Why the run cannot continue from the present moment, or null.
  get ending() {
    const { broken } = this.scene.recorded;
    if (broken && this.isAtEnd) {
      const hasDelayed = this.moves.some(({ acts }) => acts.some(({ what }) => !what.client && !what.traitor));
      const excuse = " The generals assume that every message arrives in time, so a cut, a crash or a stall counts as another traitor.";
      return `You broke it: ${broken.what}.${this.board.run.protocol.startsWith("generals") && hasDelayed ? excuse : ""}`;
    }
    return this.moment.k >= EVENTS_MAX ? "This run has reached its maximum length. Start again." : null;
  }

  // The move of which only a part has happened after k events, such as one direction of a cut.
  #moveAround(k) {
    return this.moves.find(({ before, after }) => before.k < k && k < after.k);
  }

  #pauseAt(k) {
    this.moment = k > this.start.k ? { k, us: this.scene.recording.timeOf(k) } : this.start;
    this.mode = "paused";
  }

  get #needsEvents() {
    const { length } = this.scene.recording;
    const isCutShort = length === this.scene.recorded.run.script.end.events;
    return isCutShort && length < EVENTS_MAX && length - this.moment.k < AHEAD_EVENTS_MIN;
  }

  async #extend() {
    if (this.#needsEvents) await this.#execute(this.moves, this.scene.recording.length);
  }

  async #execute(moves, k) {
    const run = structuredClone(this.board.run);
    run.script.acts.push(...moves.flatMap(({ acts }) => acts));
    run.script.end = { events: k + AHEAD_EVENTS, at_us: TIME_US_MAX };
    const outcome = await ask("play", { run, task: this.board.task });
    this.moves = moves;
    this.scene = new Scene({ ...this.recorded, ...outcome, run });
    this.tempo = new Tempo(this.scene);
  }

  // Commands run in order, because each one needs the result of the previous one. A failed command only pauses the run.
  #enqueue(command) {
    if (this.pending >= PENDING_MAX) return;
    this.pending += 1;
    this.onChange();
    this.#previous = this.#previous.then(async () => {
      try {
        await command();
        this.error = null;
      } catch ({ message }) {
        this.error = message;
        this.mode = "paused";
      }
      this.pending -= 1;
      this.onChange();
    });
  }
}
