"""How a shell job's text chooses the program that runs it. Clients, nodes and workers share this.

A payload's `#!` line counts only with the key `shebang`. A client adds that key when it stores a
job without `shell`, so a job that an earlier release stored keeps its meaning. The value is
`true`, or 2 for a line that 0.6.0 misreads: its path starts with a dot, or it has a comment.

A client gives any other job without `shell` the `STRICT_SHELL`. A stored payload without `shell`
runs in the `PLAIN_SHELL`.
"""

import json
import re
from collections.abc import Mapping
from itertools import takewhile
from typing import Any, TypeGuard

HANDLER = "shell"
PLAIN_SHELL = "/bin/sh"
# Stops at the first failed step or pipe. A worker appends `-c COMMAND`, which makes the command
# `$1`. Payloads store this text and workers recognize it, so it must not change.
STRICT_SHELL = (
    """/bin/sh -c 'test -x /bin/bash && exec /bin/bash -eo pipefail -c "$1"; """
    """(set -o pipefail) 2>/dev/null && exec /bin/sh -eo pipefail -c "$1"; exec /bin/sh -ec "$1"'"""
)
# An imported command was written for the plain shell. Importers give their jobs one of these.
CRONTAB_LABEL = "crontab"
IMPORT_LABEL = "imported-from"  # Its value is the source, such as systemd.
# The values of `shebang`, as payloads store them.
LINE_IGNORED = False
LINE_PLAIN = True
LINE_EXTENDED = 2  # the line may have a comment, or a path that starts with a dot
LINE_CHARS_MAX = 4096  # of a `#!` line, and of `shell`

BLANKS = "\ufeff \t\r\n"  # ignored before a `#!` line
_LINE = re.compile(rf"#![ \t]*([./\w][^\n]{{0,{LINE_CHARS_MAX}}})")
_AFTER_COMMENTS = re.compile(r"(?:#(?!!)[^\n]*\n\s*)+(?=#!)")
SHELLS = re.compile(r"(a|ba|da|k|mk|z)?sh")
EXAMINED_KEYS = {"shebang", "snooze_s", "shell"}
EXAMINED_CHARS_MAX = 16 * 1024  # of a command, for warnings


def names_program(command: str) -> bool:
    return bool(_LINE.match(command.lstrip(BLANKS)))


def default_shell(command: str) -> str:
    """The `shell` to store for a command that is given none. A `#!` line decides for itself."""
    return PLAIN_SHELL if names_program(command) else STRICT_SHELL


def is_imported(labels: Mapping[str, str]) -> bool:
    return CRONTAB_LABEL in labels or IMPORT_LABEL in labels


def interpreter(command: str, shebang: int = LINE_EXTENDED) -> list[str]:
    """The program and options on a command's `#!` line; empty if it names none but /bin/sh."""
    if (line := _LINE.match(command.lstrip(BLANKS))) is None:
        return []
    words = line[1].split()
    if shebang != LINE_EXTENDED and words[0][0] == ".":
        return []
    if _name(words[0]) == "env" and words[1:] and words[1].startswith("-S"):
        return line[1].strip().split(maxsplit=1)  # `env -S` has its own rules for quotes
    if words == [PLAIN_SHELL]:  # Workers of every release can run this, with `-c`.
        return []
    if shebang == LINE_EXTENDED:
        return list(takewhile(lambda word: word[0] != "#", words))
    return words


def shebang_for(command: str) -> int:
    """The lowest value of `shebang` with which a command's `#!` line counts, or `LINE_IGNORED`."""
    words = interpreter(command)
    if words != interpreter(command, LINE_PLAIN):
        return LINE_EXTENDED
    return LINE_PLAIN if words else LINE_IGNORED


def is_shebang(value: object) -> TypeGuard[int]:
    """Whether this is one of the three values. The numbers 0, 1 and 2.0 only equal them."""
    return isinstance(value, bool) or (isinstance(value, int) and value == LINE_EXTENDED)


def has_options(shell: str) -> bool:
    """Whether `shell` is a program with arguments, rather than a path that may contain spaces."""
    rest = shell.split()[1:]
    return bool(rest) and ("/" not in rest[-1] or any(word[0] in "-+/" for word in rest))


def program(words: list[str]) -> str:
    """The program that some words start, which may follow `env` and its arguments."""
    words = " ".join(words).split()
    rest = words[1:] if _name(words[0]) == "env" else ()
    return next((word for word in rest if word[0] != "-" and "=" not in word), words[0])


def read(payload: bytes) -> dict[str, Any] | None:
    """A payload's members, with `command` and any `shell` as text. None if it is anything else."""
    try:
        found = json.loads(payload)
    except ValueError, RecursionError:
        return None
    if not isinstance(found, dict) or not isinstance(found.get("command"), str):
        return None
    shell = found.get("shell", PLAIN_SHELL)
    return found if isinstance(shell, str) and shell.strip() else None


