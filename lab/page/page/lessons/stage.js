// The pictures of a caption, which play the parts of its runs.

import { html, useLayoutEffect, useState } from "../console/parts/html.js";
import { Board } from "../pictures/board.js";
import { Account, Clients, Latencies, Members, Writes } from "../pictures/clients.js";
import { Clocks } from "../pictures/clocks.js";
import { File } from "../pictures/file.js";
import { History } from "../pictures/history.js";
import { RunNote } from "../pictures/notes.js";
import { Ranges, Regions, Revisions } from "../pictures/ranges.js";
import { Heard, Keys, Logs, Promises } from "../pictures/tables.js";
import { pack } from "../run/api.js";
import { openDiagram } from "../run/diagram.js";
import { ENGINE } from "../run/engine.js";

export const PICTURES = {
  board: Board, logs: Logs, heard: Heard, promises: Promises, clocks: Clocks, members: Members,
  clients: Clients, writes: Writes, account: Account, ranges: Ranges, regions: Regions, revisions: Revisions,
  latencies: Latencies, keys: Keys, history: History, file: File,
};

// `onNode(name)` returns what a click on that server does, if anything.
export function Stage({ panels, phase, text, onEnd, onNode, tools }) {
  const [part, setPart] = useState(0);
  useLayoutEffect(() => {
    if (phase !== "playing") return undefined;
    const ms = matchMedia("(prefers-reduced-motion)").matches ? 0 : Math.max(...panels.map(({ pace }) => pace.ms));
    const began = performance.now();
    let request = requestAnimationFrame(function frame() {
      const passed = performance.now() - began;
      if (passed >= ms) return onEnd();
      setPart(passed / ms);
      request = requestAnimationFrame(frame);
    });
    return () => {
      cancelAnimationFrame(request);
      setPart(0);
    };
  }, [panels, phase]);
  return panels.map(({ run, scene, start, stop, pace }) => {
    const moment = { asking: start, told: stop }[phase] ?? pace.moment(part);
    const props = scene.at(moment, text);
    return html`<section class="panel" data-run=${run} data-k=${moment.k}>
      <h2>${props.title}</h2>
      <${RunNote} ...${props} />
      <div class="pictures">${props.pictures.map((name) => html`<${PICTURES[name]} ...${props} onNode=${onNode} />`)}</div>
      <footer>${tools(scene, moment)}</footer>
    </section>`;
  });
}

export function RunTools({ scene: { recording, recorded: { run } }, k }) {
  const fork = async () => location.assign(`lab.html#run=${await pack(run)}&k=${k}`);
  return html`<button class="plain" name="diagram" onClick=${() => openDiagram(recording, k)}>Diagram</button>
    ${ENGINE && run && html`<button class="plain" name="fork" onClick=${fork}>Change this run</button>`}`;
}
