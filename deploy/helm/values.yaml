# docs/kubernetes.md explains how to install, scale and restore. You have to set `image.repository` and one choice of `tls`.

image:
  # Your image: deploy/Dockerfile, and the package of your state machine on top of it.
  repository: ""
  # Empty: the chart's appVersion.
  tag: ""
  # sha256:...; it replaces the tag.
  digest: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

# MODULE:CLASS. Empty: the built-in key-value store.
stateMachine: ""
# The name of this release's program, such as the tag of its image; see docs/deploy.md. Empty: a hash of the code.
# The chart refuses a `program` in `config`, because the old pods read that file too.
program: ""

# Three nodes survive the loss of one, five the loss of two. Change it with `helm upgrade`, not with `kubectl scale`.
replicaCount: 3

# Further settings of the nodes, as the text of a TOML file; see docs/reference.md.
# The grace period of the pods follows its stop_timeout.
config: ""
# Further options of `octopii serve`.
extraArgs: []
# text or json.
logFormat: json

tls:
  # Without TLS, everyone who reaches a node is an administrator.
  enabled: true
  # Either let cert-manager issue all certificates, for example {kind: ClusterIssuer, name: company-ca},
  issuerRef: {}
  # or name a secret with tls.crt, tls.key and ca.crt. All nodes share it. Workers and backups then need theirs, in
  # `workers.tlsSecretName` and `backup.tlsSecretName`.
  secretName: ""
  # The role of each of your applications, by a DNS name in its certificate, for example {shop.example.com: write}.
  clients: {}

# Kubernetes does not let you change these after the installation. Volumes outlive their pods and the release.
persistence:
  size: 10Gi
  # Empty: the default class. Every write waits for a sync of this volume.
  storageClassName: ""

# docs/capacity.md says how much memory a node needs. With a limit on memory, set max_memory to two thirds of it.
# A CPU limit would stall heartbeats.
resources:
  requests: {cpu: 500m, memory: 512Mi}

# required: no two nodes share a host, so there have to be `replicaCount` hosts. preferred: they may, as in kind or minikube.
podAntiAffinity: required
nodeAffinity: {}
# Empty: spread over zones where possible. A constraint without `labelSelector` gets that of the nodes.
topologySpreadConstraints: []
nodeSelector: {}
tolerations: []
priorityClassName: ""
# An existing service account for the nodes, such as one with the rights for `archive.url`.
serviceAccountName: ""
podAnnotations: {}
podLabels: {}
extraEnv: []
extraEnvFrom: []
extraVolumes: []
extraVolumeMounts: []

# /v1/status. Passes once the node has loaded its state, with or without a leader. The pod restarts after an hour.
startupProbe: {periodSeconds: 1, timeoutSeconds: 5, failureThreshold: 3600}
# /readyz. Passes while the node has caught up and accepts calls; on a new standby, only once the next pod may stop.
# So a rolling update waits for the switch to new code. The Service and drains also wait for a pod that is not ready,
# but an update may still stop pods with higher numbers.
readinessProbe: {periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 3}
# /livez. Passes while the process responds, with or without a leader. Decoding a large snapshot can silence it for a
# while, so the pod restarts only after two minutes.
livenessProbe: {periodSeconds: 10, timeoutSeconds: 5, failureThreshold: 12}

# Seconds that a node goes on after its pod is deleted, so that the Service stops sending it new connections first.
# The node then has stop_timeout plus 15 seconds to stop.
preStopSeconds: 3

# Lets a drain evict one node at a time.
podDisruptionBudget:
  enabled: true

# The address for clients. It leads to the nodes that are ready.
service:
  annotations: {}

# Admits only the pods of this release and the peers in `from`, such as [{podSelector: {matchLabels: {app: shop}}}].
networkPolicy:
  enabled: false
  from: []

# `octopii worker`, in the same image; see docs/workers.md.
workers:
  enabled: false
  # Modules with tasks, such as [shop.tasks].
  modules: []
  replicaCount: 2
  # Jobs that a worker runs at a time. It is not used if `extraArgs` has --processes.
  concurrency: 8
  # Time for running jobs to finish when a worker stops.
  graceSeconds: 25
  # Time for which a new worker must stay up before it replaces an old one. Keep it above the time of your imports.
  minReadySeconds: 30
  extraArgs: []
  # Needed with `tls.secretName`.
  tlsSecretName: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  serviceAccountName: ""
  affinity: {}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  podLabels: {}
  extraEnv: []
  extraEnvFrom: []
  extraVolumes: []
  extraVolumeMounts: []

# Continuous backup; see docs/backups.md. Its other settings go into `config`.
archive:
  # Such as s3://bucket/shop, or the mountPath of a shared volume in `extraVolumeMounts`. Empty: none.
  url: ""
  # A secret whose keys become variables of the nodes, such as AWS_ACCESS_KEY_ID and AWS_ENDPOINT_URL.
  secretName: ""

# `octopii snapshot save` on a schedule.
backup:
  enabled: false
  # An existing PersistentVolumeClaim. The files are named NAME-20270120T030000Z.snapshot.
  claimName: ""
  schedule: "0 3 * * *"
  timeZone: Etc/UTC
  # Number of files to keep. Older ones are deleted after a backup has succeeded, except those of other clusters.
  keep: 7
  # Time for one backup with its retries.
  deadlineSeconds: 3600
  # Needed with `tls.secretName`.
  tlsSecretName: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []
  podAnnotations: {}
  podLabels: {}

# The Job that changes the members before an upgrade or a rollback. It has the nodes' nodeSelector and tolerations.
scaleHook:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}

# Begins a new cluster with a backup. It needs `replicaCount: 1`; grow afterwards.
restore:
  claimName: ""
  file: ""
  # Or the URL of an archive, for its newest state. It uses the keys in `archive.secretName`.
  archive: ""

# For all pods. They meet the Pod Security Standard `restricted`, have a read-only root, and do not use the Kubernetes API.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 5001
  runAsGroup: 5001
  fsGroup: 5001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}

clusterDomain: cluster.local
nameOverride: ""
fullnameOverride: ""
