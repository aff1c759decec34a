# Sends each team the alerts of its own namespace. Replace the example teams and their receivers.
# Set-up: docs/operations/paging.md
route:
  # Gets the cluster's own alerts, and those of namespaces that have no route.
  receiver: platform
  # PagerDuty and Opsgenie open one incident for each group, and page nobody for an alert that joins
  # an open one. So each job, and each further failure, has a group of its own.
  group_by: [job, alertname, tocsin_namespace, kind, tocsin_job, since, again]
  group_wait: 30s
  group_interval: 5m
  repeat_interval: 4h
  # Match the namespace first. Any team can give its jobs any label.
  routes:
    # These alerts of alerts.yml add up all teams' jobs, for which paging.yml alerts the owners.
    - matchers: ['alertname=~"Tocsin(RunsFailed|RunsWaiting|JobAlert|JobHeldUp)"']
      receiver: nobody
    - matchers: ['tocsin_namespace="pay"']
      receiver: pay
      routes:
        - matchers: ['label_severity="page"']
          receiver: pay-oncall
    - matchers: ['tocsin_namespace="data"']
      receiver: data
    - matchers: ['tocsin_namespace="shop"']
      receiver: shop
      # Only for chat or e-mail: one message lists all of the team's jobs that have the same alert.
      # group_by: [job, alertname, tocsin_namespace]

receivers:
  - name: nobody
  - name: platform
    webhook_configs: [{url: "https://pager.example/platform"}]
  - name: pay
    webhook_configs: [{url: "https://pager.example/pay"}]
  - name: pay-oncall
    webhook_configs: [{url: "https://pager.example/pay-oncall"}]
  - name: data
    webhook_configs: [{url: "https://pager.example/data"}]
  - name: shop
    webhook_configs: [{url: "https://pager.example/shop"}]
