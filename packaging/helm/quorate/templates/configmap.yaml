# This number is not part of the pod template, so growing and shrinking restart no pod.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "quorate.name" . }}
  {{- include "quorate.metadata" . | nindent 2 }}
data:
  expected-nodes: {{ .Values.replicas | quote }}
