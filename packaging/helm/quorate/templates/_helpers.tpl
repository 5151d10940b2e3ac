{{/* The name of the StatefulSet. Kubernetes appends 11 characters to it in a label, which can have 63. */}}
{{- define "quorate.name" -}}
{{ ternary .Release.Name (printf "%s-quorate" .Release.Name) (contains "quorate" .Release.Name) | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The DNS name of the headless Service. Each pod has a name below it. */}}
{{- define "quorate.peerDomain" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}
{{- end }}

{{- define "quorate.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "quorate.rootSecret" -}}
{{ .Values.auth.existingSecret | default (printf "%s-root" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.serverSecret" -}}
{{ .Values.tls.serverSecret | default (printf "%s-server-tls" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: quorate
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The metadata of each object after its name. It ends with the labels, so that an object can add more. */}}
{{- define "quorate.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "quorate.selector" . | nindent 2 }}
  app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end }}

{{/* A Secret that gets `data` only if it does not exist. Like the volumes, it outlives the release. */}}
{{- define "quorate.generatedSecret" }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ .name }}
  {{- include "quorate.metadata" .top | nindent 2 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  {{- (lookup "v1" "Secret" .top.Release.Namespace .name).data | default .data | toYaml | nindent 2 }}
{{- end }}
