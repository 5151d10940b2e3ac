// Reads the trace of a whole cluster, which the simulator writes (`quorate-sim trace`), and converts it into a
// recording. The module documentation of `testing/sim/src/trace.rs` describes the format. The file may come from
// anywhere, so everything is validated. Each event of the recording corresponds to the event of the trace with the same
// number.

import { KEYFRAME_EVENTS, Recording } from "../run/recording.js";

export const FORMAT = 3;
// The maximum size of a file. The page needs about a second for it. The server has the same limit.
export const TRACE_BYTES_MAX = 16 << 20;
const MEMBERS_MAX = 32;
// A network delivers a frame once, or twice if it duplicates it.
const ARRIVALS_MAX = 2;
// The maximum number of messages that are in transit at the same time. The board draws all of them in each frame.
const IN_TRANSIT_MAX = 5000;
// The maximum number of types of messages. The legend lists all of them.
const KINDS_MAX = 100;
// The maximum length of a text.
const LETTERS_MAX = 100_000;
// The maximum length of a name on the board.
const NAME_LETTERS = 4;
// The number of log entries that are shown.
const CELLS = 12;

const WHAT = "`quorate-sim trace SEED > FILE` writes a trace: the events of a simulated cluster, as JSON.";

const refuse = (name, why) => {
  throw new Error(`${name} cannot be shown: ${why}. ${WHAT}`);
};

export function checkSize(name, bytes) {
  if (bytes > TRACE_BYTES_MAX) refuse(name, `it has ${Math.ceil(bytes / (1 << 20))} MiB, and the maximum is ${TRACE_BYTES_MAX >> 20} MiB`);
}

const isCount = (value) => Number.isSafeInteger(value) && value >= 0;
const isMember = (value) => typeof value === "string" && /^n[0-9a-f]{1,16}$/.test(value);
const isText = (value) => typeof value === "string" && value.length <= LETTERS_MAX;
const isHash = (value) => typeof value === "string" && /^[0-9a-f]{16}$/.test(value);
const isPair = (value) => Array.isArray(value) && value.length === 2 && value.every(isMember);
const arePairs = (value) => Array.isArray(value) && value.length <= MEMBERS_MAX ** 2 && value.every(isPair);

const STATUSES = ["up", "paused", "down", "lost", "removed"];

// The required fields of each type of event.
const FIELDS = {
  story_line: { words: isText },
  consensus: { member: isMember, role: isText, term: isCount, vote: (vote) => vote === null || isMember(vote), commit: isCount, durable: isCount, last: isCount },
  status: { member: isMember, status: (status) => STATUSES.includes(status) },
  links: { cut: arePairs },
  message: { frame: isCount, from: isMember, to: isMember, term: isCount, text: isText, lost_us: (us) => us === undefined || isCount(us) },
  arrives: { frame: isCount, accepted: (accepted) => typeof accepted === "boolean" },
};

// Parses and validates the text of a file.
export function parse(name, text) {
  let trace;
  try {
    trace = JSON.parse(text);
  } catch {
    refuse(name, "it is not JSON");
  }
  if (trace === null || typeof trace !== "object" || Array.isArray(trace) || !("format" in trace)) refuse(name, "it is JSON, but no trace");
  if (trace.format !== FORMAT) refuse(name, `it has format ${JSON.stringify(trace.format)}, and this page needs format ${FORMAT}`);
  const { hash, broken, events, plan, variant = null } = trace;
  const isBreach = broken === null || (isText(broken?.rule) && isText(broken.what) && isCount(broken.at_us));
  const isPlan = typeof plan?.profile === "object" && Number.isFinite(plan.seed) && (variant === null || isText(variant));
  if (!isHash(hash) || !isBreach || !Array.isArray(events) || !isPlan) refuse(name, "it is incomplete");
  let lastUs = 0;
  events.forEach((event, place) => {
    const fields = Object.hasOwn(FIELDS, event?.kind) ? FIELDS[event.kind] : null;
    const wrong = fields && Object.keys(fields).find((field) => !fields[field](event[field]));
    if (!fields) refuse(name, `event ${place + 1} has an unknown type`);
    if (wrong && event[wrong]?.length > LETTERS_MAX) refuse(name, `event ${place + 1} has a text of more than ${LETTERS_MAX} letters`);
    if (wrong) refuse(name, `event ${place + 1} has an invalid value for "${wrong}"`);
    if (!isCount(event.at_us) || event.at_us < lastUs) refuse(name, `event ${place + 1} has an earlier time than the event before it`);
    lastUs = event.at_us;
  });
  return trace;
}

