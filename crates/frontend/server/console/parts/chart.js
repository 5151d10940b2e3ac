// A line chart over time, with events on its axis. The pointer and the arrow keys choose the point whose values it shows.

import { cut, number, time } from '../format.js';
import { html, useState } from '../ui.js';

/** Events within this part of the width share a mark. */
const MARKS = 50;

function roundUp(value) {
  const power = 10 ** Math.floor(Math.log10(value));
  return power * [1, 2, 3, 4, 6, 8, 10].find((factor) => factor * power >= value);
}

/** `points` and `events` have a `time_s`. Each of the `series` is `[name, value(point)]`, where null leaves a gap. */
export function Chart({ title, note, kind = '', points, series, format, least = 1, events, endS, windowS, stepS }) {
  const [chosenS, choose] = useState(null);
  const startS = endS - windowS;
  const top = roundUp(Math.max(least, ...series.flatMap(([, value]) => points.map(value))));
  const x = (timeS) => Math.min(100, Math.max(0, (100 * (timeS - startS)) / windowS));
  const shown = chosenS === null ? points.at(-1) : points.find((point) => Math.abs(point.time_s - chosenS) <= stepS / 2);

  const draw = ([, value], at) => {
    const runs = [];
    for (const point of points.filter((one) => value(one) !== null)) {
      if (!(point.time_s - runs.at(-1)?.at(-1).time_s <= 2 * stepS)) runs.push([]);
      runs.at(-1).push(point);
    }
    const line = (run) => `M${run.map((point) => `${x(point.time_s)},${100 - (100 * value(point)) / top}`).join('L')}h0`;
    return html`<g class="series-${at}">
      <path class="area" d=${runs.map((run) => `${line(run)}V100H${x(run[0].time_s)}Z`).join('')} />
      <path class="line" d=${runs.map(line).join('')} />
    </g>`;
  };
  const markS = windowS / MARKS;
  const recent = events.filter((event) => event.time_s >= startS);
  const marks = [...Map.groupBy(recent, (event) => Math.round(event.time_s / markS)).values()];
  const near = chosenS === null ? [] : recent.filter((event) => Math.abs(event.time_s - chosenS) <= markS);

  const point = ({ clientX, currentTarget }) => {
    const { left, width } = currentTarget.getBoundingClientRect();
    choose(startS + (windowS * (clientX - left)) / width);
  };
  const step = ({ key }) => {
    const direction = { ArrowLeft: -1, ArrowRight: 1 }[key];
    if (direction) choose(Math.min(endS, Math.max(startS, (chosenS ?? endS) + direction * stepS)));
  };
  return html`<section class="card chart ${kind}">
    <header><h2>${title} ${note && html`<span class="badge warn">${note}</span>`}</h2><div class="tools">${series.map(([name, value], at) => html`<span class="series-${at}">
      ${name} <b>${shown && value(shown) !== null ? format(value(shown)) : '–'}</b>
    </span>`)}</div></header>
    <div class="plot" tabindex="0" role="img" aria-label="${title} over time" onKeyDown=${step}
      onPointerMove=${point} onPointerLeave=${() => choose(null)} onBlur=${() => choose(null)}>
      ${[0, 50].map((percent) => html`<div class="level" style=${{ top: `${percent}%` }}><span>${format(top - (top * percent) / 100)}</span></div>`)}
      <svg viewBox="0 0 100 100" preserveAspectRatio="none">${series.map(draw)}</svg>
      ${marks.map((all) => html`<i class="mark ${all.some((one) => one.kind === 'problem') ? 'bad' : ''}" style=${{ left: `${x(number(all[0].time_s))}%` }} />`)}
      ${chosenS !== null && html`<i class="cursor" style=${{ left: `${x(chosenS)}%` }} />
        <div class="tip ${x(chosenS) > 50 ? '' : 'right'}">
          <b>${time(chosenS)}</b>${near.slice(-3).map((event) => html`<div>${cut(event.text, 120)}</div>`)}
          ${near.length > 3 && `and ${near.length - 3} more`}
        </div>`}
    </div>
    <div class="axis">${[startS, endS - windowS / 2, endS].map((timeS) => html`<span>${time(timeS)}</span>`)}</div>
  </section>`;
}
