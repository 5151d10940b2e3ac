// Replicas on the map of the console, and the way of each write through the sequencer.

import { html } from "../console/parts/html.js";
import { ClusterMap, Legend } from "../console/parts/map.js";
import { duration, leads, nodeName } from "../run/words.js";
import { Figure } from "./clients.js";
import { Groups } from "./groups.js";
import { Entry } from "./tables.js";

const groupOf = (range) => ({ A: 0, B: 1, C: 2, D: 3, E: 4, F: 5 })[range] ?? 3;
const EMPTY = { voters: [], learners: [], joining: [], leaving: [] };

// The ranges of which any server has a replica, in the form of the console's map.
export function rangesOf({ nodes, named }) {
  const replicas = nodes.flatMap(({ view }, node) => (view.replicas ?? []).map((replica) => ({ ...replica, node: nodeName(node) })));
  return [...Map.groupBy(replicas, ({ range }) => range)].sort().map(([id, all]) => {
    const on = (...roles) => all.filter(({ role }) => roles.includes(role)).map(({ node }) => node);
    const { keys } = all.find(({ role }) => role === "leader") ?? all[0];
    return {
      ...EMPTY, id, keys, label: id, title: keys ? `${id}: ${keys}` : id, group: groupOf(id), isNamed: named(id === "sequencer" ? id : `range ${id}`),
      leader: on("leader")[0], voters: on("leader", "follower"), learners: on("learner"),
    };
  });
}

// The recording of the store has no messages, so it uses the map. A run of Multi-Raft uses a board.
export function Ranges(props) {
  const { nodes, run, named } = props;
  const ranges = rangesOf(props);
  const cards = nodes.flatMap(({ status, view }, node) => {
    const [id, isDown] = [nodeName(node), status === "down"];
    // A node that has not joined yet is down, and has no replicas.
    return isDown && !view.replicas ? [] : [{ id, name: id, locality: [], hidden: 0, isDown, state: isDown && "crashed", isNamed: named(id) }];
  });
  const roles = ["leader", "voter", "leaderless", ...(ranges.some(({ learners }) => learners.length) ? ["learner"] : [])];
  const picture = run ? html`<${Groups} ...${props} ranges=${ranges} />` : html`<${ClusterMap} nodes=${cards} ranges=${ranges} />`;
  return html`${picture}<${Legend} roles=${roles} groups=${ranges.map(({ group, title }) => [group, title])} />`;
}

// Draws each region as a node of the map. `regions` has the region of each server, and `leader` is the number of a server.
export function RegionMap({ regions, leader, isNamed, details, onSelect }) {
  const cards = ["Oregon", "Virginia", "Ireland", "Tokyo"].map((id) => ({ id, name: id, locality: [], hidden: 0, details: details(id) }));
  const tiles = regions.map((region, id) => ({
    ...EMPTY, id, label: nodeName(id), title: `${nodeName(id)} in ${region}`, group: 1, voters: [region], leader: id === leader ? region : "another server", isNamed: isNamed(id),
  }));
  return html`<${ClusterMap} nodes=${cards} ranges=${tiles} onSelect=${onSelect} /><${Legend} roles=${["leader", "voter"]} groups=${[]} />`;
}

export function Regions({ regions, nodes, requests, flying, us, named }) {
  const request = requests.at(-1);
  const details = (region) => {
    const one = flying.find(({ to, end }) => regions[to] === region && end);
    return html`<small class="sending">${one && html`message from ${nodeName(one.from)}
      <span class="bar"><i style=${{ width: `${(100 * (us - one.sent_us)) / (one.end.at_us - one.sent_us)}%` }} /></span>`}</small>`;
  };
  return html`<${RegionMap} regions=${regions} leader=${nodes.findIndex(({ view }) => leads(view.role))} isNamed=${(node) => named(nodeName(node))} details=${details} />
    <${Figure} value=${request ? duration(request.tookUs && request.answered ? request.tookUs : (request.answered?.us ?? us) - request.asked.us) : "?"}>for one ${request?.op ?? "write"}<//>`;
}

export function Revisions({ past }) {
  const writes = new Map();
  for (const { text } of past) {
    const [, verb, key, result] = /^(\w+) (key \d+)(?:: (.*))?$/.exec(text) ?? [];
    if (key) writes.set(key, { ...writes.get(key), [verb]: result });
  }
  const entry = (text) => html`<td>${text && html`<${Entry} tone=${groupOf(text.split(" ")[1])}>${text}<//>`}</td>`;
  return html`<div class="revisions"><table class="grid"><tr><th>write</th><th>1. stored by</th><th>2. numbered</th><th>3. client</th></tr>
    ${[...writes].map(([key, { commits, numbers, confirms }]) => html`<tr><th scope="row">${key}</th>${entry(commits)}${entry(numbers)}
      <td><span class="badge ${confirms ? "good" : "warn"}">${confirms ? "confirmed" : "waits"}</span></td></tr>`)}</table></div>`;
}
