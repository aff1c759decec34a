#!/bin/sh
# Sets up and starts the cluster of compose.yaml. Run it again to apply a change: it then replaces
# one container at a time. Needs docker compose, and tocsin with the node extra.
# Manual: docs/operations/containers.md
set -eu
cd "$(dirname "$0")"

fail() {
  echo "compose-up.sh: $*" >&2
  exit 1
}

# Adds a setting to .env, unless it is there.
remember() {
  grep -qs "^$1=" .env || printf '\n%s=%s\n' "$1" "$2" >>.env
}

quote() {
  printf "'%s'" "$(printf %s "$1" | sed "s/'/'\\\\''/g")"
}

up() {
  docker compose up --wait --wait-timeout 600 "$@" && return
  docker compose logs --tail 10 >&2
  fail "a container did not become ready; see its log above"
}

until_healthy() {
  for _ in $(seq "${TRIES:-60}"); do
    tocsin cluster status >/dev/null 2>&1 && return
    sleep 1
  done
  tocsin cluster status >&2 || fail "the cluster is not healthy, so $1 was not replaced"
}

# Lets the workers of a large fleet redial a new node. Missing standbys only slow a failover.
await_standbys() {
  for _ in $(seq 200); do
    # A node that the workers are redialling can be too busy to answer.
    if status=$(tocsin cluster status -o json 2>/dev/null); then
      echo "$status" | grep -q '"awaitsStandbys": *true' || return 0
    fi
    sleep 1
  done
}

command -v tocsin >/dev/null || fail "tocsin is not on PATH; install it with: pip install '.[node]'"
docker compose version >/dev/null || fail "docker compose is required"

# The CA's key and the admin credential are created here, and no container ever mounts them.
new=
if [ ! -e prod/n1/cluster.yaml ]; then
  tocsin cluster init prod n1=n1 n2=n2 n3=n3 >/dev/null
  remember TOCSIN_DRAIN_TIMEOUT "${TOCSIN_DRAIN_TIMEOUT:-25s}"
  # The default is this folder's name, which other clones and applications share.
  remember COMPOSE_PROJECT_NAME "${COMPOSE_PROJECT_NAME:-tocsin-$(od -An -N4 -tx1 /dev/urandom | tr -d ' ')}"
  sed -n 's/^COMPOSE_PROJECT_NAME=//p' .env >prod/compose-project
  new=yes
elif [ ! -e .env ] && [ -z "${TOCSIN_UID:-}" ]; then
  # The defaults would release a held schema, and leave the HTTP worker on its old release.
  fail "$PWD/.env is missing; restore it, or write it again (an empty file selects the defaults)"
fi
# The volumes are named after the project, so its name must outlive a lost .env.
[ ! -s prod/compose-project ] || remember COMPOSE_PROJECT_NAME "$(cat prod/compose-project)"
remember TOCSIN_UID "${TOCSIN_UID:-$(id -u)}"
(umask 077 && mkdir -p prod/worker/secrets prod/http/secrets)
cat >prod/admin.env <<END
export TOCSIN_CREDENTIALS=$(quote "$PWD/prod/admin.cred")
export TOCSIN_ENDPOINTS=localhost:7102,localhost:7202,localhost:7302
export TOCSIN_WEB_URLS=https://localhost:7104,https://localhost:7204,https://localhost:7304
END
. ./prod/admin.env

# Compose accepts a bare number, and would replace the workers with ones that refuse it.
if docker compose config | grep -q 'TOCSIN_DRAIN_TIMEOUT: .*[0-9]"*$'; then
  fail "TOCSIN_DRAIN_TIMEOUT needs a unit, such as 90s or 2h; correct it in $PWD/.env"
fi

docker compose build
up --no-recreate n1 n2 n3
[ -e prod/worker/default.cred ] ||
  tocsin token create workers --role worker:default --file prod/worker/default.cred
services=$(docker compose config --services | sort)
if echo "$services" | grep -qx http && [ ! -e prod/http/default.cred ]; then
  tocsin token create http --role worker:default --role worker:notifications --file prod/http/default.cred
fi

if [ -n "$new" ]; then
  up --no-recreate
else
  # Workers start even if an alarm keeps the nodes from being replaced.
  docker compose up --detach --no-recreate
  # No command may be able to replace two nodes, since Compose can replace an unchanged one.
  for node in $(echo "$services" | grep -x 'n[0-9]*'); do
    until_healthy "$node"
    up "$node"
    await_standbys
  done
  for service in $(echo "$services" | grep -vx 'n[0-9]*'); do
    up --no-deps "$service"
  done
fi

echo "The cluster is ready. To use it, run: . $(quote "$PWD/prod/admin.env")"
echo "Back up .env and prod in $PWD. Keep prod private: it holds the CA key and the admin credential."
