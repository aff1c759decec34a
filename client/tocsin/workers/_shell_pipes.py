"""Keeps a reader that stops early, such as `head` or `grep -q`, from failing its pipeline.

With `pipefail`, the writer that such a reader cuts off fails the pipeline. That turns
`if zcat log | grep -q ERROR` false, but only for a large file. No option or trap changes the status
that a condition sees, so the worker wraps each writer in a subshell that corrects its own status.

A writer is excused only if it still had output after its reader had gone. Letting the reader
discard the rest would need no excuse, but `yes | head` would never end. Excusing every failure
after the reader has gone would hide that of a program which prints a line, works, and fails.

Telling those apart needs Bash 4, so an older one excuses only a writer that dies of SIGPIPE. A
`tail -f` is recognised only in the command's own text. In a script file, it notices that its reader
has gone only with its next line of output.
"""

import re
from collections.abc import Iterator

from tocsin.workers._shell_syntax import Command, Script, Wrapper

# These programs read all of their input, so a pipe into them is left as it is written.
FILTERS = frozenset({
    "base64", "bzip2", "cat", "cut", "gzip", "logger", "lz4", "md5sum", "pigz", "sha1sum",
    "sha256sum", "sha512sum", "sort", "tac", "tail", "tee", "tr", "ts", "uniq", "wc", "xz", "zstd",
})  # fmt: skip
# These programs die of SIGPIPE when they are cut off, so their status shows it.
_KILLED_BY_SIGPIPE = frozenset({
    "cat", "cut", "echo", "grep", "head", "ls", "printf", "sed", "seq", "sort", "tail", "tee", "tr",
    "uniq", "yes", "zcat",
})  # fmt: skip
# These watch their output in order to exit with its reader, which a relay would hide from them.
_FOLLOWS = re.compile(r"\b(?:tail|journalctl)\b[^|;&\n]{0,200} (?:-\w*[fF]|--follow)")
# Only `set -e` may be able to end such a loop.
_ENDLESS = re.compile(r"\b(?:while\s+(?::|true\b|sleep\b)|until\s+false\b)")
_FUNCTION = re.compile(r"(?<![\w.:-])([\w.:-]++) ?\(\)|\bfunction +([\w.:-]+)")
# A wrapper would change what these show.
_SHELL_STATE = re.compile(r"\$\{?[!_](?!\w)|PIPESTATUS|^(?:jobs|trap)\b")

_WRITER = """
_tocsin_writer() {
  set -- $?; %s;
  trap '{ [ $? != 141 ] || exit 0; } 2>/dev/null' EXIT;
  return $1;
};
"""
# Other programs, such as Python and curl, catch the error and exit with a code of their own. They
# write to a relay, which closes their pipe only if it has output that it cannot deliver. It first
# allows a second or 8 KiB, so that the failure of a writer with little left to say always counts.
# `read -t 0 <&1`, which needs Bash 4, tests whether the output has lost its reader.
_RELAY = """
_tocsin_relayed() {
  set -- $?; _tocsin_writer;
  if ((BASH_VERSINFO >= 4)) && [[ -e /dev/fd/1 ]]; then
    trap '{ ! read -t 0 <&1 || exit 0; } 2>/dev/null' EXIT;
    exec > >(
      trap '' TERM;
      command -p cat || read -t 0 <&1 || kill -s KILL $$;
      LC_ALL=C read -r -t 1 -N 8192 _ || :
    );
  fi;
  return $1;
};
"""
# In plain Bash, a loop or function continues after a step that is cut off. `set -e` would end it
# there, and the excuse would hide its undone work. So this trap takes over from `set -e`. It passes
# over the step that is cut off, its repetitions and any that dies of SIGPIPE. After another
# failure it withdraws the excuse. Like `set -e`, it ignores `$(...)`, whose pipe has a reader.
_STEPS = """
_tocsin_stepwise() {
  set -- $?; _tocsin_relayed; _tocsin_cut=; _tocsin_excuser=${BASHPID-};
  if ((BASH_VERSINFO >= 4)); then
    trap 'set -- $?; trap - EXIT; exit $(($1 ? $1 : 1))' USR1;
    trap '{ _tocsin_step $? "${PIPESTATUS[*]}" "$LINENO"; } 3>&2 2>/dev/null' ERR;
  fi;
  return $1;
};
_tocsin_step() {
  _tocsin_failed "$2" "$3";
  if [[ -p /dev/fd/1 ]] && ! read -t 0 <&1; then return 0; fi;
  if [[ $- = *e* && -p /dev/fd/1 ]]; then _tocsin_cut=$BASH_COMMAND; set +e;
  elif [[ $_tocsin_cut && $1 != 141 && $BASH_COMMAND != "$_tocsin_cut" ]]; then
    kill -s USR1 $_tocsin_excuser; exit $1;
  fi;
};
"""
# A writer's failure reaches the script's ERR trap through its pipeline, and must not do so twice.
# A listing needs its trap for substitutions inside the writer, so it skips the wrapper's levels.
_WITHOUT_TRAP = "trap - ERR"
_SKIPPING_LEVELS = "_tocsin_wrapper=$BASH_SUBSHELL; _tocsin_watch"

_STOPS_EARLY = {
    "head": r"(?!.*(?:-[nc] ?|=)-\d)",
    "grep": r"(?:.* )?(?:-[a-zA-Z]*[qmlL]|--(?:quiet|silent|max-count|files-with))",
    "sed": r".*[\d/;{ '\"][qQ]\d*(?:[;}'\" ]|$)",
    "awk": r"(?:(?!END).)*\bexit\b",
    "read": "",
}
_READ_BEFORE_WRITING = ("sort", "tac", "wc")
_NO_FILES = ("/dev/stderr", "/dev/null", "/dev/tty", "/dev/fd/2")
DISCARD_REST = "| (cat || cat >/dev/null)"


def setup(function: str) -> str:
    """Calls a function that keeps `$?`, without a trace for `set -x`.

    A script can pass its functions to another shell, which lacks this one and ignores the call.
    """
    return f"{{ {function} && :; }} 2>/dev/null; "


def definitions(*, is_bash: bool, is_listing: bool) -> str:
    """The functions that the wrappers call, on one line."""
    if not is_bash:
        text = _WRITER % ":"
    else:
        text = _WRITER % (_SKIPPING_LEVELS if is_listing else _WITHOUT_TRAP) + _RELAY + _STEPS
    return " ".join(text.split()) + " "


def writer_wrappers(text: str, script: Script, *, is_bash: bool) -> Iterator[Wrapper]:
    """Puts each command whose output may not be read to its end in two subshells.

    The inner one may die of SIGPIPE or set traps of its own. The outer one corrects its status.
    """
    has_follower, has_endless_loop = bool(_FOLLOWS.search(text)), bool(_ENDLESS.search(text))
    functions = {first or second for first, second in _FUNCTION.findall(text)}
    for pipeline in script.pipelines:
        readers = [index for index, each in enumerate(pipeline) if each.program not in FILTERS]
        for writer in pipeline[: max(readers, default=0)]:
            own_text = text[slice(*writer.span)]
            if shows_shell_state(own_text) or _must_finish(writer, pipeline):
                continue
            is_function = writer.program in functions
            may_follow = _FOLLOWS.search(own_text) or (has_follower and is_function)
            may_be_endless = _ENDLESS.search(own_text) or (has_endless_loop and is_function)
            if not is_bash or writer.program in _KILLED_BY_SIGPIPE or may_follow:
                function = "_tocsin_writer"
            elif (is_function or not writer.words) and not may_be_endless:
                function = "_tocsin_stepwise"
            else:
                function = "_tocsin_relayed"
            has_stderr = re.compile(r"(?:\s|\\\n)*\|&").match(text, writer.span.end)
            yield Wrapper(writer.span, " ( ", " )")
            yield Wrapper(writer.span, f"{setup(function)}( ", " ) 2>&1" if has_stderr else " )")


def shows_shell_state(text: str) -> bool:
    return bool(_SHELL_STATE.search(text))


def cuts_off_tee(script: Script) -> bool:
    """Whether a reader that is known to stop early can leave the file of a `tee` incomplete."""
    for pipeline in script.pipelines:
        is_at_risk = False
        for command in pipeline:
            if is_at_risk and _stops_early(command):
                return True
            # A compound command may read the rest, as DISCARD_REST does.
            if not command.words or command.program in _READ_BEFORE_WRITING:
                is_at_risk = False
            is_at_risk |= _must_finish(command, pipeline)
    return False


def _must_finish(command: Command, pipeline: list[Command]) -> bool:
    """A `tee` that is cut off has failed to write its file, so it is not excused."""
    if command.program != "tee" or pipeline[0].program in ("echo", "printf"):
        return False
    arguments = command.words[1:]
    if any(re.match(r"-[ai]*p|--output-error", each) for each in arguments):
        return False  # It continues without its reader.
    return any(each[0] != "-" and each not in _NO_FILES for each in arguments)


def _stops_early(command: Command) -> bool:
    program = re.sub(r"^[efzgm](?=grep$|awk$)", "", command.program)
    pattern = _STOPS_EARLY.get(program)
    return pattern is not None and bool(re.match(pattern, " ".join(command.words[1:]), re.S))
