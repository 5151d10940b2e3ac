{{- $name := include "quorate.name" . }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "quorate.metadata" . | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  # The alerts expect the jobs `quorate` and `quorate-keyspaces`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: metrics
    - port: metrics
      path: /metrics/keyspaces
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate-keyspaces}
{{- end }}

{{- if .Values.monitoring.alerts }}
{{- /* The file is a link to the rules for all installations. Each release limits them to its own pods, and labels its alerts. */}}
{{- $service := printf "%s-peers" $name }}
{{- $own := printf `namespace=%q,service=%q` .Release.Namespace $service }}
{{- $text := .Files.Get "files/alerts.yaml" }}
{{- range list `job="quorate"` `job="quorate-keyspaces"` }}
{{- $text = replace . (printf "%s,%s" . $own) $text }}
{{- end }}
{{- $rules := fromYaml $text }}
{{- range required "files/alerts.yaml has no rules: copy the chart with `cp -rL`" $rules.groups }}
{{- range .rules }}
{{- $_ := set . "labels" (merge (dict "namespace" $.Release.Namespace "service" $service) .labels) }}
{{- end }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  {{- include "quorate.metadata" . | nindent 2 }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
