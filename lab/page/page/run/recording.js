// The recording of a run. It can return the state at any moment.

export const KEYFRAME_EVENTS = 500;
// If the wanted moment is more than this many events ahead, it is faster to begin at a keyframe.
const STEPS_MAX = KEYFRAME_EVENTS;

export class Recording {
  // `rules` are the rules of the protocol. Without them, a broken rule counts as a promise unless it names its kind.
  constructor(outcome, rules = null) {
    this.outcome = outcome;
    this.events = outcome.trace.events;
    this.messages = outcome.trace.messages;
    this.keyframes = outcome.trace.keyframes;
    this.endUs = this.events.length ? this.events[this.events.length - 1].at_us : 0;
    this.state = null;
    this.breaks = outcome.all_broken.map((first) => this.breakOf(first, rules));
    // The numbers of the events that had an effect, or in which a rule broke.
    const broke = new Set(this.breaks.map(({ k }) => k - 1));
    this.relevant = [];
    this.events.forEach((event, place) => {
      if (!event.idle || broke.has(place)) this.relevant.push(place);
    });
    this.waitForStart();
  }

  // The first violation of a rule. `k` is the first moment at which it is visible. Violations that were found at the
  // end of the run become visible with the last event.
  breakOf({ event, kind: given, broken: { rule, what } }, rules) {
    const kind = rules ? (rules.find(({ name }) => name === rule)?.kind ?? "mechanism") : (given ?? "promise");
    return { rule, what, kind, event, k: Math.min(event + 1, this.length), atEnd: event >= this.length && rule !== "assertion" };
  }

  // The most important violation: the one that ended the run, or else the first broken promise, or else the first
  // violation.
  get harm() {
    const ended = this.breaks.find(({ rule }) => rule === this.outcome.broken?.rule);
    return ended ?? this.breaks.find(({ kind }) => kind === "promise") ?? this.breaks[0];
  }

  // Before its first step, a process is shown as "not started", and not as "down".
  waitForStart() {
    const nodes = this.keyframes[0]?.nodes ?? [];
    const starts = new Set(this.events.slice(0, nodes.length).filter(({ sort }) => sort === "began").map(({ node }) => node));
    nodes.forEach((frame, node) => {
      if (frame.status === "down" && starts.has(node)) nodes[node] = { ...frame, status: "not started" };
    });
  }

  // The number of these events among the first k events.
  relevantBefore(k) {
    let low = 0;
    let high = this.relevant.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.relevant[middle] < k) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  get length() {
    return this.events.length;
  }

  // The time of the k-th event.
  timeOf(k) {
    return k > 0 ? this.events[Math.min(k, this.length) - 1].at_us : 0;
  }

  // The number of events up to a time.
  countAt(us) {
    let low = 0;
    let high = this.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.events[middle].at_us <= us) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  // The state after k events. Every call returns the same object.
  at(k) {
    const state = this.state;
    if (!state || k < state.k || k - state.k > STEPS_MAX) this.load(k);
    while (this.state.k < k) this.step(this.state, this.events[this.state.k]);
    return this.state;
  }

  load(k) {
    const nth = Math.max(Math.min(Math.floor(k / KEYFRAME_EVENTS), this.keyframes.length - 1), 0);
    const frame = this.keyframes[nth] ?? { nodes: [], cut: [], in_flight: [] };
    this.state = {
      k: nth * KEYFRAME_EVENTS,
      nodes: frame.nodes.slice(),
      cut: new Set(frame.cut.map(([from, to]) => `${from}>${to}`)),
      flying: new Set(frame.in_flight),
    };
  }

  step(state, event) {
    for (const id of event.sent ?? []) state.flying.add(id);
    for (const id of event.lost ?? []) state.flying.delete(id);
    for (const id of event.heard ?? []) state.flying.delete(id);
    if (event.message !== undefined) state.flying.delete(event.message);
    if (event.now) state.nodes[event.node] = event.now;
    if (event.cut) state.cut = new Set(event.cut.map(([from, to]) => `${from}>${to}`));
    state.k += 1;
  }

  // The violation of a rule within the first k events, if there is one.
  brokenAt(rule, k) {
    return this.breaks.find((broken) => broken.rule === rule && broken.k <= k);
  }
}