def wanted_shebang(members: dict[str, Any], *, is_edit: bool) -> int:
    """The value of `shebang` that a payload asks for, if its `#!` line counts with that value.

    Args:
        is_edit: the job was read from the cluster, so a payload without `shell` may be an old one.
    """
    if not is_edit and not members.keys() & {"shell", "shebang"}:
        return shebang_for(members["command"])
    value = members.get("shebang")
    given = LINE_EXTENDED if value == LINE_EXTENDED else value is LINE_PLAIN
    return given if interpreter(members["command"], given) else LINE_IGNORED


def settled(payload: bytes, *, is_edit: bool) -> bytes:
    """A payload as a client sends it: with `shebang` or `shell`, if it leaves those to the client.

    Args:
        is_edit: as for `wanted_shebang`.
    """
    if (members := read(payload)) is None:
        return payload
    wanted = wanted_shebang(members, is_edit=is_edit)
    if wanted and wanted != members.get("shebang"):
        members["shebang"] = wanted
    elif not is_edit and "shell" not in members and not names_program(members["command"]):
        members["shell"] = STRICT_SHELL
    else:
        return payload
    try:
        return encode(members)
    except UnicodeError:
        return payload  # The cluster warns of an invalid payload.


def settled_override(job_payload: bytes, override: bytes) -> bytes:
    """A trigger's command stops at a failed step, if the job's own command does by default."""
    stored = read(job_payload)
    if stored is None or stored.get("shell") != STRICT_SHELL:
        return override
    return settled(override, is_edit=False)


def features(members: dict[str, Any]) -> tuple[str, ...]:
    """The worker features that a payload's `EXAMINED_KEYS` require."""
    shell = members.get("shell", "")
    if not isinstance(shell, str):
        return ()
    required = []
    if members.get("shebang") == LINE_EXTENDED:
        required.append("scripts-2")
    elif "shebang" in members or has_options(shell):
        required.append("scripts")
    if "snooze_s" in members:
        required.append("shell-snooze")
    return tuple(required)


def encode(members: dict[str, Any]) -> bytes:
    """Equal members give equal bytes."""
    return json.dumps(members, sort_keys=True, separators=(",", ":"), ensure_ascii=False).encode()


def ignores_line(members: dict[str, Any]) -> bool:
    """Whether a `#!` line names a program or an option that the command does not run with."""
    if members.get("shebang") or not (wanted := interpreter(members["command"])):
        return False
    used = runner_words(members)
    return _name(program(wanted)) != _name(program(used)) or not _flags(wanted) <= _flags(used)


def passes_comment(members: dict[str, Any]) -> bool:
    """Whether the interpreter gets a comment on the `#!` line as its arguments."""
    return members.get("shebang") is LINE_PLAIN and shebang_for(members["command"]) == LINE_EXTENDED


def runner(members: dict[str, Any]) -> str:
    """The name of the program that runs a command, such as `sh`."""
    return _name(program(runner_words(members)))


def has_late_line(members: dict[str, Any]) -> bool:
    """Whether comments precede a `#!` line, which would otherwise change how the command runs."""
    text = members["command"][:EXAMINED_CHARS_MAX].lstrip(BLANKS)
    comments = _AFTER_COMMENTS.match(text)
    return comments is not None and ignores_line(members | {"command": text[comments.end() :]})


def file_text(command: str) -> str:
    """What a script's interpreter reads.

    A shell takes the carriage return of a Windows line end for part of a word, and so continues
    after `set -e` has failed. The `#!` line shows which line ends a script has.
    """
    text = command.lstrip(BLANKS)
    return text.replace("\r\n", "\n") if _has_crlf(text) else text


def keeps_crlf(members: dict[str, Any]) -> bool:
    """Whether a shell gets a command with Windows line ends."""
    is_shell = SHELLS.fullmatch(runner(members))
    return bool(is_shell) and not members.get("shebang") and _has_crlf(members["command"])


def _has_crlf(text: str) -> bool:
    return text.partition("\n")[0].endswith("\r")


def runner_words(members: dict[str, Any]) -> list[str]:
    """The program that runs a command, and its options."""
    if members.get("shell") == STRICT_SHELL:
        return ["/bin/bash", "-eo", "pipefail"]  # on nearly every host
    named = interpreter(members["command"]) if members.get("shebang") else []
    return named or members.get("shell", PLAIN_SHELL)[:LINE_CHARS_MAX].split() or [PLAIN_SHELL]


def _flags(words: list[str]) -> set[str]:
    """The arguments after the program, with `-eu` as `e` and `u`."""
    rest = " ".join(words).partition(program(words))[2].split()
    return {flag for word in rest for flag in (word[1:] if word[0] == "-" else [word])}


def _name(path: str) -> str:
    return path.rpartition("/")[2]
