# Three nodes and their workers on one machine. Start them with ./compose-up.sh.
# Manual: docs/operations/containers.md
x-tocsin: &tocsin
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    args: {BASE: "${TOCSIN_BASE:-python:3.15-slim-trixie}", TOCSIN_UID: "${TOCSIN_UID}"}
  user: "${TOCSIN_UID:?run compose-up.sh, or set it to the user id that owns the prod folder}:0"
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *tocsin
  read_only: true
  tmpfs: [/tmp]
  stop_grace_period: 30s
  environment:
    # To be able to undo an upgrade, set this in .env to the previous release's schema, 13.
    TOCSIN_HOLD_SCHEMA: "${TOCSIN_HOLD_SCHEMA:-}"
  healthcheck:
    # The certificate does not name localhost, and the probe sends no secret.
    test: [CMD, curl, --fail, --silent, --noproxy, "*", --insecure, "https://localhost:7103/readyz"]
    interval: 5s
    timeout: 3s
    start_period: 10m

x-worker: &worker
  <<: *tocsin
  # The drain's time limit, and 20 s more to report the stopped attempts and send their logs.
  stop_grace_period: "${TOCSIN_DRAIN_TIMEOUT:-1h}20s"
  # Compose then stops the workers first, so that they can report the runs that they finish.
  depends_on: [n1, n2, n3]
  environment: &worker-environment
    TOCSIN_DRAIN_TIMEOUT: "${TOCSIN_DRAIN_TIMEOUT:-1h}"
    TOCSIN_LOG_FORMAT: "${TOCSIN_LOG_FORMAT:-text}"
    TOCSIN_ECHO_OUTPUT: "${TOCSIN_ECHO_OUTPUT:-false}"
    TOCSIN_HEALTH_PORT: "7105"
  healthcheck:
    test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:7105/readyz"]
    interval: 5s
    timeout: 3s
    start_period: 1m

# A node records the cluster's founding in its folder in prod, so that an empty volume never founds
# a second one. That mount must stay writable.
#
# With shards, the published ports still serve every namespace. To reach shard 1 while home's
# process is down, also publish its API port, such as "127.0.0.1:7112:7112".
services:
  n1:
    <<: *node
    command: node --node n1 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N1_FLAGS:-}
    volumes: ["./prod/n1:/etc/tocsin", "n1:/var/lib/tocsin"]
    ports: ["127.0.0.1:7102:7102", "127.0.0.1:7104:7104"]
  n2:
    <<: *node
    command: node --node n2 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N2_FLAGS:-}
    volumes: ["./prod/n2:/etc/tocsin", "n2:/var/lib/tocsin"]
    ports: ["127.0.0.1:7202:7102", "127.0.0.1:7204:7104"]
  n3:
    <<: *node
    command: node --node n3 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N3_FLAGS:-}
    volumes: ["./prod/n3:/etc/tocsin", "n3:/var/lib/tocsin"]
    ports: ["127.0.0.1:7302:7102", "127.0.0.1:7304:7104"]
  worker:
    <<: *worker
    command: worker shell --secrets-dir /etc/tocsin-worker/secrets --credentials /etc/tocsin-worker/default.cred -e n1:7102,n2:7102,n3:7102
    environment:
      <<: *worker-environment
      HOME: /var/lib/tocsin # where commands start
    # A folder, because a mounted file would not follow a replaced credential.
    volumes: ["./prod/worker:/etc/tocsin-worker:ro", "worker:/var/lib/tocsin"]
  # HTTP jobs and notifications. They have their own container, so that no command can read their secrets.
  http:
    <<: *worker
    profiles: [http]
    read_only: true
    tmpfs: [/tmp]
    command: worker all http notify --notify-queue default --notify-queue notifications --secrets-dir /etc/tocsin-worker/secrets --credentials /etc/tocsin-worker/default.cred -e n1:7102,n2:7102,n3:7102 ${HTTP_FLAGS:-}
    volumes: ["./prod/http:/etc/tocsin-worker:ro"]

volumes:
  n1:
  n2:
  n3:
  worker:
