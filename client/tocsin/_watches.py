"""The limit of `WatchRunsRequest.runs`, which the node enforces and a wait stays within."""

WATCHED_RUNS_MAX = 1_000
