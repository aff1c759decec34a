# A three-node Tocsin cluster on this machine. All nodes and clients use the same file:
#
#     tocsin up -c cluster.yaml                 # start all nodes; Ctrl-C stops them
#     tocsin node --node n1 -c cluster.yaml     # start one node
#
# See docs/reference/configuration.md for every key. Unknown keys, missing units and duplicate
# addresses are errors. Environment variables can override every key here except version, cluster_id,
# nodes and auth, for example TOCSIN_RAFT__PROFILE=wan or TOCSIN_DATA_DIR=/var/lib/tocsin.

version: 1                  # file format version
cluster_id: local           # nodes reject peers and data directories with a different id

# 1, 3, 5 or 7 nodes. Three tolerate one failure, five tolerate two.
# Do not add or remove nodes here once the cluster has data: see docs/operations/membership.md.
#   raft: traffic between nodes
#   api:  gRPC for clients and workers, which can connect to any node
#   http: Prometheus metrics at /metrics (optional)
#   web:  the dashboard and the HTTP API (optional)
# Addresses beyond loopback need a cluster file and certificates from `tocsin cluster init`.
nodes:
  - {id: n1, raft: "127.0.0.1:7101", api: "127.0.0.1:7102", http: "127.0.0.1:7103", web: "127.0.0.1:7104"}
  - {id: n2, raft: "127.0.0.1:7201", api: "127.0.0.1:7202", http: "127.0.0.1:7203", web: "127.0.0.1:7204"}
  - {id: n3, raft: "127.0.0.1:7301", api: "127.0.0.1:7302", http: "127.0.0.1:7303", web: "127.0.0.1:7304"}

# Only the user who starts the nodes can call them. Their first start creates certificates and the
# credential .tocsin-local/admin.cred beside this file, where commands and Client() find it.
auth: local

# Each node stores its log, snapshots and votes in data_dir/<id>. A relative path is relative to
# this file. A node that loses its directory must rejoin: see docs/operations/recovery.md.
data_dir: ./data

# Each node keeps ended runs and past definitions in data_dir/<id>.archive, beyond the limits below.
archive:
  enabled: true             # the default is false
  retention: 90d
  size: 20GiB               # of records on each node; the write-ahead log is extra

# Prometheus gets a series for each job that needs attention: see docs/operations/paging.md.
metrics:
  jobs: true                # the default is false
  # job_labels: [owner, severity]

# Workers behind a load balancer keep a connection to every node: see docs/operations/network.md.
workers:
  proxy_standbys: true      # the default is false

# The values below are the defaults, except the examples for certs, first_index and attempt_timeout.
raft:
  # The profile sets how quickly a silent leader is replaced. lan uses the two timings shown;
  # wan uses [2s, 4s] and 400ms, for nodes in different regions. If the leader's connections close,
  # an election starts without that wait.
  profile: lan
  # election_timeout: [500ms, 1s]
  # heartbeat_interval: 100ms
  max_clock_skew: 1s        # a majority of wall clocks this close together corrects cluster time

  # Nodes always use mutual TLS. Without auth, certificates are created in data_dir/certs on first
  # start. See docs/operations/certificates.md.
  # certs: ./certs          # a folder that already holds them; not with auth: local
  segment: 16MiB            # size of a log file; old files are deleted once two snapshots cover them
  snapshot_every: 64MiB     # this much log, 100,000 entries or the end of a burst starts a snapshot
  disk_reserve: 32MiB       # reserved for the cluster's own writes when the disk is full
  disk_min_free: 256MiB     # user writes and waiting runs stop below this, until this + 2 x disk_reserve is free
  batch_operations: 4096    # maximum operations in one log entry; a bulk request can count as one
  batch: 96KiB              # operations share a log entry up to this size; a larger one gets its own
  # Fencing tokens are log indexes. If your targets have seen tokens from an earlier cluster, start
  # the log above them. Read only when a data directory is created.
  # first_index: 1900000000000000

# Jobs can override the scheduler policies, the lease duration and the retry policy.
scheduler:
  misfire_grace: 60s        # an occurrence later than this is a misfire
  # attempt_timeout: 1h     # for new jobs that set none, instead of 24h

leases:
  default: 30s              # a worker loses its runs after this long without a heartbeat
  heartbeats_per_lease: 3   # a minimum: workers send one a second, unless a large fleet is paced

retry:
  max_attempts: 3           # including the first
  initial: 10s              # delay before the first retry; each delay varies by up to 10%
  factor: 2                 # multiplies the delay after each retry
  max: 1h                   # maximum delay

# runs_per_job, run_retention and finished_runs evict the oldest finished runs, and total_outputs
# the oldest outputs. A full total evicts from the namespace that holds the most. The other limits
# reject requests, but small teams may take a shared total to 125%: see docs/operations/sharing.md.
# Without --from, `tocsin cluster init` sets runs_per_job to 1000 and finished_runs to 250000.
limits:
  payload: 256KiB           # per job
  result: 16KiB             # a run with a larger result succeeds without it
  jobs: 1000000
  # jobs_per_namespace: 1000000  # defaults to jobs, and cannot exceed it
  pending_runs: 1000000
  runs_per_job: 20          # finished runs in memory per job, besides failed triggered runs
  run_retention: 30d        # how long finished runs stay in memory, except each job's newest
  finished_runs: 1000000    # finished runs in memory in total
  fences: 100000            # resources whose highest fencing token is stored
  # A new cluster starts with these totals. Removing one of the keys keeps its last value.
  # total_outputs: 128MiB   # results and errors; the oldest are dropped (docs/operations/sizing.md)
  # total_payloads: 1GiB
  # total_checkpoints: 128MiB

log:
  level: info               # debug, info, warning, error
  format: text              # text or json; the line that says a node is ready is always text
