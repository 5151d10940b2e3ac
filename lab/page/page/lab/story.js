// The story next to the board: the events around the current moment, the messages of each event, and the rules that
// broke.

import { byId, keepingFocus, make } from "./panels.js";
import { clock, nodeName, messageText } from "../run/words.js";

// The number of lines before and after the current moment.
const BEFORE = 40;
const AFTER = 12;
// The minimum height of a line, in pixels.
const LINE_HEIGHT = 21;
// The number of lines that two consecutive pages have in common.
const KEPT = 6;

const LOSS_REASONS = { cut: "link cut", down: "process down", act: "dropped by the script", chance: "random loss" };

// Joins consecutive messages with the same text into one line with several receivers.
function groupReceivers(said) {
  const lines = [];
  for (const { to, text } of said) {
    if (lines.at(-1)?.text === text) lines.at(-1).to += ` ${nodeName(to)}`;
    else lines.push({ to: nodeName(to), text });
  }
  return lines;
}

// The messages of an event. The lies of a traitor are marked, and also the messages that it did not send.
function sentLines(recording, sent, keptBack) {
  const said = sent.map((id) => recording.messages[id]).map((message) => ({ to: message.to, text: messageText(message) }));
  const unsaid = keptBack.map(([to, text]) => ({ to, text: `[a lie] no message, instead of: ${text}` }));
  return groupReceivers([...said, ...unsaid]).map(({ to, text }) => `→ ${to}  ${text}`);
}

// The effects of an event, in the same form as in the output of `quorate-lab run`.
function effectLines(recording, event) {
  const gone = event.sort === "missed" ? [] : (event.lost ?? []).map((id) => recording.messages[id]);
  const lost = gone.map(({ to, text, end }) => ({ to, text: `(${LOSS_REASONS[end?.lost] ?? LOSS_REASONS.chance}): ${text}` }));
  return [
    ...(event.said ?? []),
    ...sentLines(recording, event.sent ?? [], event.kept_back ?? []),
    ...groupReceivers(lost).map(({ to, text }) => `lost to ${to} ${text}`),
  ];
}

// The lines of a run: all events, or only those with an effect.
export function linesOf(recording, idle) {
  const describe = (event) => {
    const who = event.sort === "act" || event.node === undefined ? "" : `${nodeName(event.node)}  `;
    const writes = event.persisted ? "  [writes]" : "";
    return { text: `${who}${event.text}${writes}`, more: effectLines(recording, event), act: event.sort === "act" };
  };
  return {
    name: idle ? "all" : "relevant",
    count: idle ? recording.length : recording.relevant.length,
    place: (nth) => (idle ? nth : recording.relevant[nth]),
    before: (k) => (idle ? k : recording.relevantBefore(k)),
    // The latest event is always shown, even if it is idle.
    last: (k) => k - 1,
    time: (us) => clock(us),
    breaks: recording.breaks,
    describe,
  };
}

export class Story {
  // `seek` is a function that goes to a moment.
  constructor(seek) {
    Object.assign(this, { seek, lines: null, recording: null, k: -1, from: null, shownFrom: 0, fill: BEFORE, items: new Map() });
    byId("story-earlier").addEventListener("click", () => this.turnPage(-1));
    byId("story-later").addEventListener("click", () => this.turnPage(1));
    byId("story-began").addEventListener("click", () => seek(this.recording.breaks[0].k));
  }

  // Shows the lines around a moment. If the user has turned the page, it stays until the moment changes.
  show(lines, recording, k, playing) {
    if (this.recording !== recording || this.k !== k || this.lines.name !== lines.name) this.from = null;
    if (this.recording !== recording || this.lines?.name !== lines.name) this.items = new Map();
    Object.assign(this, { lines, recording, k, playing });
    const [first] = lines.breaks;
    byId("story-began").hidden = !first;
    if (first) byId("story-began").textContent = `First broken rule: ${first.rule}, event ${first.k}`;
    this.draw();
  }

  // Shows the next or the previous page.
  turnPage(by) {
    const page = BEFORE + AFTER;
    const most = Math.max(this.lines.count - page, 0);
    this.from = Math.min(Math.max(this.shownFrom + by * (page - KEPT), 0), most);
    this.draw();
    byId("story").scrollTop = by < 0 ? byId("story").scrollHeight : 0;
  }

