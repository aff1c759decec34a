#!/bin/sh
# Replaces the node pods that differ from their StatefulSet, one at a time, and then waits until every
# shard is ready on every pod. Safe to repeat. A pod's readiness and the disruption budget cover
# only the home shard, so the script probes each shard with kubectl exec.
# Before it stops a pod, and at the end, it lets the workers of a large fleet redial the new pods.
# It serves these manifests, with one StatefulSet, and the Helm chart, with one for each node.
set -eu
namespace=${NAMESPACE:-tocsin}
tries=${TRIES:-180} # for each wait, 5 s apart
settled=6 # surveys without a change, after which a shard is down and not just electing a leader
states='' previous='' steady=0

# Runs in a pod, given home's folder and http port. Prints "ID up" or "ID down" for each shard,
# or "ID up awaiting" while it awaits its standbys.
probe='
import http.client, json, pathlib, ssl, sys
def status(port, path):
    tls = ssl._create_unverified_context()
    link = http.client.HTTPSConnection("127.0.0.1", port, timeout=3, context=tls)
    link.request("GET", path)
    return link.getresponse().status
home, port = sys.argv[1], int(sys.argv[2])
roster = pathlib.Path(home, "shards.json")
for shard in [0, *(json.loads(roster.read_text())["active"] if roster.exists() else [])]:
    try:
        plan = pathlib.Path(f"{home}.shard-{shard}", "shard.json")
        offset = json.loads(plan.read_text())["port_offset"] if shard else 0
        state = "up" if status(port + offset, "/readyz") == 200 else "down"
        if state == "up" and status(port + offset, "/standbyz") == 503:
            state = "up awaiting"
    except (OSError, http.client.HTTPException):
        state = "down"
    print(shard, state)
'

get() { kubectl -n "$namespace" get "$1" -o "jsonpath=$2"; }

await() {
  what=$1 left=$tries
  shift
  until "$@"; do
    left=$((left - 1))
    if [ "$left" -le 0 ]; then
      echo "error: gave up waiting $what; check tocsin cluster status, then repeat" >&2
      echo "$states" | awk 'NF && $3 != "up" { print $1 ": shard " $2 " is " $3 }' >&2
      exit 1
    fi
    sleep 5
  done
}

is_observed() {
  generation=$(get "statefulset/$1" '{.metadata.generation}') &&
    [ "$(get "statefulset/$1" '{.status.observedGeneration}')" = "$generation" ]
}

exists() { get "pod/$1" '{.metadata.labels.controller-revision-hash}' >/dev/null; }

is_current() {
  revision=$(echo "$revisions" | awk -v set="${1%-*}" '$1 == set { print $2 }')
  [ "$(get "pod/$1" '{.metadata.labels.controller-revision-hash}')" = "$revision" ]
}

shards_of() {
  started=$(get "pod/$1" '{.status.containerStatuses[0].state.running.startedAt}') || return
  if [ -z "$started" ]; then
    echo "0 down"
  else
    kubectl -n "$namespace" exec "$1" -c node -- python3 -c "$probe" "/var/lib/tocsin/$1" 7103
  fi
}

# Sets $states to lines of pod, shard and state.
survey() {
  states=$(for each in $pods; do { shards_of "$each" || echo "0 unknown"; } | sed "s/^/$each /"; done)
  summary=$(echo "$states" | sed '/down$/d')
  if [ "$summary" = "$previous" ]; then steady=$((steady + 1)); else steady=0; fi
  previous=$summary
}

# Every shard must be up on all other pods. A shard that stays down on this pod is exempt: it loses
# nothing, and the update may be its fix.
can_stop() {
  echo "$states" | awk -v pod="$1" -v others=$((replicas - 1)) -v exempt=$((steady >= settled)) '
    { up[$2] += $1 != pod && $3 == "up" }
    $1 == pod && $3 == "up" { serves[$2] = 1 }
    $1 == pod && $3 == "unknown" { exempt = 0 }
    END { for (shard in up) if (up[shard] < others && (serves[shard] || !exempt)) exit 1 }'
}

# Missing standbys only slow a failover, so they never use up the last try of a wait.
has_standbys() { [ "$left" -le 1 ] || ! echo "$states" | grep -q ' awaiting$'; }

# While the budget is unmet, Kubernetes refuses to evict even a pod that is not ready.
stop() {
  printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
    kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - >/dev/null && return
  [ "$steady" -ge "$settled" ] &&
    [ "$(get "pod/$1" '{.status.conditions[?(@.type=="Ready")].status}')" = False ] &&
    kubectl -n "$namespace" delete pod "$1" --wait=false
}

# Sets $pod to the one that was stopped.
stop_one() {
  survey
  has_standbys || return
  for pod in $outdated; do can_stop "$pod" && stop "$pod" && return; done
  return 1
}

is_healthy() { survey && has_standbys && ! echo "$states" | grep -qv ' up'; }

sets=$(get statefulsets '{.items[?(@.spec.selector.matchLabels.app\.kubernetes\.io/name=="tocsin")].metadata.name}')
if [ -z "$sets" ]; then
  echo "error: namespace $namespace has no Tocsin nodes; set NAMESPACE" >&2
  exit 1
fi
pods='' revisions='' replicas=0
for set in $sets; do
  await "for the StatefulSet controller" is_observed "$set"
  revision=$(get "statefulset/$set" '{.status.updateRevision}')
  revisions=$(printf '%s\n' "$revisions" "$set $revision")
  count=$(get "statefulset/$set" '{.spec.replicas}')
  pods="$(seq $((count - 1)) -1 0 | sed "s/^/$set-/") $pods"
  replicas=$((replicas + count))
done

# A pod that is being replaced already must not count as outdated.
for pod in $pods; do await "for $pod to exist" exists "$pod"; done
outdated=$(for pod in $pods; do is_current "$pod" || echo "$pod"; done)
while [ -n "$outdated" ]; do
  await "until a pod can be stopped safely" stop_one
  await "for $pod to be replaced" is_current "$pod"
  echo "$pod is up to date"
  outdated=$(echo "$outdated" | sed "/^$pod\$/d") steady=0
done
await "for every shard to be ready on every pod" is_healthy
echo "every shard is ready on every pod"
