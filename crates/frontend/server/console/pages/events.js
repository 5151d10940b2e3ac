// Events, jobs, and the debug bundle.

import { administer } from '../api.js';
import { number, time } from '../format.js';
import { Badge, Bar, Card, Failure, Heading, Pager, Pending, Search, Table, download, html, usePoll, useState, useWork } from '../ui.js';

const EVENTS_MAX = 1000;
const [EVENTS_PER_PAGE, JOBS_PER_PAGE] = [50, 8];

/** Polls the last events, the oldest first. */
export const useEvents = (limit = EVENTS_MAX) => usePoll(async (signal, known = []) => {
  const after = limit === EVENTS_MAX ? known.at(-1)?.id : undefined;
  const { events = [] } = await administer('event/list', { after, limit }, signal);
  return after ? [...known, ...events].slice(-limit) : events;
}, []);

export const EventTable = ({ events }) => html`<${Table} rows=${events} empty="No events." columns=${[
  ['Time', (event) => time(event.time_s), 'tight soft'],
  ['Kind', ({ kind }) => html`<${Badge} kind=${{ problem: 'bad', resolved: 'good' }[kind]}>${kind}<//>`, 'tight'],
  ['Event', ({ text, observer }) => html`${text} ${observer && html`<small>seen by ${observer}</small>`}`, 'wide'],
]} />`;

export function EventsPage() {
  const poll = useEvents();
  const [{ text, skip }, setView] = useState({ text: '', skip: 0 });
  const [run, { isBusy, error }] = useWork();
  const save = () => run(async () => download('quorate-bundle.json', JSON.stringify(await administer('monitor/bundle'))));
  const found = (poll.data ?? []).filter((event) => `${event.kind} ${event.text}`.toLowerCase().includes(text.toLowerCase())).reverse();
  return html`
    <${Heading} title="Events and jobs">
      <small>For a bug report, without values or secrets:</small>
      <button onClick=${save}>${isBusy ? 'Collecting…' : 'Download debug bundle'}</button>
    <//>
    <${Failure} error=${error} />
    <${Jobs} />
    <${Card} title="Events" tools=${html`<${Search} label="Search events" value=${text} onChange=${(next) => setView({ text: next, skip: 0 })} />`}>
      <${Pending} poll=${poll} />
      ${poll.data && html`<${EventTable} events=${found.slice(skip, skip + EVENTS_PER_PAGE)} />`}
      <${Pager} skip=${skip} length=${EVENTS_PER_PAGE} total=${found.length} onChange=${(next) => setView({ text, skip: next })} />
    <//>`;
}

function Jobs() {
  const poll = usePoll((signal) => administer('job/list', { ended: true }, signal), []);
  const [skip, setSkip] = useState(0);
  const jobs = (poll.data?.jobs ?? []).toSorted((a, b) => Boolean(a.ended_s) - Boolean(b.ended_s) || b.id - a.id);
  return html`<${Card} title="Jobs">
    <${Pending} poll=${poll} />
    ${poll.data && html`<${Table} rows=${jobs.slice(skip, skip + JOBS_PER_PAGE)} empty="No jobs. Copies, restores, repairs and replacements appear here." columns=${[
      ['Began', (job) => time(job.began_s), 'tight soft'],
      ['State', ({ state }) => html`<${Badge} kind=${{ failed: 'bad', done: 'good', running: 'warn' }[state]}>${state}<//>`, 'tight'],
      ['Job', (job) => html`${job.id}: ${job.kind} ${job.keyspace} <small>${job.status}</small>
        ${!job.ended_s && job.total && html`<${Bar} share=${number(job.done) / job.total} />`}`, 'wide'],
    ]} />`}
    <${Pager} skip=${skip} length=${JOBS_PER_PAGE} total=${jobs.length} onChange=${setSkip} />
  <//>`;
}
