# Set-up: docs/operations/kubernetes.md

# Required: the image that you built from deploy/Dockerfile and pushed, with its tag or digest.
image: ""
imagePullSecrets: []

# The schema to hold during an upgrade. 13 keeps a rollback to the previous release possible, and 0 holds none.
holdSchema: 0

logFormat: json

# For every pod. Set fsGroup to null on a platform that assigns its own, such as OpenShift.
podSecurityContext:
  runAsNonRoot: true
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}

# The chart creates no Secret. These are the names that `tocsin cluster init --kubernetes` uses.
secrets:
  # Key: cluster.yaml.
  cluster: tocsin-cluster
  # One for each node, in order. Keys: ca.crt, tls.crt and tls.key.
  nodes: [tocsin-a-0, tocsin-b-0, tocsin-c-0, tocsin-d-0, tocsin-e-0]
  # Keys: ca.crt, and token with the role monitor.
  monitor: tocsin-monitor

nodes:
  # 3 or 5, as in the cluster file. It cannot change later.
  count: 3
  # Replaces `image` for the nodes, so that they can be upgraded before the workers.
  image: ""
  # "required" gives each node its own machine. "preferred" lets a trial cluster run on one.
  spread: required
  # A StatefulSet's volume template cannot change later. History stays within this size, even if the class ignores it.
  storage: {size: 20Gi, className: ""}
  # Request one CPU for each shard. Set no CPU limit: a throttled leader misses heartbeats.
  resources:
    requests: {cpu: "1", memory: 1Gi}
  # The API ports of added shards, such as [7112, 7122], as `tocsin shard list -o wide` shows them.
  shardPorts: []
  # More host names for the dashboard. These replace web.hosts of the cluster file.
  webHosts: []
  # For example, [{name: TOCSIN_ARCHIVE__RETENTION, value: 30d}].
  env: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

# Each group is a Deployment. Its keys replace those of workerDefaults. Set a group to null to remove it.
workers:
  default: {}

workerDefaults:
  # "auto" leaves the number to an autoscaler.
  replicas: 2
  # Replaces `image`, for example with one that has the programs of your jobs.
  image: ""
  # What follows `tocsin worker`.
  args: [shell]
  # Only this key of the Secret is mounted.
  credential: {secret: tocsin-worker, key: default.cred}
  # How long a stopping worker waits for its runs. The pod's grace period is 30 s longer.
  drainSeconds: 3570
  # How long a worker has to stop after a failed liveness or startup probe; at most the pod's grace period.
  # Raise it if a handler can block the event loop for minutes.
  probeGraceSeconds: 60
  # Copy the output of runs to the pod's log, for everyone who may read that.
  echoOutput: false
  # /tmp and /var/lib/tocsin, where commands start, are always writable.
  readOnlyRootFilesystem: true
  # An existing account, as `worker kubernetes` needs. Without one, the pod gets no API token.
  serviceAccountName: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
  env: []
  envFrom: []
  volumes: []
  volumeMounts: []
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

# The short Jobs that finish the set-up and check the schema.
jobs:
  resources:
    requests: {cpu: 100m, memory: 128Mi}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

backup:
  enabled: false
  # Required: an existing PersistentVolumeClaim, which outlives the release.
  claim: ""
  schedule: "17 * * * *"
  keep: 48
  timeoutSeconds: 3000
  credential: {secret: tocsin-backup, key: backup.cred}
  # Checking a backup takes as much memory as a node.
  resources:
    requests: {cpu: 100m, memory: 1Gi}
  podAnnotations: {}
  podLabels: {}
  priorityClassName: ""
  nodeSelector: {}
  tolerations: []

# For the dashboard and the HTTP API. The controller must use HTTPS to the nodes, and not buffer responses.
ingress:
  enabled: false
  host: ""
  className: ""
  # The certificate for `host`. Without it, the controller uses its default one.
  tlsSecret: ""
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    nginx.ingress.kubernetes.io/proxy-buffering: "off"

# Of the Service `tocsin`. Some ingress controllers read the backend's protocol from these.
serviceAnnotations: {}

# These two need the Prometheus Operator, and the labels by which your Prometheus selects them.
serviceMonitor:
  enabled: false
  interval: 15s
  labels: {}
alertRules:
  enabled: false
  # One alert for each job that needs attention. Needs Prometheus 2.42 or later.
  paging: false
  labels: {}
