{{- if .Values.networkPolicy.enabled }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  # The pods may connect anywhere, because backups, sources and health checks need that.
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
        - podSelector:
            matchLabels:
              {{- include "quorate.initSelector" . | nindent 14 }}
      ports: [{port: 2379}, {port: 2380}]
    {{- /* A rule with an empty list of sources would admit everyone, so it is left out. */}}
    {{- with .Values.networkPolicy.clients }}
    - from: {{ toJson . }}
      ports:
        - {port: 2379}
        {{- range $.Values.service.keyspacePorts }}
        - {port: {{ . }}}
        {{- end }}
        {{- if $.Values.discovery.http }}
        - {port: 8500}
        {{- end }}
        {{- if $.Values.discovery.dns }}
        - {port: 8600, protocol: UDP}
        - {port: 8600}
        {{- end }}
    {{- end }}
    {{- with .Values.networkPolicy.metrics }}
    - from: {{ toJson . }}
      ports: [{port: 2381}]
    {{- end }}
{{- end }}
