"""Lets a script's program finish its work after SIGTERM, for jobs that ask for that.

The signal reaches every process of a command. A shell that dies of it hides the exit code of the
program that it waits for. A shell that ignores it would take a killed step for one that merely
failed, as in `if ./check` or `./bill $(./list)`, and could exit with 0 with its work undone.

So every shell and subshell gets a trap, which runs when its current program has ended. The script
continues if that program exited with 0, and otherwise ends.
"""

import re

from tocsin.workers._shell_pipes import FILTERS, setup, shows_shell_state
from tocsin.workers._shell_syntax import Script, Wrapper

SHELLS = ("sh", "ash", "bash", "dash")

# The script may ignore the status of a subshell, so that ends it by a signal which has no trap.
TRAPS = (
    "trap '[ $? = 0 ] || exit 143' TERM; "
    "_tocsin_drains() { set -- $?; "
    "trap '[ $? = 0 ] || { kill -s USR2 $$; exit 143; }' TERM; return $1; }; "
)
_IN_SUBSHELL = setup("_tocsin_drains")
_IGNORING = "trap '' TERM; "
# These programs ignore the signal, so that they pass on the last output of their writer.
_OUTLASTING = FILTERS | {"awk", "grep", "jq", "sed"}
_ONLY_INPUT = re.compile(r"""0?<\s*(?:"[^"]*"|'[^']*'|\$\([^)]*\)|[^\s"'])++""")
_OUTPUT_SUBSTITUTION = re.compile(r">\(\s*")
_TRAPPED = {"TERM", "SIGTERM", "15", "USR2", "SIGUSR2"}


def can_follow(script: Script) -> bool:
    """Whether the traps would see every killed step, and the script has none of its own."""
    commands = (each for pipeline in script.pipelines for each in pipeline)
    words = (word for each in commands if each.program == "trap" for word in each.words)
    has_trap = any(word.strip("'\"").upper() in _TRAPPED for word in words)
    return script.is_complete and not script.has_background and not has_trap


def with_traps(text: str, script: Script, writers: list[Wrapper]) -> list[Wrapper]:
    """The wrappers that set the trap in each subshell, including those of `writers`."""
    readers = [each for pipeline in script.pipelines for each in pipeline[1:]]
    # The first command of `>(...)` reads a pipe too, as in `exec > >(tee log)`.
    starts = {found.end() for found in _OUTPUT_SUBSTITUTION.finditer(text)}
    readers += (pipeline[0] for pipeline in script.pipelines if pipeline[0].span.start in starts)
    outlasting = {each.span for each in readers if each.program in _OUTLASTING}
    piped = {each.span for pipeline in script.pipelines if pipeline[1:] for each in pipeline}
    wrappers = [Wrapper(span, f" {_IN_SUBSHELL}") for span in script.subshells]
    # In braces, the trap sees the status of a pipeline before `!` inverts it.
    wrappers += (Wrapper(span, "{ ", "; }") for span in script.negated)
    for span in piped | outlasting:
        if span in outlasting:
            wrappers.append(Wrapper(span, f"( {_IGNORING}", " )"))
        else:
            wrappers.append(Wrapper(span, f"{{ {_IN_SUBSHELL}", "; }"))
    for writer in writers:
        inner = _IGNORING if writer.span in outlasting else _IN_SUBSHELL
        wrappers += writer, Wrapper(writer.span, inner)
    return [each for each in wrappers if _may_wrap(text[slice(*each.span)].strip())]


def _may_wrap(inside: str) -> bool:
    # `$(<file)` reads the file only if nothing else is in the parentheses.
    return bool(inside) and not _ONLY_INPUT.fullmatch(inside) and not shows_shell_state(inside)
