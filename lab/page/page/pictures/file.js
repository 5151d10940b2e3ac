// The file that a lock protects: its number, and how many updates the file server has written.

import { html } from "../console/parts/html.js";
import { Clients, Figure } from "./clients.js";

// The protocol `lock` keeps the file on this server.
const FILE_SERVER = 1;

export function File(props) {
  const [{ text: sum, at: updates } = { text: 0, at: 0 }] = props.nodes[FILE_SERVER].view.log;
  const isLost = props.all_broken.some(({ event, broken }) => broken.rule === "no-lost-update" && event < props.past.length);
  return html`<div class="beside account"><div class="row">
    <${Figure} kind=${isLost ? "bad" : "good"} value=${sum}>${isLost ? "in the file: an update is lost" : "in the file"}<//>
    <${Figure} value=${updates}>${updates === 1 ? "update" : "updates"} written<//></div><${Clients} ...${props} /></div>`;
}
