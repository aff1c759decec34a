#!/bin/sh
# Stops the old jobs in the order of their deadlines. Written by `tocsin import`.
# A step waits until the job's last run before the handover has started. --now skips the waits.
# Exits with 1 if a step failed, was late or must be done by hand. It is safe to run again.
waits=yes checks=yes
while :; do
  case "${1-}" in
    --now) waits=no ;;
    --force) checks=no ;;
    *) break ;;
  esac
  shift
done
status=0
problem() { printf '%s: %s\n' "$1" "$2" >&2; status=1; }
wait_until() {
  [ "$waits" = yes ] && [ "$(date +%s)" -lt "$1" ] || return 0
  echo "waiting until $2" >&2
  while [ "$(date +%s)" -lt "$1" ]; do sleep 1; done
}
# await_start LIMIT COMMAND...: repeats the command until it succeeds or the limit has passed.
await_start() {
  limit=$1; shift
  [ "$waits" = yes ] || return 0
  until "$@"; do [ "$(date +%s)" -lt "$limit" ] || return 1; sleep 1; done
}
deadline() {
  [ "$(date +%s)" -lt "$1" ] ||
    problem "$3" "unless it was already stopped, both schedulers may have run the times since $2"
}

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

# An old job is stopped only if Tocsin has its replacement. --force skips this check.
# Further arguments go to tocsin, such as -c cluster.yaml.
case "$*" in
  *--now* | *--force* | -h | --help)
    echo 'usage: sh stop.sh [--now] [--force] [OPTIONS OF TOCSIN]' >&2; exit 2 ;;
esac
unready=
if [ "$checks" = yes ]; then
  unready=$(tocsin import check --applied "$@" -o name -- "$(dirname -- "$0")") || [ $? = 9 ] || {
    echo 'nothing was stopped, because the new jobs could not be checked; --force skips that' >&2
    exit 1
  }
fi
for job in $unready; do
  problem "$job" 'not stopped; apply or resume its new job, and run this again'
done
is_ready() {
  for job in $unready; do
    case " $* " in *" $job "*) return 1 ;; esac
  done
}

if is_ready default/tidy; then
wait_until 3786922802 2090-01-01T03:00:02Z
await_start 3786922920 has_started shop tidy 2090-01-01T03:00:00Z ||
  problem default/tidy 'the run for 2090-01-01T03:00:00Z has not started; trigger the new job if it is needed'
kubectl -n shop patch cronjob tidy -p '{"spec":{"suspend":true}}' ||
  problem default/tidy 'not stopped'
deadline 3787009200 2090-01-02T03:00:00Z default/tidy
fi

exit "$status"
