# For `promtool test rules`. The test in alerts.rs checks that nodes really have these series.
rule_files: [../../../../../packaging/monitoring/alerts.yaml]
tests:
  - name: only failures of the cluster fire the alerts for calls
    interval: 1m
    input_series:
      # Node a refuses half of its calls for tenants at their limits. Node b fails to serve a tenth.
      - {series: 'grpc_server_handled_total{job="quorate",instance="a",grpc_type="unary",grpc_code="OK"}', values: 0+500x20}
      - {series: 'grpc_server_handled_total{job="quorate",instance="a",grpc_type="unary",grpc_code="ResourceExhausted"}', values: 0+500x20}
      - {series: 'quorate_server_call_errors_total{job="quorate",instance="a",cause="no_space"}', values: 0+300x20}
      - {series: 'quorate_server_call_errors_total{job="quorate",instance="a",cause="rate_limit"}', values: 0+100x20}
      - {series: 'quorate_server_call_errors_total{job="quorate",instance="a",cause="limit"}', values: 0+100x20}
      - {series: 'grpc_server_handled_total{job="quorate",instance="b",grpc_type="unary",grpc_code="OK"}', values: 0+900x20}
      - {series: 'grpc_server_handled_total{job="quorate",instance="b",grpc_type="unary",grpc_code="Unavailable"}', values: 0+100x20}
      - {series: 'quorate_server_call_errors_total{job="quorate",instance="b",cause="unavailable"}', values: 0+100x20}
      - {series: 'quorate_keyspace_client_calls_total{job="quorate-keyspaces",instance="a",keyspace="full"}', values: 0+300x20}
      - {series: 'quorate_keyspace_call_errors_total{job="quorate-keyspaces",instance="a",keyspace="full",cause="no_space"}', values: 0+300x20}
      - {series: 'quorate_keyspace_client_calls_total{job="quorate-keyspaces",instance="a",keyspace="shop"}', values: 0+200x20}
      - {series: 'quorate_keyspace_client_calls_total{job="quorate-keyspaces",instance="b",keyspace="shop"}', values: 0+200x20}
      - {series: 'quorate_keyspace_call_errors_total{job="quorate-keyspaces",instance="b",keyspace="shop",cause="unavailable"}', values: 0+100x20}
    alert_rule_test:
      - eval_time: 20m
        alertname: QuorateCallsFail
        exp_alerts:
          - exp_labels: {severity: warning, instance: b}
            exp_annotations: {summary: "10% of the calls to b fail.", runbook: "runbooks.md#calls-fail"}
      - eval_time: 20m
        alertname: QuorateKeyspaceCallsFail
        exp_alerts:
          - exp_labels: {severity: warning, keyspace: shop}
            exp_annotations:
              summary: The cluster fails to serve 25% of the calls in keyspace shop.
              runbook: runbooks.md#calls-fail
  - name: a rate limit that keeps refusing calls fires one alert, with the name of its keyspace
    interval: 1m
    input_series:
      - {series: 'quorate_problems{job="quorate",instance="a",kind="rate_limited"}', values: 1x4 0x4}
      - {series: 'quorate_keyspace_problem{job="quorate",instance="a",kind="rate_limited",keyspace="shop"}', values: 1x4 stale}
    alert_rule_test:
      - eval_time: 3m
        alertname: QuorateRateLimited
        exp_alerts:
          - exp_labels: {severity: warning, kind: rate_limited, keyspace: shop}
            exp_annotations:
              summary: The rate limit of keyspace shop keeps refusing calls. See `quorate status`.
              runbook: runbooks.md#a-keyspace-exceeds-its-rate-limit
      - {eval_time: 6m, alertname: QuorateRateLimited, exp_alerts: []}
