// The login: to the cluster or a keyspace of the visitor's choice, or to the given `keyspace`.

import { SYSTEM, call, logIn } from '../api.js';
import { Failure, Field, html, refresh, submitted, useWork } from '../ui.js';

async function enterCluster(user, password) {
  await logIn(SYSTEM, user, password);
  // Administrators are users of `default`, too. That login needs a quorum, so nothing waits for it.
  logIn('default', user, password).then(refresh, () => {});
}

async function enterKeyspace(keyspace, user, password) {
  // Without a user, the keyspace must be open or accept the browser's certificate.
  await (user ? logIn(keyspace, user, password) : call(keyspace, 'maintenance/status'));
  sessionStorage.tenant = keyspace;
}

export function Login({ keyspace }) {
  const [run, { isBusy, error }] = useWork();
  const enter = ({ user, password, tenant }) => run(async () => {
    if (keyspace) await logIn(keyspace, user, password);
    else await (tenant ? enterKeyspace(tenant.trim(), user, password) : enterCluster(user, password));
    refresh();
  });
  return html`<form class="card login" onSubmit=${submitted(enter)}>
    <h1>Log in${keyspace && ` to ${keyspace}`}</h1>
    ${keyspace && html`<p class="soft">This keyspace has its own users.</p>`}
    <${Field} label="User" name="user" autocomplete="username" autofocus />
    <${Field} label="Password" name="password" type="password" autocomplete="current-password" />
    ${!keyspace && html`<${Field} label="Keyspace" name="tenant" hint="Administrators of the cluster leave this empty." />`}
    <${Failure} error=${error} />
    <button class="primary">${isBusy ? 'Waiting…' : 'Log in'}</button>
  </form>`;
}
