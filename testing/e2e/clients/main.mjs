// Uses the client `etcd3` from npm: node main.mjs use ENDPOINT CA CERTIFICATE KEY
import assert from 'node:assert/strict';
import { readFileSync } from 'node:fs';
import { Etcd3 } from 'etcd3';

const [endpoint, ca, certificate, key] = process.argv.slice(3);
// The client repeats a connection that fails for ever, and reports nothing.
setTimeout(() => assert.fail('no result after five minutes'), 300_000);
const client = new Etcd3({
  // gRPC passes the host to TLS as the name of the server, and Node.js 26 refuses an IP address there.
  hosts: `https://${endpoint.replace('127.0.0.1', 'localhost')}`,
  auth: { username: 'app', password: 'secret' },
  credentials: {
    rootCertificate: readFileSync(ca),
    privateKey: readFileSync(key),
    certChain: readFileSync(certificate),
  },
});
const watcher = await client.watch().prefix('js/').create();
const seen = [];
const complete = new Promise((resolve, reject) => {
  watcher.on('put', (kv) => seen.push(`put ${kv.key}=${kv.value}`));
  watcher.on('delete', (kv) => resolve(seen.push(`delete ${kv.key}`)));
  watcher.on('error', reject);
});
await client.put('js/a').value('1');
const txn = await client.if('js/a', 'Value', '==', '1').then(client.put('js/a').value('2')).commit();
assert(txn.succeeded);
assert.equal(await client.get('js/a').string(), '2');
const lease = client.lease(60);
await lease.put('js/b').value('3');
await lease.revoke();
await complete;
assert.deepEqual(seen, ['put js/a=1', 'put js/a=2', 'put js/b=3', 'delete js/b']);
await client.lock('js/lock').ttl(60).do(async () => {});
await watcher.cancel();
client.close();
console.log('ok');
// If a response to a renewal arrives after its lease was revoked, the client waits for the next one until it times out.
process.exit();
