// What the reader can do in a free play. `state` has the properties of a picture, and actions are those of `lab::script`.

import { memberCount } from "../pictures/groups.js";
import { isCut } from "../pictures/handles.js";
import { rangesOf } from "../pictures/ranges.js";
import { nodeName, rangeRequest } from "../run/words.js";

// A traitor lies in every second message, so two generals hear different orders from it.
const LIES = Array.from({ length: 12 }, (_, nth) => (nth + 1) % 2);

// Cuts or restores both directions of a link.
export function toggleLink({ cut }, a, b) {
  const verb = isCut(cut, a, b) ? "mend" : "cut";
  return [{ [verb]: { from: a, to: b } }, { [verb]: { from: b, to: a } }];
}

function requestMove({ clients, requests, nodes }, node, { label, op, values }, nth) {
  const earlier = requests.filter((one) => one.op === op).length;
  const args = values ? [values.start + (earlier % (values.end - values.start + 1))] : [];
  const hasInput = clients.once && requests.some((one) => one.node === node);
  const isPossible = clients.ask.includes(node) && !hasInput && nodes[node].status !== "down";
  return { name: `request-${nth}`, label, action: { client: { node, op, args } }, isPossible };
}

// The requests of Multi-Raft concern the selected range, and adding a server concerns the next spare one.
function rangeMove(state, node, rangeId, button, nth) {
  const ranges = rangesOf(state);
  const range = ranges.find(({ id }) => id === rangeId) ?? ranges[0];
  const [start, end = start + 9] = range.keys.match(/\d+/g).map(Number);
  const values = { start, end: button.op === "write" ? end : start };
  const move = requestMove(state, node, { ...button, values }, nth);
  const withLabel = (label, isPossible) => ({ ...move, label, isPossible: move.isPossible && isPossible });
  if (button.op === "write") return withLabel(`Write in ${range.id}`, true);
  // A, B and C can each split once, into D, E and F.
  if (button.op === "split") return withLabel(`Split ${range.id}`, !ranges.some(({ id }) => id === ("DEF"["ABC".indexOf(range.id)] ?? range.id)));
  if (button.op === "move") return withLabel(`Move ${range.id} here`, ![...range.voters, ...range.learners].includes(nodeName(node)));
  const spare = memberCount(state.nodes);
  return { ...move, action: { client: { node: spare, op: button.op, args: [] } }, isPossible: spare < state.nodes.length };
}

// An action in the words of the buttons.
export function describe(action, { run, requests }) {
  if (action === "heal") return "connect all";
  const [[verb, what]] = Object.entries(action);
  if (verb === "traitor") return `let ${nodeName(what.node)} lie`;
  if (verb !== "client") {
    const words = { split: "cut off", join: "connect", pause: "stall", resume: "wake", expire: "time out" };
    return `${words[verb] ?? verb} ${[what].flat().map(nodeName).join(" and ")}${what.length > 1 ? " together" : ""}`;
  }
  const { node, op, args: [value] } = what;
  if (run.protocol === "multi-raft") return op === "write" ? `write key ${value} at ${nodeName(node)}` : rangeRequest(op, value, node);
  const button = requests.find(({ op: own, values }) => own === op && (!values || (values.start <= value && value <= values.end)));
  return `${(button?.label ?? op).toLowerCase()} at ${nodeName(node)}`;
}

// The moves for one server. A move keeps its name when it turns into its opposite. `range` is the selected one of Multi-Raft.
export function movesOf(state, board, node, range) {
  const { status, lies } = state.nodes[node];
  const isCutOff = state.nodes.every((_, other) => other === node || isCut(state.cut, node, other));
  const moves = board.requests.map((button, nth) =>
    (board.run.protocol === "multi-raft" ? rangeMove(state, node, range, button, nth) : requestMove(state, node, button, nth)));
  const add = (name, label, action, isPossible = true) => moves.push({ name, label, action, isPossible });

  if (status === "down") add("crash", "Restart", { restart: node });
  else add("crash", "Crash", { crash: node });

  if (isCutOff) add("cut", "Connect", { join: [node] });
  else add("cut", "Cut off", { split: [node] });

  if (status === "paused") add("stall", "Wake", { resume: node });
  else add("stall", "Stall", { pause: node }, status === "up");

  if (board.has_traitors) add("lie", "Lie", { traitor: { node, conduct: { script: LIES } } }, !lies);
  else if (board.has_timeouts) add("timeout", "Time out", { expire: node }, status === "up");
  return moves;
}
