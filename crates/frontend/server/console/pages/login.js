// The login: to the cluster or a keyspace of the visitor's choice, or to the given `keyspace`.

import { SYSTEM, call, logIn, logins, settings } from '../api.js';
import { Failure, Field, html, refresh, submitted, useLayoutEffect, useRef, useWork } from '../ui.js';

async function enterCluster(user, password) {
  const explain = (error) => (error.isWrongPassword ? new Error('no administrator has this name and password. Other users must enter their keyspace') : error);
  await logIn(SYSTEM, user, password).catch((error) => Promise.reject(explain(error)));
  // Administrators are users of `default`, too. That login needs a quorum, so nothing waits for it.
  logIn('default', user, password).then(refresh, () => {});
}

async function enterKeyspace(keyspace, user, password) {
  // Without a password, the keyspace must be open or accept the browser's certificate.
  const explain = (error) => Promise.reject(error.isDenied ? new Error(`the keyspace ${keyspace} needs one of its users and a password (${error.message})`) : error);
  await (password ? logIn(keyspace, user, password) : call(keyspace, 'maintenance/status').catch(explain));
  sessionStorage.tenant = keyspace;
}

export function Login({ keyspace }) {
  const [run, { isBusy, error }] = useWork();
  const enter = ({ user, password, tenant }) => run(async () => {
    if (keyspace) await logIn(keyspace, user, password);
    else await (tenant ? enterKeyspace(tenant.trim(), user, password) : enterCluster(user, password));
    refresh();
  });
  const form = useRef();
  useLayoutEffect(() => form.current.user.focus(), []);
  const reason = logins.has(keyspace ?? SYSTEM) ? 'Your login has expired.' : keyspace && 'Its keys need one of its own users.';
  return html`<form ref=${form} class="card login" onSubmit=${submitted(enter)}>
    <h1>Log in${keyspace && ` to ${keyspace}`}</h1>
    ${reason && html`<p class="soft">${reason}</p>`}
    ${!keyspace && settings.certificate_user && html`<p class="soft">To use the certificate of ${settings.certificate_user}, enter only a keyspace.</p>`}
    <${Field} label="User" name="user" autocomplete="username" />
    <${Field} label="Password" name="password" type="password" autocomplete="current-password" />
    ${!keyspace && html`<${Field} label="Keyspace" name="tenant" hint="Administrators of the cluster leave this empty." />`}
    <${Failure} error=${error} />
    <button class="primary">${isBusy ? 'Waiting…' : 'Log in'}</button>
  </form>`;
}
