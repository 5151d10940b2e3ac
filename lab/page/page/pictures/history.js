// The history of one value: each request as a bar from its start to its answer, and the moment at which it has taken effect.

import { html } from "../console/parts/html.js";
import { duration, nodeName } from "../run/words.js";
import { Entry } from "./tables.js";

const REQUESTS_MAX = 4;
const SPAN_US_MIN = 60_000;
const EMPTY = "empty";

// Each value with the time during which it is the latest committed one. A leader applies an entry when it commits it.
function periodsOf(past, us) {
  const periods = [{ value: EMPTY, from: 0 }];
  let latest = 0;
  for (const { said = [], at_us: from } of past) {
    for (const line of said.filter((one) => one.startsWith("applies"))) {
      const index = Number(/entry (\d+)/.exec(line)[1]);
      const [value] = /\bv\d+/.exec(line) ?? [];
      if (value && index > latest) periods.push({ value, from, index });
      latest = Math.max(latest, index);
    }
  }
  return periods.map((period, nth) => ({ ...period, to: periods[nth + 1]?.from ?? us }));
}

// A request takes effect at `point`. A read without one has returned a value that was not the latest at any of its moments.
function explain({ op, value, asked, answered, tookUs }, periods) {
  const name = op === "write" ? `write v${value}` : op;
  if (!answered) return { look: "warn", words: `${name}: no answer yet` };
  if (tookUs === undefined) return { look: "warn", words: `${name}: refused` };
  if (op !== "read") return { look: "good", words: name, point: periods.find(({ index }) => answered.answer.match(/\d+/)[0] === String(index))?.from };
  const [result] = /\bv\d+/.exec(answered.answer) ?? [EMPTY];
  const period = periods.find((one) => one.value === result && one.from <= answered.us && asked.us <= one.to);
  if (!period) return { look: "bad", words: `stale read: ${result}` };
  return { look: "good", words: `read: ${result}`, point: (Math.max(period.from, asked.us) + Math.min(period.to, answered.us)) / 2 };
}

export function History({ requests, past, us }) {
  const shown = requests.slice(-REQUESTS_MAX);
  const periods = periodsOf(past, us);
  const begin = shown[0]?.asked.us ?? us;
  // Once all requests have their answers, the axis stands still.
  const end = Math.max(begin + SPAN_US_MIN, ...shown.map(({ answered }) => answered?.us ?? us));
  const margin = (end - begin) / 5;
  const x = (time) => 100 * Math.min(Math.max((time - begin + margin) / (end - begin + 2 * margin), 0), 1);
  const span = (from, to) => ({ left: `${x(from)}%`, width: `${x(to) - x(from)}%` });
  const period = ({ value, from, to }) => x(to) > x(from) && html`<span style=${span(from, to)}><${Entry} tone=${Number(value.slice(1)) || 0}>${value}<//></span>`;
  const row = (request) => {
    const { look, words, point } = explain(request, periods);
    return html`<span class="request ${look}"><b>${words}</b> at ${nodeName(request.node)}</span>
      <div class="track"><i class=${look} style=${span(request.asked.us, request.answered?.us ?? us)} />${point !== undefined && html`<b class="point" style=${{ left: `${x(point)}%` }} />`}</div>`;
  };
  return html`<div class="beside history"><span>latest value</span><div class="track values">${periods.map(period)}</div>
    ${shown.map(row)}<span /><p class="axis"><span>${duration(Math.max(begin - margin, 0))}</span><span>time →</span><span>${duration(end + margin)}</span></p></div>`;
}
