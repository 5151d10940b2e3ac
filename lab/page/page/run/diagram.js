// The space-time diagram of a run: a line for each server, time downwards, and an arrow for each message.

import { arrowsOf, lastCauses, namesOf } from "./causes.js";
import { clock } from "./words.js";

// A longer run has several pages.
const ROWS_MAX = 400;
const [ROW, TOP, LEFT, LANE, TEXT] = [20, 44, 100, innerWidth < 800 ? 24 : 58, 780];

function shape(tag, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children);
  return element;
}

const noteLines = ({ rule, what }) => `${rule} breaks: ${what}`.slice(0, 1000).match(/.{1,110}(\s|$)|.{110}/g);

class Diagram {
  constructor(recording) {
    Object.assign(this, { recording, names: namesOf(recording), harm: recording.harm });
    const arrows = arrowsOf(recording);
    this.last = this.harm ? lastCauses(recording, arrows, this.harm) : [];
    this.arrows = arrows.filter(({ sent, ended }) => ended !== undefined && !recording.events[ended].idle && !recording.events[sent].idle);
    this.ends = Map.groupBy(this.arrows, ({ ended }) => ended);
    const starts = new Set(this.arrows.map(({ sent }) => sent));
    // The numbers of the events that have a row.
    this.places = recording.relevant.filter((place) => recording.events[place].text || starts.has(place) || this.ends.has(place) || place + 1 === this.harm?.k);
    this.rows = new Map(this.places.map((place, row) => [place, row]));
  }

  words(place) {
    const { text, said = [], sent = [], node, sort } = this.recording.events[place];
    const who = sort === "act" || node === undefined ? "" : `${this.names[node]} `;
    if (text) return [who + text, ...said].join(" → ");
    const message = this.recording.messages[sent[0]] ?? this.ends.get(place)?.[0].message;
    return message ? `${sent.length ? "sent" : "ends"}: ${message.text}` : "";
  }

  // Draws a page. It needs no style sheet, so that it can be saved.
  draw(first, marked) {
    const style = getComputedStyle(document.documentElement);
    const [card, ink, soft, line, heat, bad, accent] = ["card", "text", "soft", "line", "heat", "bad", "accent"].map((name) => style.getPropertyValue(`--${name}`).trim());
    const places = this.places.slice(first, first + ROWS_MAX);
    const [x, y] = [(node) => LEFT + LANE * node, (place) => TOP + ROW * (this.rows.get(place) - first)];
    const notes = this.harm ? [...this.recording.breaks.flatMap(noteLines), "Orange events and messages have led to it."] : [];
    const [width, bottom] = [x(this.names.length) + TEXT, TOP + ROW * places.length];
    const height = bottom + ROW * (notes.length + 1);
    const svg = shape("svg", { width, height, viewBox: `0 0 ${width} ${height}`, "font-family": "system-ui, sans-serif", "font-size": 12, fill: ink }, shape("rect", { width, height, fill: card }));
    const add = (...parts) => svg.append(shape(...parts));
    this.names.forEach((_, node) => {
      add("path", { d: `M${x(node)} ${TOP - ROW / 2}V${bottom}`, stroke: line, "stroke-width": 2 });
    });
    for (const { from, to, sent, ended, isLost, message } of this.arrows.filter((one) => one.sent <= places.at(-1) && one.ended >= places[0])) {
      const [dx, dy, isCause] = [x(to) - x(from), y(ended) - y(sent), !isLost && ended <= this.last[to]];
      const length = Math.hypot(dx, dy) - (isLost ? 14 : 4);
      const stroke = isCause ? heat : isLost || this.harm ? soft : accent;
      add("g", { transform: `translate(${x(from)} ${y(sent)}) rotate(${(Math.atan2(dy, dx) * 180) / Math.PI})`, stroke, fill: "none", "stroke-width": isCause ? 1.8 : 1, class: isCause ? "cause" : "message" },
        shape("title", {}, message.text), shape("path", { d: `M0 0H${length}`, "stroke-dasharray": isLost ? "2 4" : "none" }),
        shape("path", { d: `M${length} 0${isLost ? "m-3 -3l6 6m0 -6l-6 6" : "m-7 -3l7 3l-7 3"}` }));
    }
    for (const place of places) {
      const { node, at_us: us, sort, said } = this.recording.events[place];
      const [isCause, isBreak, words] = [sort !== "missed" && place <= this.last[node], this.recording.breaks.some(({ k }) => k === place + 1), this.words(place)];
      if (place === marked || isBreak) add("rect", { y: y(place) - ROW / 2, width, height: ROW, fill: isBreak ? bad : accent, opacity: 0.15, class: place === marked ? "marked" : "" });
      if (node !== undefined && sort !== "missed") add("circle", { cx: x(node), cy: y(place), r: isBreak ? 7 : 3.5, fill: isBreak ? bad : isCause ? heat : soft });
      add("text", { x: LEFT - 16, y: y(place) + 4, "text-anchor": "end", fill: soft }, clock(us));
      const look = { fill: isBreak ? bad : isCause || !this.harm ? ink : soft, "font-weight": sort === "act" || said ? 600 : 400 };
      add("text", { x: x(this.names.length - 0.5), y: y(place) + 4, ...look }, shape("title", {}, words), words.length > 115 ? `${words.slice(0, 50).replace(/\S*$/, "")}…${words.slice(-60).replace(/^\S*/, "")}` : words);
    }
    notes.forEach((note, nth) => add("text", { x: 12, y: bottom + ROW * (nth + 1), fill: bad, "font-weight": 600 }, note));
    const names = this.names.map((name, node) => shape("text", { x: x(node), y: ROW, "text-anchor": "middle", "font-weight": 600 }, name));
    add("g", {}, shape("rect", { width, height: 1.5 * ROW, fill: card }), ...names);
    return svg;
  }
}

