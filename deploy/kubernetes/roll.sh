#!/bin/sh
# Replaces the node pods that differ from the StatefulSet, one at a time. Safe to repeat.
# Pods are evicted, not deleted, so Kubernetes refuses while any other node is not ready.
set -eu
namespace=${NAMESPACE:-tocsin}
tries=${TRIES:-180} # for each wait, 5 s apart

get() { kubectl -n "$namespace" get "$1" -o "jsonpath=$2"; }

await() {
  what=$1 left=$tries
  shift
  until "$@"; do
    left=$((left - 1))
    if [ "$left" -le 0 ]; then
      echo "error: gave up waiting $what; check tocsin cluster status, then repeat" >&2
      exit 1
    fi
    sleep 5
  done
}

is_observed() {
  generation=$(get statefulset/tocsin '{.metadata.generation}') &&
    [ "$(get statefulset/tocsin '{.status.observedGeneration}')" = "$generation" ]
}

is_current() { [ "$(get "pod/$1" '{.metadata.labels.controller-revision-hash}')" = "$revision" ]; }

is_ready() { [ "$(get "pod/$1" '{.status.conditions[?(@.type=="Ready")].status}')" = True ]; }

is_replaced() { is_current "$1" && is_ready "$1"; }

evict() {
  printf '{"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": "%s"}}' "$1" |
    kubectl create --raw "/api/v1/namespaces/$namespace/pods/$1/eviction" -f - >/dev/null
}

await "for the StatefulSet controller" is_observed
revision=$(get statefulset/tocsin '{.status.updateRevision}')
replicas=$(get statefulset/tocsin '{.spec.replicas}')

# Pods that are down go first: no other can be evicted, and the update may be their fix.
down='' up=''
for number in $(seq 0 $((replicas - 1))); do
  if is_ready "tocsin-$number"; then up="tocsin-$number $up"; else down="$down tocsin-$number"; fi
done

for pod in $down $up; do
  is_current "$pod" || await "to evict $pod" evict "$pod"
  await "for $pod to be ready" is_replaced "$pod"
  echo "$pod is up to date"
done
