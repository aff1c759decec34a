"""How a shell job's text chooses the program that runs it. Clients, nodes and workers share this.

A payload's `#!` line counts only with the key `shebang`. A client adds that key when it stores a
job without `shell`, so a job that an earlier release stored keeps its meaning. The value is
`true`, or 2 for a line that 0.6.0 misreads: its path starts with a dot, or it has a comment.
"""

from __future__ import annotations

import json
import re
from itertools import takewhile
from typing import Any, TypeGuard

HANDLER = "shell"
DEFAULT_SHELL = "/bin/sh"
# The values of `shebang`, as payloads store them.
LINE_IGNORED = False
LINE_PLAIN = True
LINE_EXTENDED = 2  # the line may have a comment, or a path that starts with a dot
LINE_CHARS_MAX = 4096  # of a `#!` line, and of `shell`

BLANKS = "\ufeff \t\r\n"  # ignored before a `#!` line
_LINE = re.compile(rf"#![ \t]*([./\w][^\n]{{0,{LINE_CHARS_MAX}}})")
_AFTER_COMMENTS = re.compile(r"(?:#(?!!)[^\n]*\n\s*)+(?=#!)")
SHELLS = re.compile(r"(a|ba|da|k|mk|z)?sh")
_ERREXIT = re.compile(r"(?<!\S)(-[a-zA-Z]*e[a-zA-Z]*|errexit)(?!\S)")
_SET = re.compile(r"(?<![\w-])set[ \t]+[-+][-+\w \t]{1,80}")
EXAMINED_KEYS = {"shebang", "snooze_s", "shell"}
EXAMINED_CHARS_MAX = 16 * 1024  # of a command, for warnings


def names_program(command: str) -> bool:
    return bool(_LINE.match(command.lstrip(BLANKS)))


def interpreter(command: str, shebang: int = LINE_EXTENDED) -> list[str]:
    """The program and options on a command's `#!` line; empty if it names none but /bin/sh."""
    if (line := _LINE.match(command.lstrip(BLANKS))) is None:
        return []
    words = line[1].split()
    if shebang != LINE_EXTENDED and words[0][0] == ".":
        return []
    if _name(words[0]) == "env" and words[1:] and words[1].startswith("-S"):
        return line[1].strip().split(maxsplit=1)  # `env -S` has its own rules for quotes
    if words == [DEFAULT_SHELL]:  # Workers of every release can run this, with `-c`.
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
    except (ValueError, RecursionError):
        return None
    if not isinstance(found, dict) or not isinstance(found.get("command"), str):
        return None
    shell = found.get("shell", DEFAULT_SHELL)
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
    used = _words(members)
    return _name(program(wanted)) != _name(program(used)) or not _flags(wanted) <= _flags(used)


def passes_comment(members: dict[str, Any]) -> bool:
    """Whether the interpreter gets a comment on the `#!` line as its arguments."""
    return members.get("shebang") is LINE_PLAIN and shebang_for(members["command"]) == LINE_EXTENDED


def runner(members: dict[str, Any]) -> str:
    """The name of the program that runs a command, such as `sh`."""
    return _name(program(_words(members)))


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


def continues_after_errors(members: dict[str, Any]) -> bool:
    """Whether a shell gets several lines, and nothing tells it to stop at one that fails."""
    words, text = _words(members), members["command"][:EXAMINED_CHARS_MAX]
    if not SHELLS.fullmatch(_name(program(words))):
        return False
    if any(map(_ERREXIT.search, (*words, *_SET.findall(text)))) or "set +e" in text:
        return False
    lines = [line for line in map(str.strip, text.split("\n")) if line and line[0] != "#"]
    for line in lines[:-1]:
        if "<<" in line:
            break  # the following lines are text
        if not line.endswith(("\\", "&&", "|")):
            return True
    return False


def _has_crlf(text: str) -> bool:
    return text.partition("\n")[0].endswith("\r")


def _words(members: dict[str, Any]) -> list[str]:
    named = interpreter(members["command"]) if members.get("shebang") else []
    return named or members.get("shell", DEFAULT_SHELL)[:LINE_CHARS_MAX].split() or [DEFAULT_SHELL]


def _flags(words: list[str]) -> set[str]:
    """The arguments after the program, with `-eu` as `e` and `u`."""
    rest = " ".join(words).partition(program(words))[2].split()
    return {flag for word in rest for flag in (word[1:] if word[0] == "-" else [word])}


def _name(path: str) -> str:
    return path.rpartition("/")[2]
