// The reader crashes servers of three groups. `results` has one run of Raft for each size and number of crashes.

import { html, useState } from "../console/parts/html.js";
import { Costs, Figure } from "../pictures/clients.js";
import { nodeName } from "../run/words.js";

function Group({ size, results }) {
  const [crashed, setCrashed] = useState(Array(size).fill(false));
  const count = crashed.filter(Boolean).length;
  const works = results[`${size} ${count}`].latency_us !== null;
  const server = (isDown, node) => html`<button class="member ${isDown ? "down" : ""}" aria-pressed=${isDown} aria-label="Crash ${nodeName(node)} of ${size}"
    onClick=${() => setCrashed(crashed.with(node, !isDown))}>${nodeName(node)}</button>`;
  return html`<section class="panel"><h2>${size} servers</h2><div class="pictures">
    <div class="row">${crashed.map(server)}</div>
    <${Costs} size=${size} messages=${results[`${size} 0`].messages} />
    <div class="row" role="status"><${Figure} kind=${works ? "good" : "bad"} value=${works ? "Writes work" : "Stopped"}>with ${size - count} of ${size}<//></div>
  </div></section>`;
}

export const Failures = ({ results }) => html`<div class="stage of-3">${[3, 5, 7].map((size) => html`<${Group} size=${size} results=${results} />`)}</div>`;
