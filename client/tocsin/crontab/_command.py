"""Splits the command of a line as cron does, and finds likely mistakes in it."""

import re
from collections.abc import Callable, Iterator

from tocsin._job_masking import masked_command
from tocsin.workers.shell_payload import USER_NAME

# Accounts that are not also the names of common programs.
_COMMON_USERS = re.compile(
    "root|www-data|www|wwwrun|apache|nobody|daemon|postgres|ubuntu|ec2-user|admin|pi|munin|nagios"
)
# Shell words, and programs that the worker's host may have although this machine does not.
_COMMON_COMMANDS = re.compile(
    r"cd|exec|source|command|eval|export|set|time|if|for|while|until|case|umask|ulimit|trap|sudo"
    r"|(?:php|python|perl|ruby|node|java)[0-9.]*|docker|rsync|chronic|logrotate|.*\.(?:sh|py|pl)"
)
_CLOSING = {"'": "'", '"': '"', "`": "`", "(": ")", "{": "}"}


def split_stdin(raw: str) -> tuple[str, str | None]:
    """Splits at the first % that no backslash precedes, as cron does.

    In the command `\\%` is a percent sign and every other backslash stays. In the input further
    percent signs are line ends, and the last line gets one if it has none.
    """
    command, end = _read_percents(raw, 0, stop=True)
    if end >= len(raw):
        return command, None
    stdin, _ = _read_percents(raw, end, stop=False)
    if stdin and not stdin.endswith("\n"):
        stdin += "\n"
    return command, stdin


def _read_percents(raw: str, start: int, *, stop: bool) -> tuple[str, int]:
    """Unescapes from `start`, to the first plain % if `stop`. Also returns the next index."""
    out: list[str] = []
    escaped = False
    for position in range(start, len(raw)):
        char = raw[position]
        if char == "%" and escaped:
            out[-1] = "%"
        elif char == "%" and stop:
            return "".join(out), position + 1
        else:
            out.append("\n" if char == "%" else char)
        # In the command a backslash is itself escaped by one before it; in the input it is not.
        escaped = char == "\\" and not (escaped and stop)
    return "".join(out), len(raw)


def command_warnings(raw: str) -> Iterator[tuple[str, str]]:
    """Yields a message and a fix for each part that may not do what its author expects."""
    command, end = _read_percents(raw, 0, stop=True)
    is_cut = _read_percents(raw + " ", 0, stop=True)[1] == end
    if is_cut and (_is_open(command) or command.endswith(" +")):
        yield (
            f"% ends the command, as in cron, and leaves it incomplete: {masked_command(command)}",
            "write \\% for a percent sign",
        )
    if "\\\\" in command:
        yield (
            "\\\\ is kept, as in cronie; Debian's cron turns it into one backslash",
            "write one backslash if this crontab is from Debian or Ubuntu",
        )


def _is_open(command: str) -> bool:
    """Whether shell text ends inside a quote or bracket."""
    expected = [""]
    chars = iter(command)
    for char in chars:
        if char == expected[-1]:
            expected.pop()
        elif char == "\\" and expected[-1] != "'":
            next(chars, None)
        elif char in _CLOSING and expected[-1] not in ("'", '"'):
            expected.append(_CLOSING[char])
    return len(expected) > 1


def likely_user(command: str, is_command: Callable[[str], bool] | None) -> str | None:
    """The first word, if it looks like the user field of a system crontab."""
    words = command.split(maxsplit=2)
    if len(words) < 2 or not USER_NAME.fullmatch(words[0]):
        return None
    first, second = words[:2]
    if _COMMON_USERS.fullmatch(first):
        return first
    if is_command is None or _COMMON_COMMANDS.fullmatch(first) or is_command(first):
        return None
    starts_command = re.match(r"[/.~$\[({]|[A-Z_]+=", second) or _COMMON_COMMANDS.fullmatch(second)
    return first if starts_command or is_command(second) else None
