# Every key of release 0.10.0, each with a value other than its default.
version: 1
cluster_id: fixture
nodes:
  - id: n1
    raft: "127.0.0.1:7101"
    api: "127.0.0.1:7201"
    http: "127.0.0.1:7301"
    web: "127.0.0.1:7401"
    listen: 127.0.0.1
  - {id: n2, raft: "127.0.0.1:7102", api: "127.0.0.1:7202", added: true}
auth:
  admins: ["sha256:00112233445566778899aabbccddeeff00112233445566778899aabbccddeeff"]
issuers:
  - name: corp
    url: https://id.example.com
    audience: tocsin
    require: {organisation: acme}
    private: true
    workload: true
    scopes: [openid]
    groups_claim: teams
    name_claim: login
    algorithms: [ES256]
    session: 1h
    contact: help@example.com
    ca: issuer.crt
data_dir: data
raft:
  profile: wan
  election_timeout: [600ms, 1.1s]
  heartbeat_interval: 110ms
  max_clock_skew: 2s
  certs: certificates
  segment: 4MiB
  snapshot_every: 2MiB
  disk_reserve: 1MiB
  disk_min_free: 2MiB
  batch_operations: 2048
  batch: 64KiB
  first_index: 1000
  found_before: "2026-01-02T03:04:05Z"
scheduler: {misfire_grace: 2m, misfire: skip, overlap: allow, host_absence: 3d, attempt_timeout: 2h}
leases: {default: 20s, heartbeats_per_lease: 4}
workers: {proxy_standbys: true}
retry: {max_attempts: 5, initial: 2s, factor: 1.5, max: 2h}
limits:
  payload: 128KiB
  result: 8000B
  jobs: 5000
  jobs_per_namespace: 4000
  pending_runs: 3000
  runs_per_job: 30
  run_retention: 90d
  finished_runs: 2000
  total_outputs: 3MiB
  total_payloads: 4MiB
  total_checkpoints: 5MiB
  fences: 1000
  throttle_connections: false
archive: {enabled: true, retention: 400d, size: 64MiB}
run_logs: {retention: 7d, size: 32MiB, count: 900}
log: {level: warning, format: json}
metrics: {namespaces: true, jobs: true, job_labels: [team]}
web: {hosts: [tocsin.example.com], cert: web.crt, key: web.key}
