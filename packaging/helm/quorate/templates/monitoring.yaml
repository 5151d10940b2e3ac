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
  # The alerts expect the job `quorate`.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: metrics
{{- end }}

{{- if .Values.monitoring.alerts }}
{{- /* The file is a link to the rules for all installations. Each release limits them to its own pods, and labels its alerts. */}}
{{- $service := printf "%s-peers" $name }}
{{- $own := printf `job="quorate",namespace=%q,service=%q` .Release.Namespace $service }}
{{- $rules := .Files.Get "files/alerts.yaml" | replace `job="quorate"` $own | fromYaml }}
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
