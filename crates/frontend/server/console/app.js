// The frame of the console: finds out what the visitor may see, and shows the page of the address.

import { ActionDialog } from './actions.js';
import { SYSTEM, administer, logOut, logins, settings } from './api.js';
import { duration, plural } from './format.js';
import { BackupsPage } from './pages/backups.js';
import { ClientsPage } from './pages/clients.js';
import { ClusterPage } from './pages/cluster.js';
import { EventsPage } from './pages/events.js';
import { KeysPage } from './pages/keys.js';
import { KeyspacePage } from './pages/keyspace.js';
import { KeyspacesPage } from './pages/keyspaces.js';
import { LeasesPage } from './pages/leases.js';
import { Login } from './pages/login.js';
import { NodePage } from './pages/node.js';
import { OverviewPage } from './pages/overview.js';
import { ServicesPage } from './pages/services.js';
import { Failure, Pending, html, link, render, useErrorBoundary, useEvent, usePoll, useState } from './ui.js';

const POLL_MS = 1000;
/** The page says that it is outdated after this time without an answer. */
const OUTDATED_MS = 5000;

const CLUSTER_PAGES = [['overview', 'Overview', OverviewPage], ['cluster', 'Map', ClusterPage], ['keyspaces', 'Keyspaces', KeyspacesPage]];
const KEY_PAGES = [['keys', 'Keys', KeysPage], ['leases', 'Leases', LeasesPage], ['services', 'Services', ServicesPage]];
const KEYSPACE_PAGE = ['keyspace', 'Keyspace', KeyspacePage];
const CLIENTS_PAGE = ['clients', 'Clients', ClientsPage];
const NODE_PAGE = ['node', 'Node', NodePage];
const BACKUPS_PAGE = ['backups', 'Backups', BackupsPage];
const EVENTS_PAGE = ['events', 'Events', EventsPage];

function App() {
  useEvent('hashchange');
  useEvent('refresh');
  const [, name, query] = /^#?\/?(\w*)\??(.*)/.exec(location.hash);
  const parameters = Object.fromEntries(new URLSearchParams(query));
  const [windowS, setWindowS] = useState(120);
  const [action, act] = useState(null);

  const tenant = settings.keyspace !== 'default' ? settings.keyspace ?? sessionStorage.tenant ?? '' : sessionStorage.tenant;
  const isTenant = tenant !== undefined;
  const menu = isTenant ? [...KEY_PAGES, KEYSPACE_PAGE, CLIENTS_PAGE] : [...CLUSTER_PAGES, CLIENTS_PAGE, ...KEY_PAGES, BACKUPS_PAGE, EVENTS_PAGE];
  const [page, title, Page] = [...menu, ...(isTenant ? [] : [KEYSPACE_PAGE, NODE_PAGE])].find(([known]) => known === name) ?? menu[0];
  const keyspace = tenant ?? parameters.keyspace?.match(/^[a-z0-9-]{1,63}$/)?.[0] ?? 'default';

  const node = page === 'node' ? parameters.id?.match(/^\d{1,20}$/)?.[0] : undefined;
  const request = { window_s: ['overview', 'node'].includes(page) ? windowS : 0, links: ['cluster', 'node'].includes(page), node };
  const load = async (signal) => !isTenant && administer('monitor/overview', request, signal).then((found) => ({ ...found, charted: node }));
  const overview = usePoll(load, [isTenant, request.window_s, request.links, node], POLL_MS, POLL_MS);
  // The last answer may still have the history of another node.
  const cluster = isTenant ? null : overview.data && { ...overview.data, ...(overview.data.charted !== node && { history: [] }) };
  const needsLogin = isTenant ? tenant === '' : overview.error?.isDenied;
  document.title = `${cluster?.problems ? `(${cluster.problems.length}) ` : ''}${title} · Quorate`;

  const item = ([one, label]) => html`<a href=${link(one, { keyspace: parameters.keyspace })}
    aria-current=${one === page || one === `${page}s` ? 'page' : null}>${label}</a>`;
  const user = logins.get(tenant ?? SYSTEM)?.user;
  const props = { ...parameters, key: undefined, ref: undefined, cluster, keyspace, act, windowS, setWindowS };
  return html`
    <header class="top">
      <a class="brand" href="#/"><img src="icon.svg" alt="" />Quorate</a>
      <nav>${!needsLogin && menu.map(item)}</nav>
      <div class="tools">
        ${cluster && html`<${Health} poll=${overview} />`}
        ${(logins.size > 0 || sessionStorage.tenant) && html`<button onClick=${logOut}>Log out ${user}</button>`}
      </div>
    </header>
    <main data-page=${needsLogin ? 'login' : page}>
      ${needsLogin ? html`<${Login} />` : html`
        ${!isTenant && html`<${Freshness} poll=${overview} />`}
        ${(isTenant || cluster) && html`<${Boundary} key=${`${page} ${keyspace} ${node} ${parameters.only}`}><${Page} ...${props} /><//>`}
      `}
    </main>
    ${action && html`<${ActionDialog} action=${action} hasQuorum=${cluster?.observer.catalog_age_s === undefined} onClose=${() => act(null)} />`}`;
}

/** A fault in one page leaves the others usable. */
function Boundary({ children }) {
  const [error] = useErrorBoundary((thrown) => console.error(thrown));
  return error ? html`<${Failure} error=${error} />` : children;
}

function useOutdated({ at, error }) {
  useEvent('second');
  return Boolean(error) || Date.now() - at > OUTDATED_MS;
}

function Health({ poll }) {
  const problems = poll.data.problems ?? [];
  const kind = problems.some((one) => one.is_critical) ? 'bad' : problems.length ? 'warn' : 'good';
  const lacksReports = !problems.length && poll.data.nodes?.some((one) => one.is_stale);
  if (useOutdated(poll) || lacksReports) return html`<span class="badge">Unknown</span>`;
  return html`<a class="badge ${kind}" href="#/" aria-live="polite">${problems.length ? plural(problems.length, 'problem') : 'Healthy'}</a>`;
}

function Freshness({ poll }) {
  const isOutdated = useOutdated(poll);
  if (!poll.data) return html`<${Pending} poll=${poll} />`;
  const { name, catalog_age_s: age } = poll.data.observer;
  if (isOutdated) {
    return html`<p class="notice bad outdated">
      Node ${name} has not answered for ${duration((Date.now() - poll.at) / 1000)}, so this page is outdated. Try the console of another node.
    </p>`;
  }
  return age !== undefined && html`<p class="notice warn">
    This is what node ${name} knows. It has been without a quorum of the cluster for ${duration(age)}, so it cannot make changes or record events.
  </p>`;
}

setInterval(() => dispatchEvent(new Event('second')), 1000);
render(html`<${App} />`, document.getElementById('app'));
