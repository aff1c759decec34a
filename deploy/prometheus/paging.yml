# One alert for each job that needs attention. Needs Prometheus 2.42 or later.
# Set-up: docs/operations/paging.md
groups:
  - name: tocsin-paging
    rules:
      # Exists while home, or another active shard, does not report its jobs. A cluster that has
      # reported nothing for a day is forgotten.
      - record: job:tocsin_jobs_unknown:group
        expr: >-
          (
            group by (job) (last_over_time(tocsin_job_scan_complete[1d]))
            unless on (job) tocsin_job_scan_complete{shard=~"0|"} == 1
          )
          or group by (job) (
            label_replace(tocsin_shard_active{id!="0"} == 1, "shard", "$1", "id", "(.*)")
            unless on (job, shard) tocsin_job_scan_complete == 1
            and on (job) tocsin_job_scan_complete
          )
      # An alert must keep its labels when the leader changes. If your targets have other labels
      # that differ between nodes, such as a zone, add them to the second "without" list.
      # A firing alert also stays while its job is unknown or may have been omitted.
      - record: tocsin_job:tocsin_job_needs_attention:group
        expr: >-
          group without (alertname, alertstate, severity) (
            group without (cause, shard, instance, pod, container, service, endpoint, node) (
              tocsin_job_needs_attention
            )
            or (
              ALERTS{alertname=~"TocsinJob(Blocked|Failing|Overdue|NotSucceeding)", alertstate="firing"}
              and on (job) job:tocsin_jobs_unknown:group
            )
            or (
              ALERTS{alertname=~"TocsinJob(Blocked|Failing|Overdue|NotSucceeding)", alertstate="firing"}
              and on (job, tocsin_namespace, kind) tocsin_omitted_jobs
            )
          )
      # "for" allows workers to restart, and "keep_firing_for" covers a move between shards.
      - alert: TocsinJobBlocked
        expr: tocsin_job:tocsin_job_needs_attention:group{kind="blocked"}
        for: 2m
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.tocsin_job }} is blocked"
          description: "tocsin job get {{ $labels.tocsin_job }} shows the cause and its fix."
      - alert: TocsinJobFailing
        expr: tocsin_job:tocsin_job_needs_attention:group{kind="failing"}
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.tocsin_job }} has failed"
          description: "tocsin job get {{ $labels.tocsin_job }} shows the error. Retry the failed runs, or dismiss them."
      - alert: TocsinJobOverdue
        expr: tocsin_job:tocsin_job_needs_attention:group{kind="overdue"}
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "A run of {{ $labels.tocsin_job }} has not finished in time"
          description: "See tocsin run list {{ $labels.tocsin_job }}."
      - alert: TocsinJobNotSucceeding
        expr: tocsin_job:tocsin_job_needs_attention:group{kind="alert"}
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.tocsin_job }} has not succeeded in time or cannot be planned"
          description: "See tocsin job get {{ $labels.tocsin_job }}."
      - alert: TocsinJobsOmitted
        expr: >-
          group by (job, tocsin_namespace, kind) (
            tocsin_omitted_jobs
            or (ALERTS{alertname="TocsinJobsOmitted", alertstate="firing"} and on (job) job:tocsin_jobs_unknown:group)
          )
        for: 2m
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "More jobs{{ with $labels.tocsin_namespace }} of {{ . }}{{ end }} need attention than can be named"
          description: tocsin_omitted_jobs counts them, and tocsin job list shows them.
      - alert: TocsinJobsUnknown
        expr: >-
          job:tocsin_jobs_unknown:group
          or (group by (job) (tocsin_raft_is_leader) unless on (job) tocsin_job_scan_complete)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Teams are not being paged for their jobs"
          description: Check that every shard has a leader and is scraped, and that every node sets metrics.jobs.
