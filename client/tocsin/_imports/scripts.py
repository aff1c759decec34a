"""Writes the steps of a handover, and the way back, as POSIX shell scripts.

Names come from the imported files. They appear only as quoted words, never in comments.
"""

import itertools
import math
import shlex
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta

from tocsin._imports.handover import LAST_TIME, PAUSED_AT, Command, OldJob
from tocsin._imports.job_files import instant_text
from tocsin._imports.plan import Step

STOP_FILE = "stop.sh"
BACK_FILE = "back.sh"

_COMBINED_MAX = 200  # jobs in one command
_START_WAIT_MAX = timedelta(minutes=2)  # for an old scheduler that is behind

_REPORTING = """\
status=0
problem() { printf '%s: %s\\n' "$1" "$2" >&2; status=1; }
"""

_STOP = f"""\
#!/bin/sh
# Stops the old jobs in the order of their deadlines. Written by `tocsin import`.
# A step waits until the job's last run before the handover has started. --now skips the waits.
# Exits with 1 if a step failed, was late or must be done by hand. It is safe to run again.
waits=yes checks=yes
while :; do
  case "${{1-}}" in
    --now) waits=no ;;
    --force) checks=no ;;
    *) break ;;
  esac
  shift
done
{_REPORTING}\
wait_until() {{
  [ "$waits" = yes ] && [ "$(date +%s)" -lt "$1" ] || return 0
  echo "waiting until $2" >&2
  while [ "$(date +%s)" -lt "$1" ]; do sleep 1; done
}}
# await_start LIMIT COMMAND...: repeats the command until it succeeds or the limit has passed.
await_start() {{
  limit=$1; shift
  [ "$waits" = yes ] || return 0
  until "$@"; do [ "$(date +%s)" -lt "$limit" ] || return 1; sleep 1; done
}}
deadline() {{
  [ "$(date +%s)" -lt "$1" ] ||
    problem "$3" "unless it was already stopped, both schedulers may have run the times since $2"
}}
"""

# Without a handover time, the old jobs are stopped before the new ones are applied.
_NO_CHECK = """\
[ $# = 0 ] || { echo 'usage: sh stop.sh [--now]' >&2; exit 2; }
"""

_CHECK = """\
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
"""

_BACK = f"""\
#!/bin/sh
# Pauses the imported jobs, then starts the old ones again. Written by `tocsin import`.
# The arguments go to tocsin, such as -c cluster.yaml.
# Exits with 1 if a step failed or must be done by hand. It is safe to run again.
{_REPORTING}"""


def stop_script(steps: Sequence[Step], functions: str = "") -> str:
    """Jobs that were already off in the old scheduler have no step."""
    active = by_deadline([step for step in steps if not step.paused])
    parts = [_STOP + functions, _CHECK if any(step.deadline for step in active) else _NO_CHECK]
    for group in _groups(active, lambda old: old.stop):
        step, jobs = group[0], _jobs(group)
        lines = []
        if stop_time := max(filter(None, (each.stop_time for each in group)), default=None):
            lines.append(f"wait_until {int(stop_time.timestamp())} {instant_text(stop_time)}")
        lines += filter(None, map(_await_start, group))
        if step.old.stop:
            commands = _commands(step.old.stop, [each.old.stop[0][-1] for each in group[1:]])
            lines.append(f"{commands} ||\n  problem {jobs} 'not stopped'")
        else:
            lines.append(f"problem {jobs} {_word(f'do this by hand: {step.stop}')}")
        if step.deadline and step.old.stop:
            time = step.deadline
            lines.append(f"deadline {int(time.timestamp())} {instant_text(time)} {jobs}")
        if step.deadline:
            lines.insert(0, f"if is_ready {' '.join(_word(each.job) for each in group)}; then")
            lines.append("fi" if len(group) == 1 else f"else problem {jobs} 'not stopped'; fi")
        parts.append("".join(f"{line}\n" for line in lines))
    return "\n".join([*parts, 'exit "$status"\n'])


def _await_start(step: Step) -> str:
    """Stopping a job before its scheduler has started its last time would lose that time."""
    if not (step.old.started and step.last_time and step.deadline):
        return ""
    last = instant_text(step.last_time)
    limit = step.last_time + min((step.deadline - step.last_time) / 2, _START_WAIT_MAX)
    words = " ".join(last if word == LAST_TIME else _word(word) for word in step.old.started)
    why = f"the run for {last} has not started; trigger the new job if it is needed"
    return f"await_start {int(limit.timestamp())} {words} ||\n  problem {_jobs([step])} '{why}'"


def back_script(steps: Sequence[Step], functions: str = "") -> str:
    """Jobs that were already off in the old scheduler are paused, and stay off there."""
    active = by_deadline([step for step in steps if not step.paused])
    ordered = [*active, *(step for step in steps if step.paused)]
    if not ordered:
        return _BACK
    names = " \\\n  ".join(_word(step.job) for step in ordered)
    exact = " --exact" if all(step.old.never_repeats for step in ordered) else ""
    parts = [
        _BACK + functions,
        f'paused=$(tocsin import pause{exact} "$@" -o table -- \\\n  {names}\n) || {{\n'
        "  echo 'no old job was started, but some new ones may be paused; run this again' >&2\n"
        "  exit 1\n}\n"
        "# Each job's name, and the instant up to which Tocsin has handled its times.\n"
        "set -- $paused\n",
    ]
    for group in _groups(active, lambda old: old.back, by_time=False):
        step, jobs = group[0], _jobs(group)
        if step.old.back:
            commands = _commands(step.old.back, [each.old.back[0][-1] for each in group[1:]])
            action = f"{commands} ||\n  problem {jobs} 'not started'"
        else:
            action = f"problem {jobs} {_word(f'do this by hand: {step.old.back_by_hand}')}"
        parts.append(f"{action}\nshift {2 * len(group)}\n")
    return "\n".join([*parts, 'exit "$status"\n'])


def by_deadline(steps: Sequence[Step]) -> list[Step]:
    """Steps without a deadline come last."""
    return sorted(steps, key=lambda step: step.deadline.timestamp() if step.deadline else math.inf)


def _groups(
    steps: Sequence[Step], commands: Callable[[OldJob], Sequence[Command]], *, by_time: bool = True
) -> Iterator[list[Step]]:
    """Consecutive steps that one command can do. With `by_time`, they share a deadline."""

    def key(step: Step) -> object:
        if not step.old.combine or not commands(step.old):
            return step.job
        return commands(step.old)[0][:-1], by_time and step.deadline

    for _, group in itertools.groupby(steps, key):
        while chunk := list(itertools.islice(group, _COMBINED_MAX)):
            yield chunk


def _jobs(group: Sequence[Step]) -> str:
    return _word(", ".join(step.job for step in group))


def _commands(commands: Sequence[Command], more: Sequence[str]) -> str:
    """`more` has the last word of each further job of a combined command."""
    lines = " &&\n  ".join(" ".join(map(_word, command)) for command in commands)
    return " \\\n  ".join([lines, *(_word(word, job) for job, word in enumerate(more, start=1))])


def _word(text: str, job: int = 0) -> str:
    """Quotes a word. `job` counts from the first job that back.sh has not yet shifted away."""
    parts = [shlex.quote(part) if part else "" for part in text.split(PAUSED_AT)]
    return f'"${{{2 * job + 2}}}"'.join(parts).replace("\0", "?") or "''"