// Removes the names of Rust types from the text of a message.
const plain = (says) =>
  says
    .replace(/LogPosition \{ index: LogIndex\((\d+)\), term: Term\((\d+)\) \}/g, "entry $1 of term $2")
    .replace(/\b[A-Z]\w*\((\w+)\)/g, "$1")
    .replace(/\b[A-Z]\w*\((\w+)\)/g, "$1");

const kindOf = (says) => /^\w{0,40}/.exec(says)[0] || "other";

// Whether a line of the story concerns a client or a watcher.
const isClient = (words) => /^[cw][0-9a-f]+ /.test(words);

// Whether a line of the story describes a fault.
const isFault = (words) => /^(FAULT|AMBUSH|everything is healed|hours pass)/.test(words);

const CELL_STATE = (index, { commit, durable }) => (index <= commit ? "committed" : index <= durable ? "durable" : "tentative");

// The state of a member for the board.
function frameOf(name, status, stand) {
  const gone = !["up", "paused"].includes(status);
  const field = (name, value) => ({ name, value: String(value ?? "none") });
  const view = {
    role: stand && !gone ? stand.role : "",
    term: stand ? `term ${stand.term}${stand.vote ? `, vote ${stand.vote.slice(0, NAME_LETTERS)}` : ""}` : "",
    decided: null,
    // Computed only when it is needed, which is rare.
    get log() {
      if (!stand) return [];
      const first = Math.max(stand.last - CELLS, 0) + 1;
      return Array.from({ length: stand.last - first + 1 }, (_, nth) => ({ at: first + nth, text: String(first + nth), state: CELL_STATE(first + nth, stand) }));
    },
    fields: stand ? [field("voted for", stand.vote), field("committed", stand.commit), field("on disk", stand.durable), field("last entry", stand.last)] : [],
  };
  return { name: name.slice(0, NAME_LETTERS), fullName: name, status, traitor: false, view };
}

// The members in the order in which they first appear.
function membersOf(events) {
  const places = new Map();
  const add = (name) => name !== undefined && !places.has(name) && places.set(name, places.size);
  for (const event of events) {
    [event.member, event.from, event.to].forEach(add);
    for (const pair of event.cut ?? []) pair.forEach(add);
  }
  return places;
}

// For each frame, the events in which it arrives. Each message of a frame arrives in each of them, so their number must
// be small.
function arrivalsOf(name, events) {
  const arrivals = new Map();
  events.forEach(({ kind, frame }, place) => {
    if (kind !== "arrives") return;
    const known = arrivals.get(frame);
    if (known?.length === ARRIVALS_MAX) refuse(name, `frame ${frame} arrives more than ${ARRIVALS_MAX} times`);
    if (known) known.push(place);
    else arrivals.set(frame, [place]);
  });
  return arrivals;
}

class Converter {
  constructor(name, trace) {
    this.name = name;
    this.events = trace.events;
    this.places = membersOf(trace.events);
    this.messages = [];
    this.made = trace.events.map(({ at_us }) => ({ at_us, sort: "event", text: "" }));
    this.lines = [];
    this.linesOfMembers = [];
    this.members = [...this.places.keys()].map((name) => ({ name, status: "absent", stand: null }));
    this.arrivals = arrivalsOf(name, trace.events);
  }

