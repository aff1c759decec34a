"""The Tocsin server. Each layer imports only from the layers listed below it.

demo/                the fault-tolerance demo
verify/, embedded/   fault-injection checks; an in-process cluster for tests (with pytest_plugin)
server               one node's listeners, start and stop (run by __main__)
api/                 the gRPC transport: interceptor, forwarding, health
web/                 the web process: dashboard, HTTP API and log endpoints
service/             the RPCs, protos in and protos out: method table, routing, error statuses
runlogs/             the log files of attempts, and their placement on members
group                RaftGroup: connects the replica, the Raft engine and the leader loops
leader/              leader-only loops: fire due jobs, dispatch runs, expire leases
admission/           request validation and defaults
metrics, restore     Prometheus metrics; restoring a backup
rotation             replacing the CA
host_checks          the doctor's tests of a node's host
backups              checking a backup, or making one from a data folder
web_process          starts and restarts the web process
fitness              whether this node is fit to lead
metrics_http, probes the HTTP listener for metrics; liveness and readiness
provision, reloading the files of a secured cluster: writing them; following their changes
replica              this node's copy of the state, between the log and its readers
planning/            which occurrences are due; backfill, audit and explain
core/                the deterministic state machine: the state and its commands
raft/                the replicated log: engine, transport, storage
schedule/            cron expressions, intervals, calendars and time zones
config, certs        the cluster file; TLS certificates
clock/, gc_tuning    host and cluster time; garbage collector settings
alarms, ports        conditions that need an operator; choosing free ports
log_format           the formats of the node's own log
loop_monitor         detects event-loop stalls
slicing              time slices for long loops
listening            listening sockets
"""
