"""Starts a command in its shell, and finds out from bash which of its steps has failed."""

import os
import re

from tocsin import _scripts
from tocsin.workers.shell_environment import shell_words
from tocsin.workers.shell_payload import ShellPayload

BASH = "/bin/bash"

# The note has only the name of a step's program, because its arguments may hold a password. The
# redirections keep the trap out of the output of `set -x`.
_TRAP = r"""
set -E
trap '{ _tocsin_failed "${PIPESTATUS[*]}" "$LINENO"; } 3>&2 2>/dev/null' ERR
_tocsin_note() {
  local step="a step" program='^([[:alnum:]_./-]+)( |$)'
  local assigned='^([[:alnum:]_]+)="?\$\(([[:alnum:]_./-]+)[ )]'
  if [[ $1 = *' '* && $1 = *[1-9]* ]]; then step="a pipe (exit codes $1)"
  elif [[ $BASH_COMMAND =~ $program ]]; then step=${BASH_REMATCH[1]}
  elif [[ $BASH_COMMAND =~ $assigned ]]; then step="${BASH_REMATCH[1]}=\$(${BASH_REMATCH[2]} ...)"
  fi
  echo "[tocsin: $step failed on line $2]" >&3
}
"""
_FOR_COMMAND = r"""
_tocsin_failed() {
  if [[ $- = *e* && $BASH_SUBSHELL = 0 ]]; then _tocsin_note "$@"; fi
}
"""
# The shell ignores the exit code of `$(...)` and `<(...)`, so the subshell reports its own failure.
_FOR_LISTING = r"""
shopt -s inherit_errexit 2>/dev/null || true
trap 'exit $(($? ? $? : 1))' USR1
_tocsin_failed() {
  [[ $- = *e* ]] || return 0
  _tocsin_note "$@"
  if [[ $BASH_SUBSHELL != 0 ]]; then kill -USR1 $$; fi
}
"""
# The traps arrive as an argument, which keeps the command's line numbers and syntax errors its own.
_PRELUDE = 'eval "$1"; shift; '
_SEPARATOR = re.compile(r"[\n;|(`]|&&")
_NOTE = re.compile(r"\[tocsin: ([^\n\]]+ failed on line \d+)\]\s*\Z")
_GREP = re.compile(r"\b[efz]?grep ")


def arguments(payload: ShellPayload, *, is_listing: bool) -> list[str]:
    """The program and arguments that run a command, unless it has a `#!` line that counts."""
    text, words = payload.command, shell_words(payload.shell)
    if payload.shell == _scripts.STRICT_SHELL:
        is_bash = os.access(BASH, os.X_OK)
        words = [BASH, "-eo", "pipefail"] if is_bash else words
    else:
        runner = _scripts.runner({"command": text, "shell": payload.shell})
        is_bash = is_listing and runner == "bash"
    # Without a trap, bash replaces itself with a lone program, which then gets the signals.
    if not is_bash or not _SEPARATOR.search(text.strip()):
        return [*words, "-c", text]
    traps = _TRAP + (_FOR_LISTING if is_listing else _FOR_COMMAND)
    return [*words, "-c", _PRELUDE + text, words[0], traps]


def failed_step(output: str) -> tuple[str, str]:
    """Splits the end of a command's output into what it says of the failed step, and the rest."""
    if (note := _NOTE.search(output)) is None:
        return "", output
    return note[1], output[: note.start()]


def step_advice(step: str, command: str, exit_code: int) -> str:
    """What to append to a failed step whose line has a `grep` that may only have found nothing."""
    number = int(step.rpartition(" ")[2][:9])
    line = "".join(command.split("\n")[number - 1 : number])
    if exit_code != 1 or not _GREP.search(line):
        return ""
    return "; grep also fails if nothing matches, so add `|| true` to allow that"
