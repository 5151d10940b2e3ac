{{- $name := include "quorate.name" . }}
{{- $domain := include "quorate.peerDomain" . }}
{{- $scheme := include "quorate.scheme" . }}

{{- /* The Secret for each directory below /etc/quorate. */}}
{{- $secrets := dict "cluster" (include "quorate.clusterSecret" .) }}
{{- if .Values.auth.enabled }}
{{- $_ := set $secrets "root" (include "quorate.rootSecret" .) }}
{{- end }}
{{- if .Values.tls.enabled }}
{{- $_ := set $secrets "server-tls" (include "quorate.serverSecret" .) }}
{{- $_ := set $secrets "peer-tls" (include "quorate.peerSecret" .) }}
{{- end }}
{{- with .Values.backup.credentialsSecret }}
{{- $_ := set $secrets "backup-store" (tpl . $) }}
{{- end }}
{{- with .Values.backup.encryptionKeySecret }}
{{- $_ := set $secrets "backup-key" (tpl . $) }}
{{- end }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "quorate.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  serviceName: {{ $name }}-peers
  # The first pod becomes ready only after all have started. Updates still replace one pod at a time.
  podManagementPolicy: Parallel
  # A node that has just returned does not take over leaders yet.
  minReadySeconds: 10
  selector:
    matchLabels:
      {{- include "quorate.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{ include "quorate.labels" (dict "top" . "labels" .Values.podLabels) }}
      annotations: {{ toJson .Values.podAnnotations }}
    spec:
      serviceAccountName: {{ $name }}
      # The variables for a Service with the name quorate or etcd would look like options.
      enableServiceLinks: false
      terminationGracePeriodSeconds: {{ add .Values.stopDelaySeconds 30 }}
      securityContext: {{ toJson .Values.podSecurityContext }}
      imagePullSecrets: {{ include "quorate.pullSecrets" . }}
      nodeSelector: {{ toJson .Values.nodeSelector }}
      tolerations: {{ toJson .Values.tolerations }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ .Values.spread.zones }}
          labelSelector:
            matchLabels:
              {{- include "quorate.selector" . | nindent 14 }}
      {{- $affinity := deepCopy (.Values.affinity | default dict) }}
      {{- if and .Values.spread.onePodPerMachine (not (hasKey $affinity "podAntiAffinity")) }}
      {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" (dict "matchLabels" (fromYaml (include "quorate.selector" .))) }}
      {{- $_ := set $affinity "podAntiAffinity" (dict "requiredDuringSchedulingIgnoredDuringExecution" (list $term)) }}
      {{- end }}
      affinity: {{ toJson $affinity }}
      containers:
        - name: quorate
          image: {{ include "quorate.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          command: [/quorate, start]
          args:
            - --name=$(POD_NAME)
            - --peers={{ $scheme }}://{{ $name }}-{}.{{ $domain }}:2380
            - --expected-nodes=$(EXPECTED_NODES)
            - --cluster-secret-file=/etc/quorate/cluster/{{ .Values.cluster.existingSecretKey }}
            - --data-dir=/data/quorate
            - --listen-client-urls={{ $scheme }}://0.0.0.0:2379
            - --advertise-client-urls={{ $scheme }}://$(POD_NAME).{{ $domain }}:2379
            - --listen-peer-urls={{ $scheme }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if .Values.spread.localityFromPodLabel }}
            - --locality=zone=$(ZONE)
            {{- end }}
            {{- if .Values.auth.enabled }}
            - --root-password-file=/etc/quorate/root/{{ .Values.auth.existingSecretKey }}
            {{- end }}
            {{- if .Values.tls.enabled }}
            - --cert-file=/etc/quorate/server-tls/tls.crt
            - --key-file=/etc/quorate/server-tls/tls.key
            - --peer-cert-file=/etc/quorate/peer-tls/tls.crt
            - --peer-key-file=/etc/quorate/peer-tls/tls.key
            - --peer-trusted-ca-file=/etc/quorate/peer-tls/ca.crt
            # The authority may also issue certificates for other workloads.
            - --peer-cert-allowed-hostname={{ $domain }}
            {{- end }}
            {{- if .Values.tls.requireClientCertificates }}
            - --client-cert-auth
            - --trusted-ca-file=/etc/quorate/server-tls/ca.crt
            {{- end }}
            {{- if .Values.backup.url }}
            - {{ printf "--backup-url=%s" .Values.backup.url | quote }}
            - --backup-interval={{ .Values.backup.interval }}
            - --backup-retention={{ .Values.backup.retention }}
            {{- if .Values.backup.credentialsSecret }}
            - --backup-credentials=/etc/quorate/backup-store/credentials
            {{- end }}
            {{- if .Values.backup.encryptionKeySecret }}
            - --backup-encryption-key=/etc/quorate/backup-key/key
            {{- end }}
            {{- end }}
            {{- $discovery := .Values.discovery }}
            {{- if $discovery.http }}
            - --listen-consul-urls={{ $scheme }}://0.0.0.0:8500
            {{- end }}
            {{- if $discovery.dns }}
            - --listen-dns=0.0.0.0:8600
            - --dns-truncate={{ $discovery.dnsTruncate }}
            {{- end }}
            {{- $hasDiscovery := or $discovery.http $discovery.dns }}
            {{- if $hasDiscovery }}
            - --consul-keyspace={{ $discovery.keyspace }}
            {{- end }}
            {{- with .Values.autoCompactionRetention | default (ternary "1h" "" $hasDiscovery) }}
            - --auto-compaction-retention={{ . }}
            {{- end }}
            {{- with .Values.extraArgs }}{{ toYaml . | nindent 12 }}{{ end }}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: EXPECTED_NODES
              valueFrom: {configMapKeyRef: {name: {{ $name }}, key: expected-nodes}}
            {{- if .Values.spread.localityFromPodLabel }}
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            # With the following variables, commands in `kubectl exec` need no options.
            - {name: ETCDCTL_ENDPOINTS, value: "{{ $scheme }}://$(POD_NAME).{{ $domain }}:2379"}
            {{- if .Values.tls.enabled }}
            - {name: ETCDCTL_CACERT, value: /etc/quorate/server-tls/ca.crt}
            {{- end }}
            {{- if .Values.tls.requireClientCertificates }}
            - {name: ETCDCTL_CERT, value: /etc/quorate/server-tls/tls.crt}
            - {name: ETCDCTL_KEY, value: /etc/quorate/server-tls/tls.key}
            {{- end }}
            {{- if .Values.auth.enabled }}
            - {name: ETCDCTL_USER, value: root}
            - name: ETCDCTL_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ $secrets.root | quote }}, key: {{ .Values.auth.existingSecretKey | quote }}}}
            {{- end }}
            {{- with .Values.extraEnv }}{{ toYaml . | nindent 12 }}{{ end }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
            {{- if $discovery.http }}
            - {name: consul, containerPort: 8500}
            {{- end }}
            {{- if $discovery.dns }}
            - {name: dns, containerPort: 8600, protocol: UDP}
            - {name: dns-tcp, containerPort: 8600}
            {{- end }}
          # /livez also succeeds while a node waits for its cluster or reads its log, so there is no startup probe.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            preStop:
              sleep: {seconds: {{ .Values.stopDelaySeconds }}}
          resources: {{ toJson .Values.resources }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range $directory, $_ := $secrets }}
            - {name: {{ $directory }}, mountPath: /etc/quorate/{{ $directory }}, readOnly: true}
            {{- end }}
            {{- with .Values.extraVolumeMounts }}{{ toYaml . | nindent 12 }}{{ end }}
      volumes:
        {{- range $directory, $secret := $secrets }}
        # 288 is the mode 0440.
        - {name: {{ $directory }}, secret: {secretName: {{ quote $secret }}, defaultMode: 288}}
        {{- end }}
        {{- with .Values.extraVolumes }}{{ toYaml . | nindent 8 }}{{ end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className | default (.Values.global).defaultStorageClass | default (.Values.global).storageClass }}
        storageClassName: {{ ternary "" . (eq . "-") | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage.size }}}
