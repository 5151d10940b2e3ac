// Shows the schedule with which the adversary of Fischer, Lynch and Paterson prevents a decision.

import { ask } from "../run/api.js";
import { Recording } from "../run/recording.js";
import { nodeName } from "../run/words.js";
import { remember, saved } from "./address.js";
import { byId } from "./panels.js";
import { refresh, setPlaying } from "./playback.js";
import { hint, showCard, showMarks } from "./runs.js";
import { SCHEDULED, app } from "./state.js";

function describeAttack({ ending, certificate, verified }) {
  const stages = certificate.stages.length;
  if (ending.blocks_after_crash !== undefined) return `If ${nodeName(ending.blocks_after_crash)} crashes, the others never decide. The theorem applies only to protocols that tolerate a crash.`;
  if (ending === "not_bivalent") return "The search could not show that both decisions are possible at the beginning.";
  if (ending.exhausted) return `The search reached its limit in stage ${ending.exhausted.stage}, after ${ending.exhausted.looked_at} configurations. This says nothing about the protocol.`;
  return `${stages} stages with ${verified.steps} steps. In each stage, the next process received its oldest message. No process crashed, but nothing is decided, and both decisions are still possible. `
    + `An independent check has confirmed this (checksum ${verified.digest}). This is the beginning of a run that never decides, but not a proof that such a run exists.`;
}

export async function attack({ k = 0, push = true } = {}) {
  const box = byId("flp");
  const mine = ++app.making;
  box.textContent = "The adversary searches for schedules…";
  const found = await ask("flp", { protocol: app.about.name, stages: 1000 });
  // Something else is shown by now.
  if (mine !== app.making) return;
  box.textContent = describeAttack(found);
  setPlaying(false);
  const outcome = { trace: found.trace, digest: "of the adversary's schedule", all_broken: [], broken: null, ended: "quiet" };
  const recording = new Recording(outcome, app.about.rules);
  Object.assign(app, { recording, run: null, k: Math.min(Math.max(Math.trunc(k) || 0, 0), recording.length) });
  app.us = recording.timeOf(app.k);
  app.stage.show(app.recording, found.trace.nodes);
  byId("time").max = app.recording.length;
  byId("n").value = found.trace.nodes;
  byId("digest").textContent = found.verified ? `checksum ${found.verified.digest}, of the adversary's schedule` : "";
  showCard("The adversary", describeAttack(found));
  byId("to-break").hidden = true;
  showMarks();
  refresh();
  hint(SCHEDULED, false);
  // If a URL was opened, the page shows its moment and does not play.
  setPlaying(push && recording.length > 0);
  if (push) await remember(false);
  else saved(true);
}
