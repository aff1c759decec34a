#!/bin/sh
# Pauses the imported jobs, then starts the old ones again. Written by `tocsin import`.
# The arguments go to tocsin, such as -c cluster.yaml.
# Exits with 1 if a step failed or must be done by hand. It is safe to run again.
status=0
problem() { printf '%s: %s\n' "$1" "$2" >&2; status=1; }

# has_started NAMESPACE NAME TIME: the CronJob has started TIME or a later time. 2 is an error.
has_started() {
  last=$(kubectl -n "$1" get cronjob "$2" -o 'jsonpath={.status.lastScheduleTime}') || return 2
  LC_ALL=C expr "t$last" '>=' "t$3" >/dev/null
}
# resume NAMESPACE NAME TIME PRECONDITION
# A resumed CronJob starts the latest time after its lastScheduleTime, so that must first move
# past the times that Tocsin has run. It never moves back.
resume() {
  has_started "$1" "$2" "$3"
  case $? in
    1) kubectl -n "$1" patch cronjob "$2" --subresource=status \
      -p "{$4\"status\":{\"lastScheduleTime\":\"$3\"}}" >/dev/null || return ;;
    2) return 1 ;;
  esac
  kubectl -n "$1" patch cronjob "$2" -p "{$4\"spec\":{\"suspend\":false}}"
}

paused=$(tocsin import pause --exact "$@" -o table -- \
  default/tidy
) || {
  echo 'no old job was started, but some new ones may be paused; run this again' >&2
  exit 1
}
# Each job's name, and the instant up to which Tocsin has handled its times.
set -- $paused

resume shop tidy "${2}" '' ||
  problem default/tidy 'not started'
shift 2

exit "$status"
