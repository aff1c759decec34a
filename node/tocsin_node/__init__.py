"""The Tocsin server. Each layer imports only from the layers listed below it.

cli/                 the `tocsin` commands that need the node
demo/                the fault-tolerance demo
verify/, embedded/   fault-injection checks; an in-process cluster for tests (with pytest_plugin)
supervisor           the process of a sharded node, with one child for each shard
server               one node's listeners, start and stop (run by __main__)
api/                 the gRPC transport: interceptor, forwarding, health
web/                 the web process: dashboard, HTTP API and log endpoints
service/             the RPCs, protos in and protos out: method table, routing, error statuses
runlogs/             the log files of attempts, and their placement on members
group                RaftGroup: connects the replica, the Raft engine and the leader loops
leader/              leader-only loops: fire due jobs, dispatch runs, expire leases
admission/           request validation and defaults
monitoring/          Prometheus metrics, liveness and readiness, checks of the host
recovery/            checking, extracting and restoring backups
fitness              whether this node is fit to lead
replica              this node's copy of the state, between the log and its readers
planning/            which occurrences are due; backfill, audit and explain
core/                the deterministic state machine: the state and its commands
raft/                the replicated log: engine, transport, storage
schedule/            cron expressions, intervals, calendars and time zones
security/            TLS certificates, and the files of a secured cluster
config/              the cluster file
clock/               host and cluster time
runtime/             sockets, log formats, alarms, garbage collection and time slices
"""
