// Finds the events that happened before a broken rule, in the sense of Lamport ("Time, Clocks, and the Ordering of
// Events in a Distributed System", 1978): earlier events of the same server, and the sending of each message.

import { nodeName } from "./words.js";

export const namesOf = ({ keyframes }) => keyframes[0].nodes.map(({ name }, node) => name ?? nodeName(node));

// The messages between different servers, with the numbers of the events in which they are sent and end.
export function arrowsOf({ events, messages }) {
  const arrows = messages.map((message) => ({ message, from: message.from, to: message.to, isLost: Boolean(message.end?.lost) }));
  events.forEach(({ sent = [], lost = [], heard = [], message = [] }, place) => {
    for (const id of sent) arrows[id].sent = place;
    for (const id of [lost, heard, message].flat()) arrows[id].ended = place;
  });
  return arrows.filter(({ from, to }) => from !== to);
}

// For each server, the number of its last event that has led to the violation, or -1. A violation concerns the server
// of its event, and those that its description names.
export function lastCauses(recording, arrows, { k, what }) {
  const words = what.split(/\W/);
  const isConcerned = (name, node) => words.includes(name) || recording.events[k - 1]?.node === node;
  const names = namesOf(recording);
  const last = names.map((name, node) => (isConcerned(name, node) || !names.some(isConcerned) ? k - 1 : -1));
  // A rule that broke earlier is usually the mistake itself, even if no message has told of it.
  for (const { event } of recording.breaks.filter((one) => one.k < k)) {
    const { node } = recording.events[event];
    if (node !== undefined) last[node] = Math.max(last[node], event);
  }
  for (const { from, to, sent, ended } of arrows.filter((one) => !one.isLost && one.ended < k).sort((a, b) => b.ended - a.ended)) {
    if (ended <= last[to]) last[from] = Math.max(last[from], sent);
  }
  return last;
}
