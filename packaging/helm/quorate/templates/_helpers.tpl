{{/* A parent chart may have this one twice, with two aliases. Each is then the name of the chart. */}}
{{- define "quorate.chartName" -}}
{{ .Values.nameOverride | default .Chart.Name | lower | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The name of the StatefulSet. Kubernetes appends 11 characters to it in a label, which can have 63. */}}
{{- define "quorate.name" -}}
{{- $chart := include "quorate.chartName" . }}
{{- $usual := ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name) -}}
{{ tpl (.Values.fullnameOverride | default "") . | default $usual | trunc 52 | trimSuffix "-" }}
{{- end }}

{{/* The URL for clients. A parent chart gets it with: include "quorate.endpoint" .Subcharts.quorate */}}
{{- define "quorate.endpoint" -}}
{{ include "quorate.scheme" . }}://{{ include "quorate.name" . }}.{{ .Release.Namespace }}.svc:2379
{{- end }}

{{- define "quorate.image" -}}
{{- $image := .Values.image }}
{{- with (.Values.global).imageRegistry | default $image.registry }}{{ trimSuffix "/" . }}/{{ end }}
{{- $image.repository }}
{{- with $image.digest }}@{{ . }}{{ else }}:{{ $image.tag | default $.Chart.AppVersion }}{{ end }}
{{- end }}

{{/* A list in JSON. Each item of the values is a name, or an object with a name. */}}
{{- define "quorate.pullSecrets" -}}
{{- $all := list }}
{{- range concat ((.Values.global).imagePullSecrets | default list) (.Values.image.pullSecrets | default list) }}
{{- $all = append $all (ternary (dict "name" .) . (kindIs "string" .)) }}
{{- end }}
{{- toJson (uniq $all) }}
{{- end }}

{{/* The DNS name of the headless Service. Each pod has a name below it. */}}
{{- define "quorate.peerDomain" -}}
{{ include "quorate.name" . }}-peers.{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}
{{- end }}

{{- define "quorate.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "quorate.rootSecret" -}}
{{ tpl (.Values.auth.existingSecret | default "") . | default (printf "%s-root" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.serverSecret" -}}
{{ tpl (.Values.tls.serverSecret | default "") . | default (printf "%s-server-tls" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.clusterSecret" -}}
{{ tpl (.Values.cluster.existingSecret | default "") . | default (printf "%s-cluster" (include "quorate.name" .)) }}
{{- end }}

{{- define "quorate.peerSecret" -}}
{{ tpl (.Values.tls.peerSecret | default "") . | default (printf "%s-peer-tls" (include "quorate.name" .)) }}
{{- end }}

{{/* The pod of the Job has another name than the nodes, so that no Service or budget selects it. */}}
{{- define "quorate.initSelector" -}}
app.kubernetes.io/name: {{ printf "%s-init" (include "quorate.chartName" .) | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{- define "quorate.selector" -}}
app.kubernetes.io/name: {{ include "quorate.chartName" . | quote }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of an object in JSON. Those of the selector win over its own `labels`, and these over the common ones. */}}
{{- define "quorate.labels" -}}
{{- $selector := fromYaml (include "quorate.selector" .top) }}
{{- $common := dict }}
{{- range $name, $value := .top.Values.commonLabels }}{{ $_ := set $common $name (tpl $value $.top) }}{{ end }}
{{- toJson (merge $selector (.labels | default dict) $common) }}
{{- end }}

{{/* The metadata of an object after its name. */}}
{{- define "quorate.metadataWith" -}}
{{- $usual := dict "app.kubernetes.io/version" .top.Chart.AppVersion "app.kubernetes.io/managed-by" .top.Release.Service -}}
namespace: {{ .top.Release.Namespace | quote }}
labels: {{ include "quorate.labels" (dict "top" .top "labels" (merge $usual (.labels | default dict))) }}
{{- end }}

{{- define "quorate.metadata" -}}
{{ include "quorate.metadataWith" (dict "top" . "labels" dict) }}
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