  draw() {
    const { lines, k } = this;
    const at = lines.before(k);
    // While the run plays, the list only gets as many lines as are visible.
    const before = this.playing ? Math.max(this.fill - Math.min(lines.count - at, AFTER), 1) : BEFORE;
    const from = this.from ?? Math.max(at - Math.min(before, BEFORE), 0);
    const to = Math.min(lines.count, this.from === null ? at + AFTER : from + BEFORE + AFTER);
    const places = [];
    for (let nth = from; nth < to; nth += 1) places.push(lines.place(nth));
    const now = lines.last(k);
    if (this.from === null && now >= 0 && !places.includes(now)) places.splice(at - from, 0, now);
    const items = places.flatMap((place) => [this.itemOf(place, now), ...lines.breaks.filter((broken) => broken.k - 1 === place).map((broken) => this.brokenItem(broken))]);
    const list = byId("story");
    keepingFocus(list, () => this.renew(list, items), ".now button");
    if (this.from === null) this.scrollToNow(list);
    this.shownFrom = from;
    this.showSpan(places, from > 0, to < lines.count);
  }

  // Updates the list. Lines that are already there are reused, so that the browser does not have to lay them out again.
  renew(list, items) {
    const wanted = new Set(items);
    for (const item of [...list.children]) if (!wanted.has(item)) item.remove();
    let next = list.firstChild;
    for (const item of items) {
      if (item === next) next = next.nextSibling;
      else list.insertBefore(item, next);
    }
    this.items = new Map(items.filter(({ place }) => place !== undefined).map((item) => [item.place, item]));
  }

  // Scrolls to the latest event and the rules that it broke.
  scrollToNow(list) {
    // A few lines more than fit, so that the list can grow.
    this.fill = Math.ceil(list.clientHeight / LINE_HEIGHT) + 3;
    const now = list.querySelector(".now");
    if (!now) {
      list.scrollTop = 0;
      return;
    }
    let last = now;
    while (last.nextElementSibling?.dataset.broken) last = last.nextElementSibling;
    const top = now.offsetTop - list.offsetTop;
    const bottom = last.offsetTop + last.offsetHeight - list.offsetTop;
    list.scrollTop = Math.min(top, Math.max(top - list.clientHeight * 0.6, bottom - list.clientHeight));
  }

  // Shows the numbers of the events, and whether there are other pages.
  showSpan(places, before, after) {
    byId("story-span").textContent = places.length ? `events ${places[0] + 1} to ${places.at(-1) + 1} of ${this.recording.length}` : "no events";
    const [earlier, later] = [byId("story-earlier"), byId("story-later")];
    const focused = document.activeElement;
    earlier.disabled = !before;
    later.disabled = !after;
    // If the focused button is disabled now, the other one gets the focus.
    if (focused === earlier && !before) later.focus();
    if (focused === later && !after) earlier.focus();
  }

  // The line of an event. Reuses the existing one.
  itemOf(place, now) {
    const item = this.items.get(place) ?? this.item(place);
    const { act, bad } = item.marks;
    const look = [act && "act", bad && "bad", place === now && "now", place > now && "later"].filter(Boolean).join(" ");
    if (item.className !== look) item.className = look;
    return item;
  }

  item(place) {
    const event = this.recording.events[place];
    const { text, more = [], title = `event ${place + 1}`, act = false, bad = false } = this.lines.describe(event);
    const said = more.map((line) => make("span", { className: "said", textContent: line }));
    const button = make("button", { type: "button", name: String(place), title }, make("time", { textContent: this.lines.time(event.at_us) }), ` ${text}`, ...said);
    button.addEventListener("click", () => this.seek(place + 1));
    return make("li", { place, marks: { act, bad } }, button);
  }

  // The line of a broken rule. It follows the event that broke the rule.
  brokenItem({ rule, kind, what, k, atEnd }) {
    const when = atEnd ? " at the end" : "";
    const text = `✗ ${kind === "promise" ? kind : "internal rule"} ${rule} broke${when}: ${what}`;
    const button = make("button", { type: "button", name: `broken ${rule}`, textContent: text });
    button.addEventListener("click", () => this.seek(k));
    const item = make("li", { className: `bad ${kind}${k > this.k ? " later" : ""}` }, button);
    item.dataset.broken = rule;
    return item;
  }
}
