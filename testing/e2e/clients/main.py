"""Uses the client `etcd3` from PyPI: main.py use ENDPOINT CA CERTIFICATE KEY"""

import sys

import etcd3

_, _, endpoint, ca, certificate, key = sys.argv
host, port = endpoint.split(":")
client = etcd3.client(
    host=host, port=int(port), ca_cert=ca, cert_cert=certificate, cert_key=key, timeout=60,
    user="app", password="secret",
)
events, cancel = client.watch_prefix("python/")
client.put("python/a", "1")
succeeded, responses = client.transaction(
    compare=[client.transactions.value("python/a") == "1"],
    success=[client.transactions.put("python/a", "2"), client.transactions.get("python/a")],
    failure=[],
)
assert succeeded and responses[1][0][0] == b"2", responses
lease = client.lease(60)
client.put("python/b", "3", lease=lease)
assert lease.remaining_ttl > 0
lease.revoke()
assert client.get("python/b") == (None, None)
seen = []
for event in events:
    seen.append((type(event).__name__, event.key, event.value))
    if len(seen) == 4:
        cancel()
        break
assert seen == [
    ("PutEvent", b"python/a", b"1"),
    ("PutEvent", b"python/a", b"2"),
    ("PutEvent", b"python/b", b"3"),
    ("DeleteEvent", b"python/b", b""),
], seen
with client.lock("python/lock", ttl=60) as lock:
    assert lock.is_acquired()
print("ok")
