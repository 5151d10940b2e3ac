{{- if not .Values.cluster.existingSecret }}
{{- $name := printf "%s-cluster" (include "quorate.name" .) }}
{{- include "quorate.generatedSecret" (dict "top" . "name" $name "data" (dict .Values.cluster.existingSecretKey (randAlphaNum 32 | b64enc))) }}
{{- end }}

{{- if and .Values.auth.enabled (not .Values.auth.existingSecret) }}
{{- $name := include "quorate.rootSecret" . }}
{{- include "quorate.generatedSecret" (dict "top" . "name" $name "data" (dict .Values.auth.existingSecretKey (randAlphaNum 32 | b64enc))) }}
{{- end }}
