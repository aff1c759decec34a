# Three nodes and a shell worker on one machine. Set-up: docs/operations/containers.md
x-tocsin: &tocsin
  build: {context: .., dockerfile: deploy/Dockerfile}
  user: "${TOCSIN_UID:?set it to the user id that owns the prod folder}:0"
  restart: unless-stopped
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *tocsin
  read_only: true
  tmpfs: [/tmp]
  stop_grace_period: 30s
  environment:
    # To be able to undo an upgrade, set this in .env to the schema in use, such as 7 for 0.4.0.
    TOCSIN_HOLD_SCHEMA: "${TOCSIN_HOLD_SCHEMA:-}"
  healthcheck:
    # The certificate does not name localhost, and the probe sends no secret.
    test: [CMD, curl, --fail, --silent, --insecure, "https://localhost:7103/readyz"]
    interval: 5s
    timeout: 3s
    start_period: 10m

# With shards, the published ports still serve every namespace. To reach shard 1 while home's
# process is down, also publish its API port, such as "127.0.0.1:7112:7112".
services:
  n1:
    <<: *node
    command: node --node n1 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N1_FLAGS:-}
    volumes: ["./prod/n1:/etc/tocsin:ro", "n1:/var/lib/tocsin"]
    ports: ["127.0.0.1:7102:7102", "127.0.0.1:7104:7104"]
  n2:
    <<: *node
    command: node --node n2 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N2_FLAGS:-}
    volumes: ["./prod/n2:/etc/tocsin:ro", "n2:/var/lib/tocsin"]
    ports: ["127.0.0.1:7202:7102", "127.0.0.1:7204:7104"]
  n3:
    <<: *node
    command: node --node n3 -c /etc/tocsin/cluster.yaml --data-dir /var/lib/tocsin ${N3_FLAGS:-}
    volumes: ["./prod/n3:/etc/tocsin:ro", "n3:/var/lib/tocsin"]
    ports: ["127.0.0.1:7302:7102", "127.0.0.1:7304:7104"]
  worker:
    <<: *tocsin
    command: worker shell --max-stuck 1 --credentials /etc/tocsin-worker/default.cred -e n1:7102,n2:7102,n3:7102
    # A folder, because a mounted file would not follow a replaced credential.
    volumes: ["./prod/worker:/etc/tocsin-worker:ro"]
    stop_grace_period: 1h

volumes:
  n1:
  n2:
  n3:
