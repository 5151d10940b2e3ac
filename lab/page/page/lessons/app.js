// The page of the lessons: finds the lesson of the address (`#paxos/3` is a third caption, `#paxos/end` the last step), and lists the others.

import { html, render, useEffect, useRef, useState } from "../console/parts/html.js";
import { ask } from "../run/api.js";
import { DOCS, ENGINE } from "../run/engine.js";
import { Player, stepsOf } from "./player.js";

// The server refuses smaller files, too, and names its limit.
const UPLOAD_BYTES_MAX = 1 << 20;

async function recording(name) {
  const response = await fetch(`recordings/${name}.json`, { cache: "no-cache" }).catch(() => null);
  if (!response?.ok) throw new Error("The server has not sent this lesson. Check that it is running, and load the page again.");
  return response.json();
}

function App({ lessons }) {
  const [[shown, show], [error, setError], menu, latest] = [useState(null), useState(null), useRef(), useRef(0)];
  const open = async (name, step, load) => {
    const key = ++latest.current;
    menu.current.close();
    try {
      const lesson = await load();
      if (key !== latest.current) return;
      setError(null);
      const steps = stepsOf(lesson);
      const first = step === "end" ? steps.length - 1 : step - 1;
      show({ key, name, lesson, first: steps[first] ? first : 0 });
      document.title = `${lesson.title} · Quorate lab`;
    } catch ({ message }) {
      if (key !== latest.current) return;
      setError(message);
      // So the same link leads to another attempt.
      if (name) history.replaceState(null, "", `#${name}/`);
    }
  };
  const follow = (change) => {
    if (history.state?.text) return open(null, 1, () => ask("lesson", history.state.text));
    // A lesson that appears between a change and its event overwrites the location.
    const { hash } = change ? new URL(change.newURL) : location;
    const [name, step] = (hash.slice(1) || lessons[0][0]).split("/");
    const isKnown = lessons.some(([known]) => known === name);
    return open(name, step, () => (isKnown ? recording(name) : Promise.reject(new Error("There is no such lesson. Choose one under “Lessons”."))));
  };
  useEffect(() => {
    addEventListener("hashchange", follow);
    follow();
  }, []);
  const upload = async ({ target }) => {
    const [file] = target.files;
    if (!file) return;
    // The history keeps the file, so that it survives a reload and a visit of the lab.
    history.pushState({ text: await file.slice(0, UPLOAD_BYTES_MAX).text() }, "", location.pathname);
    target.value = "";
    follow();
  };
  const at = lessons.findIndex(([name]) => name === shown?.name);
  const list = () => menu.current.showModal();
  return html`<header class="top">
      <span class="brand"><img src="console/icon.svg" alt="" />Quorate</span>
      <div class="tools"><button id="list" aria-haspopup="dialog" onClick=${list}>Lessons</button>${ENGINE && html`<a id="lab" href="lab.html">Open the lab</a>`}
        ${DOCS && html`<a id="docs" href=${DOCS}>Documentation</a>`}</div>
    </header>
    ${error && html`<pre class="notice bad" role="alert">${error}</pre>`}
    ${shown?.name === null && shown.lesson.warnings.length > 0 && html`<details class="notice warn" id="warnings">
      <summary>Warnings for the author: ${shown.lesson.warnings.length}</summary><ul>${shown.lesson.warnings.map((one) => html`<li>${one}</li>`)}</ul></details>`}
    ${shown && html`<${Player} ...${shown} isFirstLesson=${at === 0}
      preceding=${lessons[at - 1]?.[0]} following=${at < 0 ? null : lessons[at + 1]?.[0]} onList=${list} />`}
    <dialog ref=${menu} class="menu" aria-label="Lessons"><form method="dialog">
      <div class="heading"><h2>Lessons</h2><button>Close</button></div>
      <ol>${lessons.map(([name, title], nth) => html`<li><a href="#${name}" aria-current=${nth === at} onClick=${() => menu.current.close()}>${title}</a></li>`)}</ol>
      ${ENGINE && html`<label class="field">Load a lesson that you have written<input id="file" type="file" accept=".toml" onChange=${upload} /></label>`}
    </form></dialog>`;
}

const root = document.getElementById("app");
recording("index").then((index) => {
  root.replaceChildren();
  render(html`<${App} ...${index} />`, root);
}, ({ message }) => (root.firstChild.textContent = message));
