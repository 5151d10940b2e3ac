{{- $name := include "quorate.name" . }}
{{- if .Values.monitoring.serviceMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- include "quorate.metadataWith" (dict "top" . "labels" .Values.monitoring.labels) | nindent 2 }}
spec:
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  # The alerts expect the jobs `quorate` and `quorate-keyspaces`.
  endpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: quorate}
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
  {{- include "quorate.metadataWith" (dict "top" . "labels" .Values.monitoring.labels) | nindent 2 }}
spec:
  {{- toYaml $rules | nindent 2 }}
{{- end }}
