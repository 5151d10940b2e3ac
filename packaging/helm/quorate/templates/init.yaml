{{- /* Not a hook: `helm install --wait` would wait for the pods first, and Argo CD repeats hooks at each sync. */}}
{{- if and .Release.IsInstall .Values.cluster.init }}
{{- $name := include "quorate.name" . }}
{{- $domain := include "quorate.peerDomain" . }}
{{- $scheme := include "quorate.scheme" . }}
{{- $secrets := dict "cluster" (include "quorate.clusterSecret" .) }}
{{- if .Values.tls.enabled }}
{{- $_ := set $secrets "peer-tls" (include "quorate.peerSecret" .) }}
{{- end }}
# Permits the pods to found their cluster. It runs once, so pods that lose all volumes later wait for an operator.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-init
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  template:
    metadata:
      labels: {{ merge (fromYaml (include "quorate.initSelector" .)) (fromJson (include "quorate.labels" (dict "top" . "labels" .Values.podLabels))) | toJson }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      restartPolicy: OnFailure
      serviceAccountName: {{ $name }}
      enableServiceLinks: false
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ include "quorate.pullSecrets" . }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      containers:
        - name: init
          image: {{ include "quorate.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/quorate, init]
          args:
            - --name={{ $name }}-0
            - --peers={{ $scheme }}://{{ $name }}-{}.{{ $domain }}:2380
            - --expected-nodes={{ .Values.replicas }}
            - --cluster-secret-file=/etc/quorate/cluster/{{ .Values.cluster.existingSecretKey }}
            {{- if .Values.tls.enabled }}
            - --peer-cert-file=/etc/quorate/peer-tls/tls.crt
            - --peer-key-file=/etc/quorate/peer-tls/tls.key
            - --peer-trusted-ca-file=/etc/quorate/peer-tls/ca.crt
            {{- end }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {cpu: 100m, memory: 128Mi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            {{- range $directory, $_ := $secrets }}
            - {name: {{ $directory }}, mountPath: /etc/quorate/{{ $directory }}, readOnly: true}
            {{- end }}
      volumes:
        {{- range $directory, $secret := $secrets }}
        - {name: {{ $directory }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        {{- end }}
{{- end }}
