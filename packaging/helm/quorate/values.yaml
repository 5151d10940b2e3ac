# docs/guides/helm.md explains how to operate the cluster.

# For a parent chart with `condition: quorate.enabled`. This chart does not read it.
enabled: true

# The objects have the name RELEASE-quorate. These replace its second part, or all of it. Neither can change after the installation.
nameOverride: ""
fullnameOverride: ""
# Labels for all objects and pods.
commonLabels: {}

# The number of nodes. Before you lower it, run `quorate node decommission` for the pods that will end.
replicas: 3

image:
  # No image is published. Build one with `cargo xtask release image`, and push it to your registry.
  # global.imageRegistry replaces this, and global.imagePullSecrets adds to pullSecrets.
  registry: ""
  repository: quorate
  # The default is the version of the chart's application.
  tag: ""
  # Such as sha256:... It replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# The volume of each pod. Kubernetes does not allow changes after the installation.
storage:
  size: 20Gi
  # The default is global.defaultStorageClass or global.storageClass, and then that of Kubernetes. "-" is no class.
  className: ""

# A node sizes its caches by the limit for memory.
resources:
  requests: {cpu: 500m, memory: 2Gi}
  limits: {memory: 2Gi}

# The chart generates each Secret that you do not name, and keeps it. That needs `helm install`: with `helm template` or Argo CD,
# each run would generate another one, so name all of them. A name may be a template, such as "{{ .Release.Name }}-secrets".
cluster:
  # A Secret, and its key with at least 16 random characters. Pods need them to join.
  existingSecret: ""
  existingSecretKey: secret
  # The DNS domain of Kubernetes.
  domain: cluster.local
  # Whether `helm install` runs a Job that permits the pods to found their cluster. `helm template` and Argo CD cannot tell an
  # installation from an upgrade, so with them set this to false once the cluster exists.
  init: true

auth:
  enabled: true
  # A Secret, and its key with the first password of the administrator `root`, without a newline at its end.
  existingSecret: ""
  existingSecretKey: password

tls:
  # For clients and between nodes. It cannot change after the installation, because the peer URLs would change.
  enabled: true
  # Secrets with the keys tls.crt, tls.key and ca.crt. The guide lists the names that the certificates need.
  serverSecret: ""
  peerSecret: ""
  # Lets cert-manager issue those that are not named, for example {kind: ClusterIssuer, name: internal}. The issuer must provide ca.crt.
  issuerRef: {}
  # Further DNS names at which clients reach the cluster.
  extraNames: []
  # Whether clients need a certificate of the authority in the server's ca.crt.
  requireClientCertificates: false

backup:
  # Such as s3://bucket/prod. If it is empty, the pods leave the backups of the cluster as they are. A new cluster that finds
  # backups here waits for a restore.
  url: ""
  # A Secret whose key `credentials` has lines such as AWS_ACCESS_KEY_ID=... Without it, the pods use the identity of their account.
  credentialsSecret: ""
  # A Secret whose key `key` has 64 hexadecimal digits. Keep a copy outside of the cluster.
  encryptionKeySecret: ""
  interval: 3s
  retention: 7d

# The history that keyspaces keep unless they have their own setting, such as 1h. If it is empty, they keep all, or 1h with discovery.
autoCompactionRetention: ""

# Service discovery for the clients of Consul: docs/guides/discovery.md.
discovery:
  # The HTTP API, at port 8500 of the Service. It uses TLS if tls.enabled is set.
  http: false
  # DNS for .consul, at port 53 of the Service. It only has the keyspaces with `quorate keyspace update NAME --publish-dns`.
  dns: false
  # Whether a reply over UDP that lacks some instances tells the resolver to use TCP.
  dnsTruncate: false
  # The keyspace for clients that name no datacenter.
  keyspace: default

# Limits who can connect to the pods. Each list has the items of `from` in a NetworkPolicy, and an empty one admits nobody.
networkPolicy:
  enabled: false
  # For the ports of the Service. The default is all pods of the namespace.
  clients: [{podSelector: {}}]
  # For port 2381. Add the namespace of Prometheus.
  metrics: [{podSelector: {}}]

# The affinity of the pods. If it has a podAntiAffinity, that replaces spread.onePodPerMachine.
affinity: {}

spread:
  # DoNotSchedule requires an even spread, and ScheduleAnyway prefers it. The first needs the label of the zone on all machines.
  zones: ScheduleAnyway
  # Whether each pod needs a machine of its own.
  onePodPerMachine: true
  # Tells each node its zone, so that it spreads the replicas of a keyspace, too. That matters with more pods than zones. It needs a
  # Kubernetes that copies the label topology.kubernetes.io/zone to pods (PodTopologyLabelsAdmission). Without the label, no pod starts.
  localityFromPodLabel: false

# Both need the Prometheus operator.
monitoring:
  serviceMonitor: false
  alerts: false
  # The labels by which Prometheus selects them.
  labels: {}

service:
  type: ClusterIP
  annotations: {}
  # The ports of keyspaces (`quorate keyspace create NAME --port N`), such as [2479].
  keyspacePorts: []

serviceAccount:
  annotations: {}

# For how long a pod serves after its deletion, while the Service stops sending new connections to it.
stopDelaySeconds: 5

podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# Further options of `quorate start`, such as --log-level=debug.
extraArgs: []
extraEnv: []
extraVolumes: []
extraVolumeMounts: []
podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
priorityClassName: ""
