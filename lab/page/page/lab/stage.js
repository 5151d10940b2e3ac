// The board: it shows the processes in a circle and the messages between them. The user can cut links with a stroke.

import { Dots, areReadable } from "./dots.js";
import { FreeSpace } from "./labels.js";
import { cellLines, leads, nodeName } from "../run/words.js";

// Each type of message has a color. If there are more types than colors, the others are squares instead of circles.
const HUES = ["#2f7de1", "#d9622b", "#2a9d6f", "#a75bd4", "#c9a100", "#d6457f", "#4fb3c9", "#7d8a99"];
const RADIUS_MAX = 26;
const RADIUS_MIN = 13;
const DOT_RADIUS = 5;
// The distance between a link and the messages on it.
const BESIDE_LINK = 7;
// The size of the cross on a lie.
const LIE_REACH = DOT_RADIUS + 4;
// If there are more messages than this, they are drawn as pixels instead of paths.
const PATHS_MAX = 60;
// The number of steps in which a message fades before it is lost.
const FADES = 20;
// If there are more messages than this, their texts are not shown.
const TEXTS_MAX = 8;
// The amount of text next to a process, the most first: which of the lines for role, term and decision, the length of a
// line, and the number of log entries.
const LEVELS = [
  { lines: [0, 1, 2], letters: 26, cells: 9 },
  { lines: [0, 1, 2], letters: 26, cells: 5 },
  { lines: [0, 1, 2], letters: 26, cells: 3 },
  { lines: [0, 1, 2], letters: 18, cells: 3 },
  { lines: [0, 1, 2], letters: 12, cells: 3 },
  { lines: [0, 2], letters: 26, cells: 3 },
  { lines: [0, 2], letters: 26, cells: 2 },
  { lines: [0, 2], letters: 26, cells: 1 },
  { lines: [0], letters: 26, cells: 0 },
];
const LINE_HEIGHT = 15;
const CELLS_HEIGHT = 28;
// The maximum lengths of a message's text. The second is used if there is no space for the first.
const LENGTHS = [30, 16];
const DRAG_MIN = 8;
// On a narrower board, there is no text to the left and to the right of the circle.
const WIDE = 560;
// If there are more processes than this, a narrow board is higher.
const MANY = 6;
// The distance between a process and its text.
const GAP = 6;
// The space for text above and below the circle: on a wide board, on a narrow board, and if there is no text below.
const TEXT_SPACE = [76, 64, 20];

const FONTS = { first: "600 12.5px system-ui, sans-serif", other: "12px system-ui, sans-serif", cell: "10px system-ui, sans-serif" };

const shortened = (text, max) => (text.length > max ? `${text.slice(0, max - 1)}…` : text);

// Breaks a text into two lines if it is longer than `max`.
function wrapped(text, max) {
  const at = text.lastIndexOf(" ", max);
  if (text.length <= max || at <= 0) return [shortened(text, max)];
  return [text.slice(0, at), shortened(text.slice(at + 1), max)];
}

// The text of a message on the board. For a lie, it shows the changed words first.
function shortText({ text, lie, instead }) {
  if (!lie) return text;
  return instead ? `${instead.said}, not ${instead.truth}` : `repeated: ${text}`;
}

// Whether the text of a process is above or below it, and not at its side.
const isUpright = (angle) => Math.abs(Math.cos(angle)) <= 0.35;

// The explanations of cut links for the legend.
const CUTS = [
  ["both", "link cut"],
  ["one", "link cut in one direction: messages from the red end are lost"],
];

// The kinds of cut links that occur in a run. Cuts at the same time belong together, so only the last state counts.
function cutsIn({ events }) {
  const looks = new Set();
  const changes = events.filter((event) => event.cut);
  changes.forEach(({ at_us, cut }, nth) => {
    if (changes[nth + 1]?.at_us === at_us) return;
    const links = new Set(cut.map(([from, to]) => `${from}>${to}`));
    for (const [from, to] of cut) looks.add(links.has(`${to}>${from}`) ? "both" : "one");
  });
  return CUTS.filter(([look]) => looks.has(look));
}

