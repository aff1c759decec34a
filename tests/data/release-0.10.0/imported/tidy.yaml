# Imported from kubernetes: tidy
job: default/tidy
cron: 0 3 * * *
tz: UTC
dst_gap: skip
dst_fold: both
overlap: queue_one
misfire: latest
lease: 10m
queue: kubernetes.shop
max_attempts: 7
retry_initial: 10s
retry_factor: 2
retry_max: 10m
attempt_timeout: 31d
kubernetes:
  spec:
    containers:
    - name: main
      image: busybox
labels:
  kubernetes-namespace: shop
  kubernetes-cronjob: tidy
  imported-from: kubernetes
start: '2090-01-01T03:00:30Z'
