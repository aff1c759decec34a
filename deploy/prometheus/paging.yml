# One alert for each job that needs attention. Needs Prometheus 2.42 or later.
# Set-up: docs/operations/paging.md
groups:
  - name: tocsin-paging
    # Several rules read their own last result, which Prometheus finds for only 5 minutes.
    interval: 15s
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
          group without (alertname, alertstate, severity, since) (
            group without (cause, shard, instance, pod, container, service, endpoint, node) (tocsin_job_needs_attention)
            or (
              ALERTS{alertname=~"TocsinJob(Undone|Blocked|Overdue)", alertstate="firing", again=""}
              and on (job) job:tocsin_jobs_unknown:group
            )
            or (
              ALERTS{alertname=~"TocsinJob(Undone|Blocked|Overdue)", alertstate="firing", again=""}
              and on (job, tocsin_namespace, kind) tocsin_omitted_jobs
            )
          )
      # The dashboard that alerts link to. If people reach it at another address, such as a proxy,
      # add labels: {url: "https://tocsin.example"} to this rule.
      - record: job:tocsin_dashboard_info:group
        expr: >-
          topk by (job) (1, group by (job, url) (tocsin_dashboard_info))
          or on (job) (job:tocsin_dashboard_info:group and on (job) job:tocsin_jobs_unknown:group)
      # A job's count, the time of its newest failure, and that time as it was when its alert began.
      # The first and the last stay while the alert fires. A job that has no count or time gets 1 and 0.
      - record: tocsin_job:tocsin_job_undone_count:max
        expr: >-
          max by (job, tocsin_job) (tocsin_job_undone_count)
          or (tocsin_job:tocsin_job_undone_count:max and on (job, tocsin_job) ALERTS{alertname="TocsinJobUndone"})
          or group by (job, tocsin_job) (tocsin_job:tocsin_job_needs_attention:group{kind="undone"})
      - record: tocsin_job:tocsin_job_undone_time_seconds:max
        expr: >-
          max by (job, tocsin_job) (tocsin_job_undone_time_seconds)
          or 0 * group by (job, tocsin_job) (tocsin_job:tocsin_job_needs_attention:group{kind="undone"})
      - record: tocsin_job:tocsin_job_undone_time_seconds:first
        expr: >-
          (tocsin_job:tocsin_job_undone_time_seconds:first and on (job, tocsin_job) ALERTS{alertname="TocsinJobUndone"})
          or tocsin_job:tocsin_job_undone_time_seconds:max
      # The label "since" makes a failure after a repair or dismissal a new alert, even if Alertmanager
      # has not yet reported the end of the last one.
      - alert: TocsinJobUndone
        expr: >-
          tocsin_job:tocsin_job_needs_attention:group{kind="undone"}
          * on (job, tocsin_job) group_left tocsin_job:tocsin_job_undone_count:max
          * on (job, tocsin_job) group_left (since) count_values by (job, tocsin_job) (
            "since", floor(tocsin_job:tocsin_job_undone_time_seconds:first)
          )
        keep_firing_for: 2m
        labels:
          severity: warning
          since: '{{ if ne $labels.since "0" }}{{ $labels.since | humanizeTimestamp }}{{ end }}'
        annotations:
          summary: '{{ $labels.tocsin_job }} has undone work ({{ printf "%.0f" $value }} on its list)'
          description: &verbs >-
            "tocsin job list {{ $labels.tocsin_namespace }}/ --undone" shows the work and why it is undone.
            "tocsin job repair {{ $labels.tocsin_job }}" finishes it, and repeats no success.
            Read its plan first: a stuck attempt may already have had its effect.
          dashboard: &dashboard >-
            {{ with printf "job:tocsin_dashboard_info:group{job=%q}" $labels.job | query -}}
            {{ . | first | label "url" }}/?namespace={{ $labels.tocsin_namespace }}#undone
            {{- end }}
      # When a job last paged, and its newest failure then. A further failure is due for a page once
      # an hour has passed. Prometheus keeps this time, so a new leader does not start the hour again.
      - record: tocsin_job:tocsin_job_page_time_seconds:last
        expr: >-
          time() * group by (job, tocsin_job) (
            tocsin_job:tocsin_job_undone_time_seconds:max > tocsin_job:tocsin_job_undone_time_seconds:paged
            and time() - tocsin_job:tocsin_job_page_time_seconds:last >= 3600
          )
          or (tocsin_job:tocsin_job_page_time_seconds:last and on (job, tocsin_job) ALERTS{alertname="TocsinJobUndone"})
          or time() * group by (job, tocsin_job) (tocsin_job:tocsin_job_undone_time_seconds:max)
      - record: tocsin_job:tocsin_job_undone_time_seconds:paged
        expr: >-
          (tocsin_job:tocsin_job_undone_time_seconds:max and tocsin_job:tocsin_job_page_time_seconds:last == time())
          or (tocsin_job:tocsin_job_undone_time_seconds:paged and on (job, tocsin_job) ALERTS{alertname="TocsinJobUndone"})
      # Alertmanager notifies again only for a new alert. So for further failures, a job has this second
      # one. Its label "again" is only the hour of the page, so that two Prometheus servers agree on it.
      - alert: TocsinJobUndone
        expr: >-
          group without (alertname, alertstate, severity) (ALERTS{alertname="TocsinJobUndone", again=""})
          * on (job, tocsin_job) group_left tocsin_job:tocsin_job_undone_count:max
          * on (job, tocsin_job) group_left (again) count_values by (job, tocsin_job) (
            "again",
            3600 * floor(tocsin_job:tocsin_job_page_time_seconds:last / 3600)
            and tocsin_job:tocsin_job_undone_time_seconds:paged > tocsin_job:tocsin_job_undone_time_seconds:first
          )
        labels: {severity: warning, again: "{{ $labels.again | humanizeTimestamp }}"}
        annotations:
          summary: '{{ $labels.tocsin_job }} got more undone work ({{ printf "%.0f" $value }} on its list)'
          description: *verbs
          dashboard: *dashboard
      # When each job became blocked. This replaces "for", which a restart of Prometheus resets.
      - record: tocsin_job:tocsin_job_blocked_time_seconds:first
        expr: >-
          (tocsin_job:tocsin_job_blocked_time_seconds:first and tocsin_job:tocsin_job_needs_attention:group)
          or timestamp(tocsin_job:tocsin_job_needs_attention:group{kind="blocked"})
      # The 2 minutes allow workers to restart, and "keep_firing_for" covers a move between shards.
      - alert: TocsinJobBlocked
        expr: >-
          tocsin_job:tocsin_job_needs_attention:group{kind="blocked"} and on (job, tocsin_job) (
            time() - tocsin_job:tocsin_job_blocked_time_seconds:first >= 2 * 60
            or ALERTS{alertname="TocsinJobBlocked"}
          )
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.tocsin_job }} is blocked"
          description: "tocsin job get {{ $labels.tocsin_job }} shows the cause and its fix."
          dashboard: *dashboard
      - alert: TocsinJobOverdue
        expr: tocsin_job:tocsin_job_needs_attention:group{kind="overdue"}
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "{{ $labels.tocsin_job }} is overdue"
          description: "tocsin job get {{ $labels.tocsin_job }} shows which deadline it missed."
          dashboard: *dashboard
      - record: tocsin_namespace:tocsin_omitted_time_seconds:first
        expr: >-
          (tocsin_namespace:tocsin_omitted_time_seconds:first and on (job, tocsin_namespace, kind) tocsin_omitted_jobs)
          or time() * group by (job, tocsin_namespace, kind) (tocsin_omitted_jobs)
      - alert: TocsinJobsOmitted
        expr: >-
          group by (job, tocsin_namespace, kind) (
            time() - tocsin_namespace:tocsin_omitted_time_seconds:first >= 2 * 60
            or (ALERTS{alertname="TocsinJobsOmitted"} and on (job, tocsin_namespace, kind) tocsin_omitted_jobs)
            or (ALERTS{alertname="TocsinJobsOmitted"} and on (job) job:tocsin_jobs_unknown:group)
          )
        keep_firing_for: 2m
        labels: {severity: warning}
        annotations:
          summary: "More jobs{{ with $labels.tocsin_namespace }} of {{ . }}{{ end }} need attention than can be named"
          description: tocsin_omitted_jobs counts them, and tocsin job list shows them.
          dashboard: *dashboard
      - alert: TocsinJobsUnknown
        expr: >-
          job:tocsin_jobs_unknown:group
          or (group by (job) (tocsin_raft_is_leader) unless on (job) tocsin_job_scan_complete)
        for: 5m
        labels: {severity: critical}
        annotations:
          summary: "Teams are not being paged for their jobs"
          description: Check that every shard has a leader and is scraped, and that every node sets metrics.jobs.
