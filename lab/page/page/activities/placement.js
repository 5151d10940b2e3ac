// The reader moves three replicas between regions. `results` has one run of Raft for each placement, and n0 leads.

import { html, useState } from "../console/parts/html.js";
import { Figure } from "../pictures/clients.js";
import { RegionMap } from "../pictures/ranges.js";
import { duration, nodeName } from "../run/words.js";

// Lets a replica follow the pointer. Calls `onOver` with the region below it, and `onDrop` when the pointer ends there.
function drag(tile, down, { onOver, onDrop }) {
  const below = ({ clientX, clientY }) => document.elementsFromPoint(clientX, clientY).find((one) => one.matches(".node"))?.ariaLabel;
  tile.setPointerCapture(down.pointerId);
  tile.onpointermove = (event) => {
    tile.style.translate = `${event.clientX - down.clientX}px ${event.clientY - down.clientY}px`;
    onOver(below(event));
  };
  tile.onpointerup = tile.onpointercancel = (event) => {
    tile.onpointermove = tile.onpointerup = tile.style.translate = null;
    onOver(null);
    if (event.type === "pointerup" && below(event)) onDrop(below(event));
  };
}

export function Placement({ results }) {
  const [[regions, place], [selected, select], [over, onOver]] = [useState(["Tokyo", "Tokyo", "Ireland"]), useState(0), useState(null)];
  const begin = (event) => {
    if (!event.target.matches(".map .tile")) return;
    const node = regions.findIndex((_, node) => nodeName(node) === event.target.textContent);
    select(node);
    drag(event.target, event, { onOver, onDrop: (region) => place(regions.with(node, region)) });
  };
  const details = (region) => html`<small>${duration(results[`${shown[0]} ${region} ${region}`].latency_us)} from the leader and back</small>
    <button name=${region} onClick=${() => place(regions.with(selected, region))}>Move ${nodeName(selected)} here</button>`;
  const shown = over ? regions.with(selected, over) : regions;
  const needed = shown.find((region, node) => shown.indexOf(region) < node);
  const best = Math.min(...Object.keys(results).filter((choice) => new Set(choice.split(" ")).size === 3).map((choice) => results[choice].latency_us));
  const safe = results[shown.join(" ")].latency_us === best ? "the fastest that survives any region" : "survives the loss of any region";
  return html`<section class="panel placement" onPointerDown=${begin}><div class="pictures">
    <${RegionMap} regions=${regions} leader=${0} isNamed=${(node) => node === selected} details=${details} onSelect=${select} />
    <div role="status"><${Figure} value=${duration(results[shown.join(" ")].latency_us)}>for one write<//>
      <p class="row"><span class="badge ${needed ? "warn" : "good"}">${needed ? `stops if ${needed} fails` : safe}</span></p></div>
  </div></section>`;
}