// Opens a dialog with the diagram at moment `k`.
export function openDiagram(recording, k) {
  const diagram = new Diagram(recording);
  const dialog = document.body.appendChild(Object.assign(document.createElement("dialog"), { className: "diagram", ariaLabel: "Space-time diagram" }));
  dialog.innerHTML = `<form method="dialog"><span></span><button type="button" name="earlier">Earlier</button><button type="button" name="later">Later</button>
    <button type="button" name="broken">Broken rule</button><a download="run.svg">Save as SVG</a><button>Close</button></form><div tabindex="0" autofocus></div>`;
  const [form, box, link] = [...dialog.children, dialog.querySelector("a")];
  const count = diagram.places.length;
  const rowAt = (moment) => diagram.places.findLastIndex((place) => place < moment);
  const show = (from, row) => {
    const first = Math.max(Math.min(from, count - ROWS_MAX), 0);
    const svg = diagram.draw(first, diagram.places[row]);
    box.replaceChildren(svg);
    box.scrollTop = TOP + ROW * (row - first) - box.clientHeight * 0.7;
    URL.revokeObjectURL(link.href);
    link.href = URL.createObjectURL(new Blob([new XMLSerializer().serializeToString(svg)], { type: "image/svg+xml" }));
    const rows = count > ROWS_MAX ? ` Rows ${first + 1} to ${first + ROWS_MAX} of ${count}.` : "";
    form.firstChild.textContent = `Time runs down. ${diagram.arrows.length ? "Arrows are messages, and × marks a lost one." : "No messages were recorded."}${rows}`;
    Object.assign(form.earlier, { hidden: !rows, disabled: first === 0, onclick: () => show(first - ROWS_MAX, first - 1) });
    Object.assign(form.later, { hidden: !rows, disabled: first + ROWS_MAX >= count, onclick: () => show(first + ROWS_MAX, first + ROWS_MAX) });
  };
  const showAt = (moment) => show(rowAt(moment) - ROWS_MAX * 0.75, rowAt(moment));
  Object.assign(form.broken, { hidden: !diagram.harm, onclick: () => showAt(diagram.harm.k) });
  // The names of the servers stay visible.
  box.onscroll = () => box.firstChild.lastChild.setAttribute("transform", `translate(0 ${box.scrollTop})`);
  addEventListener("popstate", () => dialog.close(), { once: true });
  dialog.onclose = () => {
    URL.revokeObjectURL(link.href);
    dialog.remove();
  };
  dialog.showModal();
  showAt(k);
}