  // The first event at this time or later.
  placeAt(us) {
    let [low, high] = [0, this.events.length];
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.events[middle].at_us < us) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  send(place, event, end, endPlace) {
    const id = this.messages.length;
    this.messages.push({
      kind: kindOf(event.text), from: this.places.get(event.from), to: this.places.get(event.to), sent_us: event.at_us, end,
      // Computed only when it is needed, because the page shows the texts of few messages.
      get text() {
        return plain(event.text).replace(/^\w*/, (kind) => `${kind}, term ${event.term}`);
      },
    });
    (this.made[place].sent ??= []).push(id);
    // Even if a message arrives in the same event, it is shown for a moment.
    const over = Math.max(endPlace, place + 1);
    if (over < this.made.length) (this.made[over].heard ??= []).push(id);
  }

  message(place, event) {
    if (event.lost_us !== undefined) {
      this.send(place, event, { at_us: event.lost_us, lost: true }, this.placeAt(event.lost_us));
      return;
    }
    const arrivals = (this.arrivals.get(event.frame) ?? []).filter((arrival) => arrival > place);
    for (const arrival of arrivals) this.send(place, event, { at_us: this.events[arrival].at_us, lost: !this.events[arrival].accepted }, arrival);
    if (!arrivals.length) this.send(place, event, undefined, Infinity);
  }

  member(place, name) {
    const node = this.places.get(name);
    const { status, stand } = this.members[node];
    Object.assign(this.made[place], { node, now: frameOf(name, status, stand) });
  }

  event(event, place) {
    const made = this.made[place];
    if (event.kind === "story_line") {
      this.lines.push(place);
      if (!isClient(event.words)) this.linesOfMembers.push(place);
      Object.assign(made, { text: event.words, sort: isFault(event.words) ? "act" : "event" });
    } else if (event.kind === "consensus") {
      this.members[this.places.get(event.member)].stand = event;
      this.member(place, event.member);
    } else if (event.kind === "status") {
      this.members[this.places.get(event.member)].status = event.status;
      this.member(place, event.member);
    } else if (event.kind === "links") {
      made.cut = event.cut.map((pair) => pair.map((name) => this.places.get(name)));
    } else if (event.kind === "message") this.message(place, event);
  }

  // The complete state before every KEYFRAME_EVENTS-th event.
  keyframes() {
    const nodes = [...this.places.keys()].map((name) => frameOf(name, "absent", null));
    const [flying, frames] = [new Set(), []];
    let cut = [];
    for (let place = 0; place <= this.made.length; place += 1) {
      if (place % KEYFRAME_EVENTS === 0) frames.push({ nodes: nodes.slice(), cut, in_flight: [...flying] });
      const event = this.made[place];
      for (const id of event?.sent ?? []) flying.add(id);
      for (const id of event?.heard ?? []) flying.delete(id);
      if (flying.size > IN_TRANSIT_MAX) refuse(this.name, `after event ${place + 1}, more than ${IN_TRANSIT_MAX} messages are in transit`);
      if (event?.now) nodes[event.node] = event.now;
      if (event?.cut) cut = event.cut;
    }
    return frames;
  }
}

// Creates the recording of a validated trace. In addition to the fields of every recording, it has the lines of the
// story and a description.
export function record(name, trace) {
  const converter = new Converter(name, trace);
  const count = converter.places.size;
  if (count === 0 || count > MEMBERS_MAX) refuse(name, `it has ${count} members, and there may be 1 to ${MEMBERS_MAX}`);
  trace.events.forEach((event, place) => converter.event(event, place));
  const { made: events, messages, lines, linesOfMembers } = converter;
  if (new Set(messages.map(({ kind }) => kind)).size > KINDS_MAX) refuse(name, `it has more than ${KINDS_MAX} types of messages`);
  const { broken } = trace;
  // The last line of the story reports the broken rule.
  const at = broken && lines.length && trace.events[lines.at(-1)].words.startsWith("BROKEN") ? lines.at(-1) : events.length;
  const outcome = {
    trace: { nodes: count, events, messages, keyframes: converter.keyframes() },
    digest: trace.hash, ended: "quiet", broken, all_broken: broken ? [{ event: at, broken }] : [],
  };
  return Object.assign(new Recording(outcome), { lines, linesOfMembers, about: { name, hash: trace.hash, plan: trace.plan, variant: trace.variant ?? null } });
}
