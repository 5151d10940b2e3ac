# The settings of this member. Each key is the name of an option of `quorate start --help`.
#
# As it is, this file starts a single member that only programs on this machine can reach. For a cluster, change it
# before the first start: afterwards, the member takes the list of members from its data directory. The guide "Install on
# servers" has all steps.

data-dir: /var/lib/quorate/data
audit-log: /var/log/quorate/audit.log

# name: a
# listen-client-urls: https://10.0.0.1:2379,https://127.0.0.1:2379
# advertise-client-urls: https://10.0.0.1:2379
# listen-peer-urls: https://10.0.0.1:2380
# initial-advertise-peer-urls: https://10.0.0.1:2380
#
# With such an address, the first node needs this command once:
#   runuser -u quorate -- quorate init --config-file /etc/quorate/quorate.yaml
# Each other node joins, with a token from `quorate node token`.
# join: https://10.0.0.2:2380
# join-token: TOKEN
#
# `quorate cert --help` shows how to create these files. The group quorate must be able to read them.
# client-transport-security:
#   cert-file: /etc/quorate/a.crt
#   key-file: /etc/quorate/a.key
# peer-transport-security:
#   cert-file: /etc/quorate/a.crt
#   key-file: /etc/quorate/a.key
#   trusted-ca-file: /etc/quorate/ca.crt
#
# Serve health checks and metrics only at their own address.
# listen-metrics-urls: http://10.0.0.1:2381
# metrics-on-client-urls: false
