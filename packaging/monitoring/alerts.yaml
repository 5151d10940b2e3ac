# Alert rules for Prometheus. They expect a job named `quorate` with one target for each member, and a job named
# `quorate-keyspaces` for the path /metrics/keyspaces of the same targets. The links in `runbook` are
# relative to docs/guides/, which the Debian package installs in /usr/share/doc/quorate/.
groups:
  # One alert for each kind of problem. `quorate status` has the start and the remedy. Alerts about keyspaces have the label
  # `keyspace`, so that you can route them to tenants. A cluster with users shows it only on --listen-metrics-urls; otherwise
  # there is one alert without this label. The catalog has the name `system`.
  - name: quorate-problems
    rules:
      - alert: QuorateNoQuorum
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="no_quorum"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="no_quorum"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has no quorum. See `quorate status`."
          runbook: runbooks.md#the-quorum-is-lost
      - alert: QuorateAwaitsRestore
        expr: max by (kind) (quorate_problems{job="quorate",kind="awaits_restore"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "A new cluster waits for the restore of a lost one, and is not ready. See `quorate status`."
          runbook: runbooks.md#a-new-cluster-waits-for-a-restore
      - alert: QuorateCorruption
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="corruption"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="corruption"}) > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has the alarm CORRUPT, and refuses writes. See `quorate status`."
          runbook: runbooks.md#the-correct-replica-is-unclear
      - alert: QuorateLostRange
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="lost_range"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="lost_range"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has lost all replicas of a range. See `quorate status`."
          runbook: runbooks.md#a-range-is-lost
      - alert: QuorateNoSpace
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="no_space"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="no_space"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} refuses puts, because the disks of its nodes have no free space for it. See `quorate status`."
          runbook: runbooks.md#the-disk-is-full
      - alert: QuorateOverQuota
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="over_quota"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="over_quota"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has reached its quota, and refuses puts. See `quorate status`."
          runbook: runbooks.md#a-keyspace-is-at-its-quota
      - alert: QuorateNoCommitTime
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="no_commit_time"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="no_commit_time"}) > 0
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has commit-wait and refuses writes, because its leader can give them no time. See `quorate status`."
          runbook: runbooks.md#a-clock-is-wrong
      - alert: QuorateDiskFull
        expr: quorate_problems{job="quorate",kind="full_disk"} > 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, or almost. See `quorate status`."
          runbook: runbooks.md#the-disk-is-full
      - alert: QuorateNodeDown
        expr: max by (kind) (quorate_problems{job="quorate",kind="node_down"}) > 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "Other nodes cannot reach a node. See `quorate status`."
          runbook: runbooks.md#a-member-is-dead
      - alert: QuorateTooFewReplicas
        expr: max by (kind) (quorate_problems{job="quorate",kind="too_few_replicas"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Keyspaces have fewer working replicas than their rules demand. See `quorate status`."
          runbook: runbooks.md#keyspaces-lack-replicas-or-violate-their-rules
      - alert: QuorateTooFewVoters
        expr: max by (kind) (quorate_problems{job="quorate",kind="too_few_voters"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "Lost nodes were not replaced, so the cluster survives fewer failures than it was set up for. See `quorate status`."
          runbook: runbooks.md#the-cluster-survives-less-than-it-should
      - alert: QuorateConcentratedVoters
        expr: max by (kind) (quorate_problems{job="quorate",kind="concentrated_voters"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The catalog would lose its quorum with one region or zone. See `quorate status`."
          runbook: runbooks.md#the-cluster-survives-less-than-it-should
      - alert: QuorateRefusedCertificate
        expr: max by (kind) (quorate_problems{job="quorate",kind="refused_certificate"}) > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "A node will refuse the certificate of another one after the next restart. See `quorate status`."
          runbook: runbooks.md#a-certificate-is-refused
      - alert: QuorateSlowDisk
        expr: quorate_problems{job="quorate",kind="slow_disk"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disk of {{ $labels.instance }} is so slow that the node gives up its leaders. See `quorate status`."
          runbook: runbooks.md#a-disk-is-slow
      - alert: QuorateBrokenLink
        expr: quorate_problems{job="quorate",kind="broken_link"} > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} reaches another node only through a third one. See `quorate status`."
          runbook: runbooks.md#a-link-is-broken
      - alert: QuorateQuotaAlmostUsed
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="quota"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="quota"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} uses more than 80 % of its quota. See `quorate status`."
          runbook: runbooks.md#a-keyspace-is-at-its-quota
      - alert: QuorateRateLimited
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="rate_limited"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="rate_limited"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The rate limit of keyspace {{ $labels.keyspace }} keeps refusing calls. See `quorate status`."
          runbook: runbooks.md#a-keyspace-exceeds-its-rate-limit
      - alert: QuorateLostData
        expr: max by (kind) (quorate_problems{job="quorate",kind="lost_data"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "A member has started with a new or an older data directory, and others refuse it. See `quorate status`."
          runbook: runbooks.md#members-have-lost-their-data-and-have-started-again
      - alert: QuorateSecondHistory
        expr: max by (kind) (quorate_problems{job="quorate",kind="second_history"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The backup has writes that the cluster lacks: its disks have gone back, or a copy of them runs. See `quorate status`."
          runbook: runbooks.md#the-backup-has-a-second-history
      - alert: QuorateWrongAddress
        expr: max by (kind) (quorate_problems{job="quorate",kind="wrong_address"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A process claims to be a node, but does not have its address. See `quorate status`."
          runbook: runbooks.md#a-node-has-the-wrong-address
      - alert: QuorateQuarantinedReplicas
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="quarantined_replicas"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="quarantined_replicas"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} has crashed nodes, which no longer run its replicas. See `quorate status`."
          runbook: runbooks.md#a-keyspace-is-quarantined
      - alert: QuorateStalledCoreThread
        expr: quorate_problems{job="quorate",kind="stalled_core_thread"} > 0
        for: 30s
        labels: {severity: warning}
        annotations:
          summary: "A core thread of {{ $labels.instance }} does not answer, so the node gives up its leaders. See `quorate status`."
          runbook: runbooks.md#a-core-thread-is-stalled
      - alert: QuorateStuckThread
        expr: quorate_problems{job="quorate",kind="stuck_thread"} > 0
        labels: {severity: warning}
        annotations:
          summary: "A thread of {{ $labels.instance }} is stuck, so its clients or jobs wait. See `quorate status`."
          runbook: runbooks.md#a-thread-is-stuck
      - alert: QuorateJobPaused
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="job_paused"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="job_paused"}) > 0
        labels: {severity: warning}
        annotations:
          summary: "A job or the service discovery of keyspace {{ $labels.keyspace }} is paused. See `quorate status`."
          runbook: runbooks.md#a-job-or-service-discovery-is-paused
      - alert: QuorateRefusedDeletion
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="refused_deletion"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="refused_deletion"}) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The disks have no free space for a large deletion in keyspace {{ $labels.keyspace }}, so a lease may expire late. See `quorate status`."
          runbook: runbooks.md#the-disk-is-full
      - alert: QuorateStalledRange
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="stalled_range"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="stalled_range"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A range of keyspace {{ $labels.keyspace }} holds up writes or watches. See `quorate status`."
          runbook: runbooks.md#a-range-is-stalled
      - alert: QuorateBackup
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="backup"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="backup"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "The backup of keyspace {{ $labels.keyspace }} is behind, has a gap, or is prevented by its rules. See `quorate status`."
          runbook: runbooks.md#a-backup-is-behind
      - alert: QuorateSource
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="source"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="source"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "Keyspace {{ $labels.keyspace }} does not keep up with its source, or has taken over from one that still runs. See `quorate status`."
          runbook: runbooks.md#a-keyspace-has-trouble-with-its-source
      - alert: QuorateLargeRange
        expr: >-
          max by (kind, keyspace) (quorate_keyspace_problem{job="quorate",kind="large_range"})
          or on (kind) max by (kind) (quorate_problems{job="quorate",kind="large_range"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A range of keyspace {{ $labels.keyspace }} is much too large, and cannot split. See `quorate status`."
          runbook: runbooks.md#a-range-cannot-split
      - alert: QuorateSaturated
        expr: max by (kind) (quorate_problems{job="quorate",kind="saturated"}) > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Writes wait for the processors of a node, or for a queue that is behind. See `quorate status`."
          runbook: runbooks.md#a-node-is-saturated
      - alert: QuorateStuckMove
        expr: max by (kind) (quorate_problems{job="quorate",kind="stuck_move"}) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A new replica makes no progress. See `quorate status`."
          runbook: runbooks.md#a-move-is-stuck
      - alert: QuorateViolatedRules
        expr: max by (kind) (quorate_problems{job="quorate",kind="violated_rules"}) > 0
        for: 30m
        labels: {severity: warning}
        annotations:
          summary: "The nodes do not permit the rules of some keyspaces. See `quorate status`."
          runbook: runbooks.md#keyspaces-lack-replicas-or-violate-their-rules
      - alert: QuorateWrongClock
        expr: quorate_problems{job="quorate",kind="wrong_clock"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The clock of {{ $labels.instance }} differs from those of its peers. See `quorate status`."
          runbook: runbooks.md#a-clock-is-wrong
      - alert: QuorateCertificateExpires
        expr: quorate_problems{job="quorate",kind="certificate"} > 0
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "A certificate of {{ $labels.instance }} expires soon, or a changed file for TLS is invalid. See `quorate status`."
          runbook: runbooks.md#a-certificate-expires
      - alert: QuoratePortUnavailable
        expr: quorate_problems{job="quorate",kind="port"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot listen on the port of a keyspace. See `quorate status`."
          runbook: runbooks.md#the-port-of-a-keyspace-is-in-use
      - alert: QuorateDiscoveryImpaired
        expr: quorate_problems{job="quorate",kind="discovery"} > 0
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot keep the services of a keyspace current, or a list of keys is close to its limit. See `quorate status`."
          runbook: runbooks.md#service-discovery-is-impaired
      - alert: QuorateForgottenOption
        expr: quorate_problems{job="quorate",kind="forgotten_option"} > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} still has --force-new-cluster, which it ignores. See `quorate status`."
          runbook: runbooks.md#continue-with-one-member
      - alert: QuoratePlacementPaused
        expr: max by (kind) (quorate_problems{job="quorate",kind="placement_paused"}) > 0
        for: 2h
        labels: {severity: warning}
        annotations:
          summary: "Placement is still paused, so lost replicas are not replaced. See `quorate status`."
          runbook: runbooks.md#a-move-is-stuck
      - alert: QuorateDifferentOptions
        expr: max by (kind) (quorate_problems{job="quorate",kind="different_options"}) > 0
        for: 1h
        labels: {severity: warning}
        annotations:
          summary: "The nodes differ in an option, so results depend on which one leads. See `quorate status`."
          runbook: runbooks.md#the-nodes-have-different-options
      - alert: QuorateUpgradeUnfinished
        expr: max by (kind) (quorate_problems{job="quorate",kind="upgrade"}) > 0
        for: 3d
        labels: {severity: warning}
        annotations:
          summary: "The nodes run different releases, or their upgrade is not finalized. See `quorate upgrade status`."
          runbook: runbooks.md#an-upgrade-is-unfinished
  - name: quorate
    rules:
      - alert: QuorateMemberDown
        expr: up{job="quorate"} == 0
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} does not respond. The cluster survives one failure less."
          runbook: runbooks.md#a-member-is-dead
      - alert: QuorateNoLeader
        expr: etcd_server_has_leader{job="quorate"} == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "{{ $labels.instance }} has no leader, so it refuses writes and linearizable reads."
          runbook: runbooks.md#the-quorum-is-lost
      - alert: QuorateFrequentLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total{job="quorate"}[15m]) > 4
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has seen more than four leaders in 15 minutes. Check the disks and the network."
          runbook: operations.md#monitor-the-cluster
      - alert: QuorateSpaceLow
        expr: >-
          quorate_state_file_bytes{job="quorate"}
          / (quorate_state_file_bytes{job="quorate"} + quorate_disk_free_bytes{job="quorate"}) > 0.8
          or quorate_disk_free_bytes{job="quorate"} < 256 * 1024 * 1024
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The keyspaces on {{ $labels.instance }} use more than 80 % of its disk, or less than 256 MiB are free."
          runbook: runbooks.md#the-disk-is-full
      - alert: QuorateSlowSyncs
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket{job="quorate"}[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "One in 100 syncs of the log on {{ $labels.instance }} takes more than {{ $value | humanizeDuration }}."
          runbook: operations.md#monitor-the-cluster
      - alert: QuorateCoreThreadSaturated
        expr: rate(quorate_core_thread_busy_seconds_total{job="quorate"}[5m]) > 0.9
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Core thread {{ $labels.core_thread }} of {{ $labels.instance }} is busy {{ $value | humanizePercentage }} of the time, so its keyspaces wait."
          runbook: operations.md#core-threads
      # The other causes are the quotas and limits of keyspaces, and mistakes of clients.
      - alert: QuorateCallsFail
        expr: >-
          sum by (instance) (rate(quorate_server_call_errors_total{job="quorate",cause=~"unavailable|timeout|overload|internal"}[5m]))
          / sum by (instance) (rate(grpc_server_handled_total{job="quorate",grpc_type="unary"}[5m])) > 0.01
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the calls to {{ $labels.instance }} fail."
          runbook: runbooks.md#calls-fail
      - alert: QuorateKeyspaceCallsFail
        expr: >-
          sum by (keyspace) (rate(quorate_keyspace_call_errors_total{job="quorate-keyspaces",cause=~"unavailable|timeout|overload|internal"}[5m]))
          / sum by (keyspace) (rate(quorate_keyspace_client_calls_total{job="quorate-keyspaces"}[5m])) > 0.05
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "The cluster fails to serve {{ $value | humanizePercentage }} of the calls in keyspace {{ $labels.keyspace }}."
          runbook: runbooks.md#calls-fail
      - alert: QuorateMemberCorrupt
        expr: max(quorate_corrupt_members{job="quorate"}) > 0
        labels: {severity: critical}
        annotations:
          summary: "The data of a replica differs from that of the majority. The log names its member."
          runbook: runbooks.md#a-member-is-corrupt
      - alert: QuorateClientMemoryHigh
        expr: quorate_client_memory_bytes{job="quorate"} / quorate_client_memory_limit_bytes{job="quorate"} > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "Clients hold {{ $value | humanizePercentage }} of their memory on {{ $labels.instance }}."
          runbook: operations.md#memory-for-clients
      - alert: QuorateClientsDisconnected
        expr: increase(quorate_client_memory_closed_connections_total{job="quorate"}[10m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} has closed connections because the memory for clients was used up. Its log has their addresses."
          runbook: operations.md#memory-for-clients
      - alert: QuorateFailedLogins
        expr: >-
          sum(rate(grpc_server_handled_total{job="quorate",grpc_method="Authenticate",grpc_code="InvalidArgument"}[5m])) > 1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "More than one login per second fails. The audit log has the addresses."
          runbook: security.md#audit-log
      - alert: QuorateOpenFilesHigh
        expr: process_open_fds{job="quorate"} / process_max_fds{job="quorate"} > 0.6
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its open files. It refuses new clients at 75 %."
          runbook: operations.md#open-files
      - alert: QuorateClientCertificateExpires
        expr: increase(quorate_certificate_expiring_client_connections_total{job="quorate"}[1d]) > 0
        labels: {severity: warning}
        annotations:
          summary: "The certificate of a client of {{ $labels.instance }} expires soon. The log of this member names it."
          runbook: runbooks.md#a-certificate-expires
