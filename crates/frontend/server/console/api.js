// Calls the JSON API of the node that has served the page, and keeps the logins of this tab.

/** Cluster administrators log in to the catalog, which needs no quorum for that. */
export const SYSTEM = 'system';

const TIMEOUT_MS = 20000;
const [PERMISSION_DENIED, UNAVAILABLE, UNAUTHENTICATED] = [7, 14, 16];

/** A URL next to the page. The page's own URL may contain the password for a proxy, which `fetch` refuses. */
const beside = (path) => new URL(path, location.origin + location.pathname);

/** `keyspace` is the one that the address selects. */
export const settings = await readSettings();

/** Without the settings no page can start, so this shows the reason itself. */
async function readSettings() {
  const response = await fetch(beside('settings.json'));
  if (response.ok) return response.json();
  const reason = `The console cannot start (${response.status}): ${await response.text()}`;
  document.getElementById('app').textContent = reason;
  throw new Error(reason);
}

/** The user and the token for each keyspace. They survive a reload, in contrast to the passwords that renew them. */
export const logins = new Map(JSON.parse(sessionStorage.getItem('logins') ?? '[]'));
const [passwords, renewals] = [new Map(), new Map()];

/** The user of the visitor's calls in a keyspace. */
export const userOf = (keyspace) => logins.get(keyspace)?.user ?? settings.certificate_user;

class CallError extends Error {
  constructor({ code, message }) {
    super(message.replace(/^(etcdserver|quorate): /, '').replace(/^request timed out$/, '$&, probably for lack of a quorum'));
    this.isWrongPassword = this.message.startsWith('authentication failed');
    // The console asks only about the visitor's own user. It is not found if a certificate, such as that of a proxy, names no user.
    this.needsLogin = code === UNAUTHENTICATED || /^(user name is empty|user name not found|revision of auth store is old)$/.test(this.message);
    this.isDenied = this.needsLogin || code === PERMISSION_DENIED;
  }
}

function lost() {
  throw new CallError({ code: UNAVAILABLE, message: `${location.host} does not answer` });
}

async function post(keyspace, path, body, signal) {
  const token = logins.get(keyspace)?.token;
  const headers = { 'quorate-keyspace': encodeURIComponent(keyspace), ...(token && { token }) };
  const response = await fetch(beside(`api/${path}`), { method: 'POST', headers, body, signal }).catch(lost);
  if (response.ok) return response;
  const text = await response.text();
  const ofProxy = `a proxy has answered with the status ${response.status}`;
  const failure = text.startsWith('{') ? JSON.parse(text) : { message: text.startsWith('<') ? ofProxy : text.trim() };
  throw new CallError(failure.error ?? failure);
}

/** Ends the transfer as soon as it exceeds `bytesMax`. */
async function readJson(response, bytesMax) {
  const reader = response.body.pipeThrough(new TextDecoderStream()).getReader();
  for (let text = ''; text.length <= bytesMax; ) {
    const { value, done } = await reader.read().catch(lost);
    if (done) return JSON.parse(text);
    text += value;
  }
  reader.cancel().catch(() => {});
  throw Object.assign(new Error('an answer is too large for this page'), { isTooLarge: true });
}

async function callOnce(keyspace, path, request, signal, bytesMax) {
  const signals = AbortSignal.any([AbortSignal.timeout(TIMEOUT_MS), signal].filter(Boolean));
  const response = await post(keyspace, path, JSON.stringify(request), signals);
  return bytesMax ? readJson(response, bytesMax) : response.json().catch(lost);
}

/** Makes a call. It is only retried if its token had expired. */
export async function call(keyspace, path, request = {}, signal = null, bytesMax = null) {
  try {
    return await callOnce(keyspace, path, request, signal, bytesMax);
  } catch (error) {
    if (!error.needsLogin || !passwords.has(keyspace)) throw error;
    if (!renewals.has(keyspace)) renewals.set(keyspace, renew(keyspace).finally(() => renewals.delete(keyspace)));
    await renewals.get(keyspace);
    return callOnce(keyspace, path, request, signal, bytesMax);
  }
}

function renew(keyspace) {
  const failed = (error) => (error.isWrongPassword ? passwords.delete(keyspace) : Promise.reject(error));
  return logIn(keyspace, logins.get(keyspace).user, passwords.get(keyspace)).catch(failed);
}

export const administer = (path, request, signal) => call(SYSTEM, path, request, signal);

export async function logIn(keyspace, user, password) {
  const { token } = await callOnce(keyspace, 'auth/authenticate', { name: user, password });
  logins.set(keyspace, { user, token });
  passwords.set(keyspace, password);
  sessionStorage.setItem('logins', JSON.stringify([...logins]));
}

export function logOut() {
  sessionStorage.clear();
  location.replace(location.pathname);
}

/** Yields the responses of a watch stream with these requests. Ends after `bytesMax`. */
export async function* watch(keyspace, requests, bytesMax, signal) {
  const body = requests.map((request) => JSON.stringify({ create_request: { ...request, fragment: true } })).join('');
  const reader = (await post(keyspace, 'watch', body, signal)).body.pipeThrough(new TextDecoderStream()).getReader();
  try {
    for (let [rest, bytes] = ['', 0]; bytes < bytesMax; ) {
      const { value, done } = await reader.read().catch(lost);
      if (done) lost();
      const lines = (rest + value).split('\n');
      rest = lines.pop();
      for (const line of lines) {
        const { result, error } = JSON.parse(line);
        if (error || result.canceled) throw new CallError(error ?? { message: result.cancel_reason ?? 'the watch has ended' });
        bytes += line.length;
        yield result;
      }
    }
  } finally {
    reader.cancel().catch(() => {});
  }
}
