# Paths are relative to this file. Set-up: docs/operations/monitoring.md
global:
  scrape_interval: 15s
  evaluation_interval: 15s

# To page each team for its own jobs, add paging.yml: see docs/operations/paging.md.
rule_files: [alerts.yml]

scrape_configs:
  # One job per cluster. The alerts and the dashboard expect its name to start with "tocsin".
  - job_name: tocsin
    scheme: https
    tls_config:
      ca_file: ca.crt
      server_name: node.tocsin.invalid # in every node's certificate, so any address works
    authorization:
      credentials_file: prometheus.token
    static_configs:
      - targets: ["a.example:7103", "b.example:7103", "c.example:7103"]
      # Each shard has its own http ports, which `tocsin shard list -o wide` shows:
      # - targets: ["a.example:7113", "b.example:7113", "c.example:7113"]
