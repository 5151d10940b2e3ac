// Runs one script on several protocols and compares the results.

import { ask } from "../run/api.js";
import { byId, make, table } from "./panels.js";
import { clock } from "../run/words.js";

// An act can wait for a number of events. Other protocols have other events, so it gets the time of that moment
// instead.
function timed({ acts, ...script }, recording) {
  const us = ({ us, event }) => us ?? recording.timeOf(event);
  return { ...script, acts: acts.map(({ when, what }) => ({ when: { us: us(when) }, what })) };
}

// Adds writes if the script has none. They begin when there is probably a leader, and not before the first act.
function withWrites(script) {
  if (script.acts.some((act) => act.what.client?.op === "write")) return script;
  const from = Math.max(1_000_000, script.acts[0]?.when.us ?? 0);
  const writes = Array.from({ length: 10 }, (_, nth) => ({ when: { us: from + 100_000 * nth }, what: { client: { node: 0, op: "write", args: [nth + 1] } } }));
  const end = { ...script.end, at_us: Math.max(script.end.at_us, from + 2_000_000) };
  return { ...script, acts: [...script.acts, ...writes], end };
}

const MEASURE = "A request is answered when the client learns that it was executed. A refusal does not count. The latency is the time from the arrival of the request at a process until the response is back at that process. It is measured in the same way for all protocols.";

// The notes of all protocols. Their numbers are next to the names in the table.
function footnotes(rows) {
  const item = ({ title, notes }) => make("li", { textContent: `${title}: ${notes.join(" ")}` });
  return make("div", { className: "notes" }, make("p", { textContent: MEASURE }), make("ol", {}, ...rows.map(item)));
}

const HEAD = ["protocol", "n", "messages", "writes to disk", "requests", "answered", "lost", "latency: median, maximum", "messages per response", "broken rule"];

const cells = (row, nth) => [
  `${row.title} (${nth + 1})`, row.n, row.messages, row.writes, row.asked, row.answered, row.lost ?? "",
  row.latency_us ? row.latency_us.map((us) => clock(us)).join(", ") : "", row.rounds ?? "", row.broken ? row.broken.rule : "",
];

// These protocols do not execute a sequence of writes, so they are not selected at first.
const APART = ["ben-or", "wait-for-all", "lock"];

export function compareForm(app) {
  const form = make("form");
  const able = app.protocols.filter((about) => about.operations.some((operation) => operation.name === "write"));
  for (const about of able) form.append(make("label", {}, make("input", { type: "checkbox", name: about.name, checked: !APART.includes(about.name) }), about.title), " ");
  const out = make("div");
  const notes = make("div");
  form.append(make("button", { className: "primary", textContent: "Run this script on the selected protocols" }));
  form.addEventListener("submit", (event) => {
    event.preventDefault();
    if (!app.run) return;
    const protocols = able.map((about) => about.name).filter((name) => form.elements[name].checked);
    const { n, seed } = app.run.setup;
    ask("compare", { protocols, n, seed, script: withWrites(timed(app.run.script, app.recording)) })
      .then((rows) => {
        table(out, HEAD, rows.map(cells));
        notes.replaceChildren(footnotes(rows));
      })
      .catch((error) => {
        out.textContent = error.message;
        notes.replaceChildren();
      });
  });
  byId("compare").replaceChildren(form, out, notes);
}
