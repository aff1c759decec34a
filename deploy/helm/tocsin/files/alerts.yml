groups:
  - name: tocsin
    rules:
      # A shard that is down on every node has no series, so the last clause looks for those that it
      # had. It was not simply removed if home has an alarm, and lists it or its targets remain.
      - alert: TocsinNoLeader
        expr: >-
          (count by (job) (up{job=~"tocsin.*"}) unless max by (job) (tocsin_raft_is_leader) == 1)
          or max by (job, shard) (tocsin_raft_is_leader) == 0
          or (
            count by (job, shard) (
              (last_over_time(tocsin_raft_is_leader{shard!=""}[7d]) and on (job, instance) up == 0)
              or (
                last_over_time(tocsin_raft_is_leader{shard!=""}[7d])
                and on (job, shard) label_replace(tocsin_shard_active == 1, "shard", "$1", "id", "(.*)")
              )
            )
            unless max by (job, shard) (tocsin_raft_is_leader)
            and on (job) tocsin_alarms{kind=~"shard|shard_process"} > 0
          )
        for: 30s
        labels: {severity: critical}
        annotations:
          summary: "No reachable node is the leader{{ with $labels.shard }} of shard {{ . }}{{ end }}"
          description: No runs start without one. Bring back a majority of the nodes.
      - alert: TocsinClockUnknown
        expr: min by (job, shard) (tocsin_clock_known) == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: "The leader does not know the time"
          description: No jobs fire. Check time synchronization on the nodes.
      - alert: TocsinNodeDown
        expr: up{job=~"tocsin.*"} == 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: Check the node, and the target's error in Prometheus.
      - alert: TocsinNotScraped
        expr: absent(up{job=~"tocsin.*"})
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Prometheus has no Tocsin targets"
          description: Check service discovery, and that the job name starts with tocsin.
      - alert: TocsinAlarm
        expr: max by (job, shard, kind) (tocsin_alarms) > 0
        for: 2m
        labels: {severity: warning}
        annotations:
          summary: "The cluster has a {{ $labels.kind }} alarm"
          description: tocsin cluster status describes it.
      - alert: TocsinArchiveBehind
        expr: tocsin_archive_lag_seconds > 300
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "The archive of {{ $labels.instance }} is more than five minutes behind"
          description: Runs are not delayed, but history may be incomplete. Run tocsin doctor.
      - alert: TocsinWorkersRefused
        expr: max by (job, shard) (tocsin_workers_refused) > 0
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: "The leader is refusing {{ $value }} workers, so their runs start late"
          description: Run fewer workers with more slots, or add CPU to the nodes.
      - alert: TocsinFrequentElections
        expr: max by (job, shard) (increase(tocsin_raft_leader_changes_total[15m])) > 5
        labels: {severity: warning}
        annotations:
          summary: "The leader keeps changing"
          description: Check the network, the disks and event-loop stalls.
      - alert: TocsinCertificateExpiring
        expr: tocsin_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: {severity: critical}
        annotations:
          summary: "The {{ $labels.certificate }} certificate of {{ $labels.instance }} expires within 14 days"
          description: Run tocsin certs renew.
      - alert: TocsinSchemaHeld
        expr: max by (job) (tocsin_schema_held) == 1
        for: 7d
        labels: {severity: warning}
        annotations:
          summary: "The schema has been pinned for a week"
          description: Some fixes and features wait. Run tocsin cluster upgrade finalize, or roll back.
      # Only the leader has the series of these three rules, so they look back across an election.
      - alert: TocsinJobHeldUp
        expr: max by (job) (last_over_time(tocsin_held_up_jobs[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "A run has held up its job's later work for too long"
          description: tocsin doctor names the run, and the command that ends it.
      - alert: TocsinTokenExpiring
        expr: max by (job) (last_over_time(tocsin_expiring_tokens[5m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Tokens that are in use will expire soon: {{ $value }}"
          description: tocsin doctor names them. A worker stops its commands when its token expires.
      - alert: TocsinBackupOld
        expr: time() - max by (job) (last_over_time(tocsin_last_backup_timestamp_seconds[5m])) > 48 * 3600
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: "No backup is recorded for the last 48 hours"
          description: Run tocsin cluster backup, and schedule it.
      - alert: TocsinStorageNearLimit
        expr: max by (job, shard, kind) (tocsin_stored_bytes{kind!="outputs"} / (tocsin_stored_bytes_limit > 0)) > 0.9
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: "Stored {{ $labels.kind }} exceed 90% of their limit"
          description: New ones are rejected at the limit. Raise it in cluster.yaml.
      - alert: TocsinInternalError
        expr: delta(tocsin_internal_errors[15m]) > 0
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.instance }} had an internal error"
          description: Report it as a bug, with the node's log.
      - alert: TocsinRunsWaiting
        expr: max by (job) (tocsin_oldest_due_age_seconds) > 300
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A run has waited over 5 minutes for a worker"
          description: See tocsin queue list.
      - alert: TocsinJobAlert
        expr: max by (job) (tocsin_alerts) > 0
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: "A job has not succeeded in time or cannot be planned"
          description: tocsin doctor names the job, and what to do.
      - alert: TocsinRunsFailed
        expr: sum by (job, queue) (increase(tocsin_runs_total{outcome="failed"}[10m])) > 0
        labels: {severity: warning}
        annotations:
          summary: "Queue {{ $labels.queue }} has new dead letters"
          description: See tocsin job list --undone.
      - alert: TocsinNotificationsDropped
        expr: max by (job, shard) (tocsin_dropped_events) > max by (job, shard) (tocsin_dropped_events offset 15m)
        labels: {severity: warning}
        annotations:
          summary: "Notifications were dropped"
          description: Check the notification workers and their destinations.
