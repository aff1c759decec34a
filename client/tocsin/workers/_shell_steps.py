"""Starts a command in its shell, and finds out from bash which of its steps has failed."""

import os
import re

from tocsin import _scripts
from tocsin.workers import _shell_drain, _shell_pipes, _shell_syntax
from tocsin.workers.shell_environment import shell_words
from tocsin.workers.shell_payload import ShellPayload

BASH = "/bin/bash"
ARGUMENT_BYTES_MAX = 128 * 1024 - 64  # Linux's limit, less the prelude

# The note has only the name of a step's program, because its arguments may hold a password. The
# redirections keep the trap out of the output of `set -x`.
_TRAP = r"""
set -E
_tocsin_watch() { trap '{ _tocsin_failed "${PIPESTATUS[*]}" "$LINENO"; } 3>&2 2>/dev/null' ERR; }
_tocsin_watch
_tocsin_note() {
  local step="a step" program='^([[:alnum:]_./-]+)( |$)'
  local assigned='^([[:alnum:]_]+)="?\$\( ?(\([^(]*_tocsin_[^(]*\( )?([[:alnum:]_./-]+)[ )]'
  if [[ $1 = *' '* && $1 = *[1-9]* ]]; then step="a pipe (exit codes $1)"
  elif [[ $BASH_COMMAND =~ $program ]]; then step=${BASH_REMATCH[1]}
  elif [[ $BASH_COMMAND =~ $assigned ]]; then step="${BASH_REMATCH[1]}=\$(${BASH_REMATCH[3]} ...)"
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
# A wrapped writer, or a part of one that has lost its reader, leaves that to its pipeline.
_FOR_LISTING = r"""
shopt -s inherit_errexit 2>/dev/null || true
trap 'exit $(($? ? $? : 1))' USR1
_tocsin_failed() {
  [[ $- = *e* ]] || return 0
  if [[ ${_tocsin_wrapper-} ]] && { ((BASH_SUBSHELL <= _tocsin_wrapper + 1)) || read -t 0 <&1; }
  then return 0
  fi
  _tocsin_note "$@"
  if [[ $BASH_SUBSHELL != 0 ]]; then kill -USR1 $$; fi
}
"""
# The traps arrive as an argument, which keeps the command's line numbers and syntax errors its own.
_PRELUDE = 'eval "$1"; shift; '
_SEPARATOR = re.compile(r"[\n;|(`]|&&")
_NOTE = re.compile(r"\[tocsin: ([^\n\]]+ failed on line \d+)\]\s*\Z")
_GREP = re.compile(r"\b[efz]?grep ")


def arguments(payload: ShellPayload, *, is_listing: bool, finishes: bool) -> list[str]:
    """The program and arguments that run a command, unless it has a `#!` line that counts.

    Args:
        finishes: the job's program finishes its work after SIGTERM.
    """
    text, words = payload.command, shell_words(payload.shell)
    runner = _scripts.runner({"command": text, "shell": payload.shell})
    is_default = payload.shell == _scripts.STRICT_SHELL
    if is_default:
        is_bash = os.access(BASH, os.X_OK)
        words = [BASH, "-eo", "pipefail"] if is_bash else words
    else:
        is_bash = is_listing and runner == "bash"
    # Without a trap, bash replaces itself with a lone program, which then gets the signals.
    is_lone = not _SEPARATOR.search(text.strip())
    if runner in _shell_drain.SHELLS:
        has_pipefail = is_default or is_listing  # which the job has not chosen
        text = _rewritten(
            text, drains=finishes, excuses=has_pipefail, is_bash=is_bash, is_listing=is_listing
        )
    if not is_bash or is_lone:
        return [*words, "-c", text]
    traps = _TRAP + (_FOR_LISTING if is_listing else _FOR_COMMAND)
    return [*words, "-c", _PRELUDE + text, words[0], traps]


def script_text(payload: ShellPayload, *, finishes: bool) -> str:
    """What the interpreter of a `#!` line reads."""
    text = _scripts.file_text(payload.command)
    runner = _scripts.runner({"command": payload.command, "shebang": payload.shebang})
    if not finishes or runner not in _shell_drain.SHELLS:
        return text
    line, _, rest = text.partition("\n")
    return f"{line}\n{_rewritten(rest, drains=True)}"


def _rewritten(
    text: str,
    *,
    drains: bool,
    excuses: bool = False,
    is_bash: bool = False,
    is_listing: bool = False,
) -> str:
    """Adds the wrappers of `_shell_drain` and, to excuse writers, those of `_shell_pipes`."""
    if not drains and not (excuses and "|" in text):
        return text
    script, prefix = _shell_syntax.parse(text), ""
    wrappers = list(_shell_pipes.writer_wrappers(text, script, is_bash=is_bash)) if excuses else []
    if wrappers:
        prefix = _shell_pipes.definitions(is_bash=is_bash, is_listing=is_listing)
    if drains and _shell_drain.can_follow(script):
        prefix += _shell_drain.TRAPS
        wrappers = _shell_drain.with_traps(text, script, wrappers)
    result = prefix + _shell_syntax.wrapped(text, wrappers)
    return result if len(result.encode()) <= ARGUMENT_BYTES_MAX else text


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