// The explanations of log entries for the legend.
const CELLS = [
  ["tentative", "entry in memory"],
  ["durable", "entry on disk"],
  ["committed", "entry committed"],
];

// An item of the legend: a sample and its meaning.
const legendItem = (kind) => ([look, text]) => {
  const item = document.createElement("li");
  const sample = document.createElement("i");
  sample.className = `${kind} ${look}`;
  item.append(sample, text);
  return item;
};

// The path of the messages from one process to another. It is to the right of the link, so that messages in opposite
// directions do not overlap.
function pathBeside(from, to) {
  const [right, down] = [to.x - from.x, to.y - from.y];
  const length = Math.hypot(right, down) || 1;
  return { x: from.x - (down / length) * BESIDE_LINK, y: from.y + (right / length) * BESIDE_LINK, right, down };
}

const hasLog = ({ events }) => events.some((event) => event.now?.view.log.length);

export class Stage {
  constructor({ board, canvas, nodes, legend }, handlers) {
    Object.assign(this, { board, canvas, nodesBox: nodes, legend, handlers });
    // The canvas covers everything below it.
    this.context = canvas.getContext("2d", { alpha: false });
    this.dots = new Dots(LIE_REACH + 1);
    this.pathsMax = areReadable() ? PATHS_MAX : Infinity;
    // The arguments of the latest call of `draw`.
    this.drawn = null;
    this.buttons = [];
    this.places = [];
    this.paths = [];
    this.radius = RADIUS_MAX;
    this.space = null;
    this.kinds = new Map();
    this.blocks = new WeakMap();
    this.stroke = null;
    this.selected = null;
    this.readColors();
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () => this.readColors());
    new ResizeObserver(() => this.resize()).observe(board);
    this.watchRatio();
    this.listen();
    this.resize();
  }

  readColors() {
    const style = getComputedStyle(document.documentElement);
    const color = (name) => style.getPropertyValue(`--${name}`).trim();
    this.colors = Object.fromEntries(["text", "soft", "link", "bad", "good", "line", "card", "accent"].map((name) => [name, color(name)]));
    this.dots.clearPictures();
    this.dirty = true;
  }

  // Watches whether the user zooms, or moves the window to another screen.
  watchRatio() {
    const same = matchMedia(`(resolution: ${devicePixelRatio}dppx)`);
    const changed = () => {
      this.resize();
      this.watchRatio();
    };
    same.addEventListener("change", changed, { once: true });
  }

  // A resized canvas is empty, so everything is drawn again immediately.
  resize() {
    const { clientWidth: width, clientHeight: height } = this.board;
    const ratio = devicePixelRatio || 1;
    this.canvas.width = Math.round(width * ratio);
    this.canvas.height = Math.round(height * ratio);
    this.context.setTransform(ratio, 0, 0, ratio, 0, 0);
    this.width = width;
    this.height = height;
    this.dots.resize(this.canvas.width, this.canvas.height, ratio);
    this.arrange();
    if (this.drawn) this.draw(...this.drawn);
    else this.drawLinks(this.context, new Set());
    this.dirty = true;
  }

  // Prepares the board for a new run.
  show(recording, count) {
    this.drawn = null;
    const before = [...this.kinds.keys()].join();
    this.kinds.clear();
    for (const message of recording.messages) {
      const nth = this.kinds.size;
      if (!this.kinds.has(message.kind)) this.kinds.set(message.kind, { nth, color: HUES[nth % HUES.length], square: nth >= HUES.length });
    }
    if ([...this.kinds.keys()].join() !== before) this.dots.clearPictures();
    this.legend.replaceChildren(
      ...[...this.kinds].map(([kind, { color, square }]) => {
        const item = document.createElement("li");
        const dot = document.createElement("i");
        dot.style.background = color;
        dot.classList.toggle("square", square);
        item.append(dot, kind);
        return item;
      }),
      ...cutsIn(recording).map(legendItem("cut")),
    );
    if (hasLog(recording)) this.legend.append(...CELLS.map(legendItem("cell")));
    if (recording.messages.some((message) => message.lie)) {
      const item = document.createElement("li");
      item.textContent = "\u2715 a lie of a traitor";
      this.legend.append(item);
    }
    if (this.buttons.length !== count) {
      this.buttons = Array.from({ length: count }, (_, node) => this.button(node));
      this.nodesBox.replaceChildren(...this.buttons);
      this.arrange();
    }
    this.dirty = true;
  }

  button(node) {
    const button = document.createElement("button");
    button.type = "button";
    button.textContent = nodeName(node);
    button.dataset.node = node;
    button.addEventListener("click", () => {
      if (!this.dragged) this.handlers.select(node);
    });
    button.addEventListener("pointerdown", (event) => this.begin(event, node));
    return button;
  }

  arrange() {
    this.dots.clearPictures();
    const count = this.buttons.length;
    const wide = this.width > WIDE;
    this.board.classList.toggle("many", count > MANY);
    const angles = this.buttons.map((_, node) => (2 * Math.PI * node) / count - Math.PI / 2);
    const beside = RADIUS_MAX + TEXT_SPACE[wide ? 0 : 1];
    // A circle of three or five processes extends less far down than up. The radius uses the whole height nevertheless.
    const down = count > 1 ? Math.max(...angles.map(Math.sin)) : 1;
    // On a wide board, a process only has text below it if it is at the very bottom.
    const nothing = wide && count > 1 && angles.every((angle) => Math.sin(angle) < 0 || !isUpright(angle));
    const below = nothing ? RADIUS_MAX + TEXT_SPACE[2] : beside;
    const radiusY = Math.max(this.height - beside - below, 0) / (1 + down);
    const radiusX = wide ? this.width * 0.28 : this.width * (count > MANY ? 0.5 : 0.33) - (count > MANY ? RADIUS_MAX + GAP : 0);
    this.centre = { x: this.width / 2, y: beside + radiusY };
    const at = (angle) => ({ x: this.centre.x + radiusX * Math.cos(angle), y: this.centre.y + (count > 1 ? radiusY * Math.sin(angle) : 0), angle });
    this.places = angles.map(at);
    const chords = this.places.map((place, node) => {
      const next = this.places[(node + 1) % count];
      return Math.hypot(next.x - place.x, next.y - place.y);
    });
    this.paths = this.places.map((from) => this.places.map((to) => pathBeside(from, to)));
    this.radius = count > 1 ? Math.min(Math.max(Math.min(...chords) * 0.36, RADIUS_MIN), RADIUS_MAX) : RADIUS_MAX;
    this.nodesBox.style.setProperty("--size", `${2 * this.radius}px`);
    this.buttons.forEach((button, node) => {
      button.style.left = `${this.places[node].x}px`;
      button.style.top = `${this.places[node].y}px`;
    });
    this.dirty = true;
  }

  select(node) {
    this.selected = node;
    this.buttons.forEach((button, other) => button.setAttribute("aria-pressed", String(other === node)));
  }

  // Updates the buttons of the processes. They also describe the state for screen readers.
  updateButtons(state) {
    state.nodes.forEach((frame, node) => {
      const button = this.buttons[node];
      if (!button || button.frame === frame) return;
      button.frame = frame;
      const name = frame.name ?? nodeName(node);
      if (button.textContent !== name) button.textContent = name;
      const { role, term } = frame.view;
      const look = [frame.status.replace(" ", "-"), frame.traitor ? "traitor" : "", ["up", "paused"].includes(frame.status) && leads(role) ? "lead" : ""].join(" ");
      const parts = [frame.fullName ?? name, frame.status, frame.traitor ? "traitor" : "", role, term];
      const label = parts.filter(Boolean).join(", ");
      // Assign only changed values, because each assignment causes a new layout.
      if (button.className !== look) button.className = look;
      if (button.getAttribute("aria-label") !== label) button.setAttribute("aria-label", label);
    });
  }

  draw(state, us, recording) {
    this.drawn = [state, us, recording];
    this.updateButtons(state);
    this.space = new FreeSpace(this.width, this.height, this.places.map(({ x, y }) => ({ x, y, radius: this.radius })));
    const texts = this.drawMessages(state, us, recording);
    this.drawBeside(state);
    this.drawTexts(texts);
    this.drawStroke();
    this.dirty = false;
  }

  // Draws the background with the links. It covers the whole canvas.
  drawLinks(context, cut) {
    context.fillStyle = this.colors.card;
    // One pixel more, because the last pixel of the page may be incomplete.
    context.fillRect(0, 0, this.width + 1, this.height + 1);
    for (let from = 0; from < this.places.length; from += 1) {
      for (let to = from + 1; to < this.places.length; to += 1) {
        const there = cut.has(`${from}>${to}`);
        const back = cut.has(`${to}>${from}`);
        const [a, b] = [this.places[from], this.places[to]];
        if (there && back) this.drawCut(context, a, b, 1);
        else if (there) this.drawCut(context, a, b, 0.5);
        else if (back) this.drawCut(context, b, a, 0.5);
        else this.line(context, a, b, this.colors.link, 1);
      }
    }
  }

  line(context, a, b, color, alpha, dash = []) {
    context.beginPath();
    context.moveTo(a.x, a.y);
    context.lineTo(b.x, b.y);
    context.setLineDash(dash);
    context.strokeStyle = color;
    context.globalAlpha = alpha;
    // Thinner diagonal lines would look pale.
    context.lineWidth = 1.5;
    context.stroke();
    context.setLineDash([]);
    context.globalAlpha = 1;
  }

  // Draws a cut link with a bar in the middle. If the link is cut in one direction only, the half of the cut direction
  // is red, and an arrow shows the direction that still works.
  drawCut(context, from, to, part) {
    const middle = { x: (from.x + to.x) / 2, y: (from.y + to.y) / 2 };
    this.line(context, from, part === 1 ? to : middle, this.colors.bad, 0.8, [3, 7]);
    if (part < 1) {
      this.line(context, to, middle, this.colors.soft, 0.9);
      this.arrow(context, to, middle);
    }
    this.bar(context, from, to, middle);
  }

  bar(context, from, to, { x, y }) {
    const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
    const [dx, dy] = [(-(to.y - from.y) / length) * 9, ((to.x - from.x) / length) * 9];
    context.beginPath();
    context.moveTo(x - dx, y - dy);
    context.lineTo(x + dx, y + dy);
    context.strokeStyle = this.colors.bad;
    context.lineWidth = 3;
    context.stroke();
  }

  // Draws an arrowhead in the middle between two points.
  arrow(context, from, to) {
    const [x, y] = [(from.x + to.x) / 2, (from.y + to.y) / 2];
    const length = Math.hypot(to.x - from.x, to.y - from.y) || 1;
    const [dx, dy] = [(to.x - from.x) / length, (to.y - from.y) / length];
    context.beginPath();
    context.moveTo(x + dx * 7, y + dy * 7);
    context.lineTo(x - dx * 5 - dy * 6, y - dy * 5 + dx * 6);
    context.lineTo(x - dx * 5 + dy * 6, y - dy * 5 - dx * 6);
    context.closePath();
    context.fillStyle = this.colors.soft;
    context.fill();
  }

  drawMessages(state, us, recording) {
    const few = state.flying.size <= TEXTS_MAX;
    const pixels = state.flying.size > this.pathsMax;
    const links = (context) => this.drawLinks(context, state.cut);
    if (pixels) this.dots.begin(state.cut, links);
    else links(this.context);
    const texts = [];
    for (const id of state.flying) {
      const message = recording.messages[id];
      if (message.from === message.to) continue;
      const way = this.paths[message.from]?.[message.to];
      if (!way) continue;
      const endUs = message.end ? message.end.at_us : Math.max(recording.endUs, us) + 1;
      const part = Math.min(Math.max((us - message.sent_us) / Math.max(endUs - message.sent_us, 1), 0), 1);
      const [x, y] = [way.x + way.right * part, way.y + way.down * part];
      const faded = message.end?.lost ? Math.round(0.75 * part * FADES) : null;
      if (pixels) this.dots.add(x, y, this.lookOf(message, faded), (context) => this.drawDot(context, message, faded));
      else this.drawDotAt(x, y, message, faded);
      // Near the two processes, texts of several messages would overlap.
      if (few) texts.push({ x, y, text: part > 0.12 && part < 0.9 ? shortText(message) : "" });
    }
    if (pixels) this.dots.end(this.context);
    return texts;
  }

  // A number for the appearance of a message.
  lookOf({ kind, lie }, faded) {
    const { nth } = this.kinds.get(kind);
    return (nth * (FADES + 2) + (faded ?? -1) + 1) * 2 + (lie ? 1 : 0);
  }

  drawDotAt(x, y, message, faded) {
    const context = this.context;
    context.translate(x, y);
    this.drawDot(context, message, faded);
    context.translate(-x, -y);
  }

  // Draws a message at 0, 0. If the message will be lost, it is a fading ring.
  drawDot(context, { kind, lie }, faded) {
    const { color, square } = this.kinds.get(kind);
    context.globalAlpha = 1 - (faded ?? 0) / FADES;
    context.beginPath();
    if (square) context.rect(-DOT_RADIUS, -DOT_RADIUS, 2 * DOT_RADIUS, 2 * DOT_RADIUS);
    else context.arc(0, 0, DOT_RADIUS, 0, 2 * Math.PI);
    if (faded === null) {
      context.fillStyle = color;
      context.fill();
    } else {
      context.strokeStyle = this.colors.bad;
      context.lineWidth = 2;
      context.stroke();
    }
    if (lie) this.strike(context);
    context.globalAlpha = 1;
  }

  // Draws a cross on a lie.
  strike(context) {
    context.beginPath();
    context.moveTo(-LIE_REACH, -LIE_REACH);
    context.lineTo(LIE_REACH, LIE_REACH);
    context.moveTo(-LIE_REACH, LIE_REACH);
    context.lineTo(LIE_REACH, -LIE_REACH);
    context.strokeStyle = this.colors.bad;
    context.lineWidth = 2;
    context.stroke();
  }

  // Draws the texts of messages next to them: towards the center of the board if there is space, or else on the other
  // side, or not at all.
  drawTexts(texts) {
    const context = this.context;
    context.font = "12px system-ui, sans-serif";
    context.textBaseline = "middle";
    context.textAlign = "left";
    context.fillStyle = this.colors.text;
    for (const { x, y } of texts) this.space.circles.push({ x, y, radius: DOT_RADIUS });
    for (const { x, y, text } of texts) {
      for (const shown of new Set(LENGTHS.map((max) => shortened(text, max)))) {
        const width = context.measureText(shown).width;
        const [right, left] = [x + 9, x - 9 - width];
        const sides = x > this.width / 2 ? [left, right] : [right, left];
        const boxes = sides.flatMap((from) => [y - 9, y + 9].map((middle) => ({ left: from, top: middle - 7, right: from + width, bottom: middle + 7 })));
        const box = text && this.space.take(boxes);
        if (!box) continue;
        context.fillText(shown, box.left, box.top + 7);
        break;
      }
    }
  }

  // Draws role, term and log of the processes outside the circle. All processes get the same amount of text, as much as
  // fits. If even the smallest amount does not fit for all, each process gets as much as there is space for.
  drawBeside(state) {
    const all = this.places.map((place, node) => ({ place, frame: state.nodes[node] })).filter(({ frame }) => frame);
    const before = this.space.taken.length;
    for (const level of LEVELS) {
      const blocks = all.map(({ frame }) => this.blockOf(frame, level));
      const boxes = [];
      for (const [nth, block] of blocks.entries()) {
        const box = this.space.take(this.spots(all[nth].place, block).slice(0, 1));
        if (!box) break;
        boxes.push(box);
      }
      if (boxes.length === all.length) return blocks.forEach((block, nth) => this.write(block, boxes[nth]));
      this.space.taken.length = before;
    }
    for (const { place, frame } of all) {
      for (const level of LEVELS) {
        const block = this.blockOf(frame, level);
        const box = this.space.take(this.spots(place, block));
        if (!box) continue;
        this.write(block, box);
        break;
      }
    }
  }

  // The text of a process. It is reused until the state changes.
  blockOf(frame, level) {
    let blocks = this.blocks.get(frame);
    if (!blocks) this.blocks.set(frame, (blocks = new Map()));
    if (!blocks.has(level)) blocks.set(level, this.block(frame, level));
    return blocks.get(level);
  }

  // Computes the lines of a text and their size.
  block(frame, level) {
    const context = this.context;
    const { role, term, decided, log } = frame.view;
    const first = (frame.status === "up" ? role : frame.status) || term;
    const traitor = frame.lies ? "traitor" : frame.traitor ? "was a traitor" : "";
    const known = [[traitor, first].filter(Boolean).join(", "), first === term ? "" : term, decided ? `decided ${decided}` : ""];
    const parts = level.lines.map((line) => known[line]).filter(Boolean).map((line) => wrapped(line, level.letters));
    const lines = parts.flat();
    const bold = parts[0]?.length ?? 0;
    const widths = lines.map((line, nth) => {
      context.font = nth < bold ? FONTS.first : FONTS.other;
      return context.measureText(line).width;
    });
    const cells = level.cells ? log.slice(-level.cells) : [];
    context.font = FONTS.cell;
    const cellWidths = cells.map((cell) => Math.max(...cellLines(cell).map((line) => context.measureText(line).width + 8), 16));
    const more = cells.length > 0 && log.length > cells.length;
    const cellsWidth = cellWidths.reduce((sum, width) => sum + width, 0) + (more ? 12 : 0);
    const height = lines.length * LINE_HEIGHT + (cells.length ? CELLS_HEIGHT : 0);
    return { lines, widths, bold, cells, cellWidths, cellsWidth, more, width: Math.max(cellsWidth, ...widths), height };
  }

  // The possible positions of a text, the best one first.
  spots({ x, y, angle }, { width, height }) {
    const beside = this.radius + GAP;
    const above = this.space.centred(x, y - beside - height, width, height);
    const below = this.space.centred(x, y + beside, width, height);
    const cos = Math.cos(angle);
    if (this.width <= WIDE || isUpright(angle)) return Math.sin(angle) < 0 ? [above, below] : [below, above];
    const left = cos > 0 ? x + beside + 4 : x - beside - 4 - width;
    const box = { left, top: y - height / 2, right: left + width, bottom: y + height / 2, side: Math.sign(cos) };
    return [box, above, below];
  }

  write(block, box) {
    const context = this.context;
    const middle = (box.left + box.right) / 2;
    const from = (width) => (box.side > 0 ? box.left : box.side < 0 ? box.right - width : middle - width / 2);
    context.textBaseline = "middle";
    context.textAlign = "left";
    block.lines.forEach((line, nth) => {
      context.font = nth < block.bold ? FONTS.first : FONTS.other;
      context.fillStyle = nth < block.bold ? this.colors.text : this.colors.soft;
      context.fillText(line, from(block.widths[nth]), box.top + (nth + 0.5) * LINE_HEIGHT);
    });
    if (block.cells.length) this.drawCells(block, from(block.cellsWidth), box.bottom - 13);
  }

  drawCells({ cells, cellWidths, more }, left, y) {
    const context = this.context;
    context.font = FONTS.cell;
    if (more) {
      context.fillStyle = this.colors.soft;
      context.fillText("…", left, y);
      left += 12;
    }
    cells.forEach((cell, nth) => {
      const width = cellWidths[nth];
      // The background hides the links behind the cell.
      context.fillStyle = this.colors.card;
      context.fillRect(left, y - 12, width - 2, 24);
      if (cell.state === "committed") {
        context.fillStyle = this.colors.good;
        context.globalAlpha = 0.3;
        context.fillRect(left, y - 12, width - 2, 24);
        context.globalAlpha = 1;
      }
      context.strokeStyle = cell.state === "committed" ? this.colors.good : this.colors.soft;
      context.setLineDash(cell.state === "tentative" ? [2, 2] : []);
      context.lineWidth = 1;
      context.strokeRect(left, y - 12, width - 2, 24);
      context.setLineDash([]);
      context.fillStyle = this.colors.text;
      cellLines(cell).forEach((line, nth, all) => context.fillText(line, left + 3, y + 6 + 11 * (nth - all.length / 2)));
      left += width;
    });
  }

  drawStroke() {
    if (!this.stroke || !this.dragged) return;
    const { x0, y0, x1, y1 } = this.stroke;
    const context = this.context;
    context.beginPath();
    context.moveTo(x0, y0);
    context.lineTo(x1, y1);
    context.strokeStyle = this.colors.accent;
    context.lineWidth = 2;
    context.setLineDash([6, 4]);
    context.stroke();
    context.setLineDash([]);
  }

  listen() {
    this.canvas.addEventListener("pointerdown", (event) => this.begin(event, null));
    addEventListener("pointermove", (event) => this.move(event));
    addEventListener("pointerup", (event) => this.end(event));
    addEventListener("pointercancel", () => {
      this.stroke = null;
      this.dirty = true;
    });
  }

  point(event) {
    const box = this.canvas.getBoundingClientRect();
    return { x: event.clientX - box.left, y: event.clientY - box.top };
  }

  begin(event, node) {
    if (event.button > 0) return;
    const { x, y } = this.point(event);
    this.stroke = { node, x0: x, y0: y, x1: x, y1: y };
    this.dragged = false;
  }

  move(event) {
    if (!this.stroke) return;
    const { x, y } = this.point(event);
    Object.assign(this.stroke, { x1: x, y1: y });
    this.dragged ||= Math.hypot(x - this.stroke.x0, y - this.stroke.y0) > DRAG_MIN;
    this.dirty = true;
  }

  end(event) {
    const stroke = this.stroke;
    this.stroke = null;
    this.dirty = true;
    if (!stroke || !this.dragged) return;
    // The browser may report a click after a stroke. It must be ignored.
    setTimeout(() => {
      this.dragged = false;
    });
    if (stroke.node === null) {
      const crossed = this.crossed(stroke);
      if (crossed.length) this.handlers.cut(crossed);
      return;
    }
    const to = this.nodeAt(this.point(event));
    if (to !== null && to !== stroke.node) this.handlers.link(stroke.node, to, event.shiftKey);
  }

  nodeAt({ x, y }) {
    const found = this.places.findIndex((place) => Math.hypot(place.x - x, place.y - y) <= this.radius + 6);
    return found < 0 ? null : found;
  }

  // The links that a stroke crosses.
  crossed({ x0, y0, x1, y1 }) {
    const turn = (ax, ay, bx, by, cx, cy) => Math.sign((bx - ax) * (cy - ay) - (by - ay) * (cx - ax));
    const pairs = [];
    for (let from = 0; from < this.places.length; from += 1) {
      for (let to = from + 1; to < this.places.length; to += 1) {
        const [a, b] = [this.places[from], this.places[to]];
        const across = turn(x0, y0, x1, y1, a.x, a.y) !== turn(x0, y0, x1, y1, b.x, b.y);
        const within = turn(a.x, a.y, b.x, b.y, x0, y0) !== turn(a.x, a.y, b.x, b.y, x1, y1);
        if (across && within) pairs.push([from, to]);
      }
    }
    return pairs;
  }
}
