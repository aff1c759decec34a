"""Prepares a program's output for people to read, in any medium.

Colours are dropped, and a redrawn line shows its last state. Every other control character is
written out, such as `\\x1b`. The result is plain text: a page or chat format must still escape its
own markup. Stored output, pipes and downloads do not pass through here.
"""

import re
from collections.abc import Mapping

CUT = "[...]"

_TO_LINE_START = re.compile(r"\x1b\[[01]?G")
# Colours, the character set reset of `tput sgr0`, erasing in a line, and hiding the cursor.
_FORMATTING = re.compile(r"\x1b(?:\[(?:[0-9;:]{0,64}m|[012]?K|\?25[hl])|\(B)")
_UNFINISHED = re.compile(r"\x1b(?:\[[0-9;:?]{0,64}|\()?\Z")
_UNFINISHED_CHARS_MAX = 66
# Not printable to Python, but part of ordinary text: spaces, and the joiners of scripts and emoji.
ORDINARY = "\n\t\xa0\u2009\u200c\u200d\u202f\u3000"
# Some runtimes print an error above its stack. Each pair matches the last line of such output, and
# then the errors. The last error is used, which in Java is the root cause.
_STACKS = (
    (  # Node.js and Java
        re.compile(
            r"Node\.js v\d\S*|\.\.\. \d+ (?:more|common frames omitted)"
            r"|at \D.*(?::\d+\)?|\(Native Method\)|\(Unknown Source\))(?: ~?\[\S*\])?"
        ),
        re.compile(
            r'^(?: *\^+\n+(?=\S)|Exception in thread "[^"\n]*" '
            r"|(?=Caused by: |[\w.$]*(?:Error|Exception)\b))(.+)",
            re.M,
        ),
    ),
    (  # Go. `go run` adds the exit status.
        re.compile(r".*\.(?:go|s):\d+(?: (?:\+|\w\w=)0x[0-9a-f]+)*|exit status 2"),
        re.compile(r"^((?:panic|fatal error): .+)", re.M),
    ),
)
STACK_CHARS_MAX = 128 * 1024  # Java prints up to 1,024 frames.
_END_CHARS = 200  # Every event keeps this much of the end of its error, even in a summary.
_FRAME_CHARS_MAX = 1_024
_PIECE_CHARS = 64 * 1024


class Renderer:
    """Renders output that arrives in pieces, in constant memory.

    A result starts with a carriage return if it replaces the unfinished line of earlier results.
    It contains no other control characters than line feeds and tabs.
    """

    def __init__(self) -> None:
        self._held = ""  # the start of an escape sequence
        self._in_line = False
        self._returned = False  # the next text replaces the unfinished line

    def feed(self, text: str, *, final: bool = False) -> str:
        text, self._held = self._held + text, ""
        if not final and (found := _UNFINISHED.search(text[-_UNFINISHED_CHARS_MAX:])):
            text, self._held = text[: -len(found[0])], found[0]
        text = _FORMATTING.sub("", _TO_LINE_START.sub("\r", text))
        if self._returned:
            text = "\r" + text
        self._returned = text.endswith("\r")
        replaces = False
        if "\r" in text:
            lines = [line.rstrip("\r").rpartition("\r") for line in text.split("\n")]
            replaces = self._in_line and bool(lines[0][1])
            text = "\n".join([line[2] for line in lines])
        if text:
            self._in_line = not text.endswith("\n")
        return "\r" * replaces + escape(text, keep=ORDINARY)


def render(text: str) -> str:
    """The whole output as plain lines."""
    renderer = Renderer()
    done: list[str] = []
    line: list[str] = []
    for start in range(0, len(text), _PIECE_CHARS):
        end = start + _PIECE_CHARS
        piece = renderer.feed(text[start:end], final=end >= len(text))
        if piece.startswith("\r"):
            line, piece = [], piece[1:]
        lines, newline, rest = piece.rpartition("\n")
        if newline:
            done += [*line, lines, newline]
            line = []
        line.append(rest)
    return "".join(done + line)


def excerpt(text: str, limit: int) -> str:
    """Rendered output in at most `limit` characters: its first line and its last lines."""
    return shorten(render(text).rstrip(), limit)


def last_line(text: str, limit: int = 200) -> str:
    """The line that usually names the error: the last, or that above a stack."""
    line = _above_stack(text) or _final_line(text)
    return shorten(" ".join(line.split()), limit)


def with_error_last(message: str, output: str = "") -> str:
    """Repeats an error's line below its long stack, because shortened messages keep their end.

    Args:
        output: The text to search, if `message` is only its end.
    """
    line = _above_stack(output or message)
    if not line or line == _above_stack(message[-_END_CHARS:]):
        return message
    if len(line) > _END_CHARS:
        line = line[: _END_CHARS - len(CUT)] + CUT  # A URL without its start would not be masked.
    return f"{message.rstrip()}\n\n{line}"


def _above_stack(text: str) -> str:
    """The error whose stack ends the text, or "" if there is none."""
    final = _final_line(text)[:_FRAME_CHARS_MAX]
    for end, error in _STACKS:
        if end.fullmatch(final):
            errors: list[str] = error.findall(render(text[-STACK_CHARS_MAX:]))
            return errors[-1] if errors else ""
    return ""


def _final_line(text: str) -> str:
    # The overview calls this for every failing job, so the other lines are rendered only if needed.
    line = render(text.rstrip().rpartition("\n")[2]).strip()
    return line or render(text).rstrip().rpartition("\n")[2].strip()


def summary(text: str, limit: int = 300) -> str:
    """The first and last lines of rendered output, as one line."""
    first, _, rest = render(text).strip().partition("\n")
    between = f" {CUT} " if "\n" in rest else " "
    return shorten(" ".join((first + between + last_line(rest, len(rest))).split()), limit)


def shorten(text: str, limit: int) -> str:
    """Cuts the middle out of text over `limit` characters, at line ends where possible."""
    if len(text) <= limit:
        return text
    mark = f"\n{CUT}\n" if "\n" in text else CUT
    if limit < 2 * len(mark):
        return text[len(text) - limit :]
    head = text[: limit // 4].partition("\n")[0]
    room = limit - len(head) - len(mark)
    whole_lines = text[-room - 1 :].partition("\n")[2]
    return head + mark + (whole_lines if 2 * len(whole_lines) >= room else text[-room:])


def escape(text: str, *, keep: str = "") -> str:
    """Writes out each character that is not printable, including line ends. For names and notes."""
    if text.isprintable():
        return text
    table = {
        ord(char): char.encode("unicode_escape").decode()
        for char in set(text)
        if not char.isprintable() and char not in keep
    }
    return text.translate(table) if table else text


def covering(runs: int, times: int) -> str:
    """Describes merged times, as in "1 run covering 5 times"."""
    return f"{runs:,} {'run' if runs == 1 else 'runs'} covering {times:,} times"


def params_text(params: Mapping[str, str]) -> str:
    """A run's parameters on one line, as in `day=2027-03-01 region=eu`."""
    return " ".join(f"{name}={value}" for name, value in sorted(params.items()))


def with_later(count: int, deferred: int) -> str:
    """A number of runs, with how many of them were triggered for a later time."""
    return f"{count} ({deferred} for later)" if deferred else str(count)
