# A Tocsin cluster of three nodes on this machine. The same file serves every node and every client:
#
#     tocsin up -c cluster.yaml                 all three nodes, Ctrl-C stops them
#     tocsin node --node n1 -c cluster.yaml     one of them
#
# Reading is strict: an unknown key, a number without its unit or a repeated port is refused, and
# everything that is wrong is reported at once. data_dir and what follows it can be overridden by
# environment variables, such as TOCSIN_RAFT__PROFILE=wan or TOCSIN_DATA_DIR=/var/lib/tocsin.

version: 1                  # of this format
cluster_id: local           # nodes refuse data folders and peers of a cluster of another name

# 1, 3, 5 or 7 nodes. Three go on when one is lost, five when two are; an even number gains nothing.
# Do not add or remove nodes once there is data: see docs/operations/upgrade.md.
#   raft: where the nodes talk to each other
#   api:  where clients and workers talk to them; any node will do, it finds the leader
#   http: where Prometheus finds metrics, under /metrics; may be left out
# Until access control exists, only loopback addresses are accepted.
nodes:
  - {id: n1, raft: "127.0.0.1:7101", api: "127.0.0.1:7102", http: "127.0.0.1:7103"}
  - {id: n2, raft: "127.0.0.1:7201", api: "127.0.0.1:7202", http: "127.0.0.1:7203"}
  - {id: n3, raft: "127.0.0.1:7301", api: "127.0.0.1:7302", http: "127.0.0.1:7303"}

# The log and the snapshots; each node keeps its own in data_dir/<id>. A relative path starts from
# the folder of this file. A node's folder holds its votes and what it has acknowledged: without it,
# the node is no longer the member that the others counted on.
data_dir: ./data

# How soon a silent leader is replaced. The profile lan means the two lines below it; wan (2s to 4s,
# 400ms) suits nodes in different regions.
raft:
  profile: lan
  # election_timeout: [500ms, 1s]
  # heartbeat_interval: 100ms
  max_clock_skew: 1s        # wall clocks within it agree; a majority that does corrects cluster time

  # Nodes speak mutual TLS, always. Without a folder here, certificates are made in data_dir/certs at
  # the first start, which serves nodes that share a machine. `tocsin certs create` makes a folder of
  # them; each node needs ca.crt and its own <id>.crt and <id>.key.
  # certs: ./certs
  segment: 16MiB            # of the log on disk; old ones go when a snapshot covers them
  snapshot_every: 64MiB     # of log, on every node at the same entries
  disk_reserve: 32MiB       # kept for the cluster's own work when the disk is full
  batch_operations: 4096    # most in one entry of the log,
  batch: 96KiB              # and most bytes of them; applying an entry is one step of a node
  # Fencing tokens are log indexes. A new cluster whose workers meet targets that have seen tokens of
  # an older one starts its log above them; read only when a node's folder is made.
  # first_index: 1900000000000000

# What a job gets that does not say otherwise. Everything below is the default, written out.
scheduler:
  misfire_grace: 60s        # later than this, an occurrence is a misfire
  misfire: latest           # after an outage: latest (one late run covers the rest), all, or skip
  overlap: queue_one        # while a run is active: queue_one, queue_all, skip, allow, cancel_running

leases:
  default: 30s              # a worker that is silent this long loses its runs; another gets them
  heartbeats_per_lease: 3   # so it speaks up every 10 seconds

retry:
  max_attempts: 3           # with the first
  initial: 10s              # the wait before the second attempt,
  factor: 2                 # doubled each time,
  max: 1h                   # up to this

# Everything that grows has a limit. runs_per_job, run_retention and finished_runs bound the history,
# where the oldest finished runs make room; what is beyond another one is refused.
limits:
  payload: 256KiB           # of a job
  result: 16KiB             # of a run
  jobs: 1000000
  jobs_per_namespace: 1000000
  pending_runs: 1000000
  runs_per_job: 20          # finished runs kept for each job,
  run_retention: 30d        # for this long,
  finished_runs: 1000000    # and this many in all
  fences: 100000            # resources whose highest fencing token is kept

log:
  level: info               # debug, info, warning, error
  format: text              # text or json
