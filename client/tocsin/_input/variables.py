"""Reads the variables of job files from options, and from YAML, JSON and .env files."""

import re
from collections.abc import Callable, Iterator, Sequence

from tocsin._input.documents import DocumentError, read_document
from tocsin._input.files import MIB, read_text, source_name
from tocsin._input.tree import Node, shown

COUNT_MAX = 1000
VALUE_CHARS_MAX = 65_536
NAME = r"[A-Za-z_][A-Za-z0-9_-]{0,127}"

_COMMENTS = r"(?:\s|#.*)*+"
_ASSIGNMENT = r"(?:export[ \t]+)?([^\s=:{]+)[ \t]*="
_QUOTED = r"""[^\S\n]*(?:'([^']*)'|"((?:[^"\\]|\\[\s\S])*+)")[^\S\n]*(?:#.*)?(?=\n|\Z)"""


def read_variables(
    files: Sequence[str], options: Sequence[str], warn: Callable[[list[str]], None]
) -> dict[str, Node]:
    """A later file overrides an earlier one, and NAME=VALUE options override all files.

    Raises:
        ValueError: The message names the file or option.
    """
    values: dict[str, Node] = {}
    for file in files:
        text = read_text(file, "a variable file", MIB)
        try:
            for name, node in _of_file(file, text, warn):
                _add(values, name, node)
        except DocumentError as error:
            raise ValueError(f"{source_name(file)}: {error}") from None
    for name, equals, value in (each.partition("=") for each in options):
        if not equals:
            raise ValueError(f"--var: got {shown(name)}, expected NAME=VALUE")
        try:
            _add(values, name, Node(value, 0, plain=True))
        except DocumentError as error:
            raise ValueError(f"--var: {error}") from None
    return values


def _add(values: dict[str, Node], name: str, node: Node) -> None:
    values[name] = node
    if not re.fullmatch(NAME, name):
        rule = "up to 128 of A-Z a-z 0-9 _ -, starting with a letter or _"
        problem = f"got {shown(name)}, expected a name of {rule}"
    elif not isinstance(node.value, str):
        problem = f"{name}: got {shown(node.tree())}, expected one value; if it is text, quote it"
    elif len(node.value) > VALUE_CHARS_MAX:
        problem = f"{name} is too long; the limit is {VALUE_CHARS_MAX:,} characters"
    elif re.search("[\ud800-\udfff]", node.value):
        problem = f"{name} has bytes that are not UTF-8"
    elif len(values) > COUNT_MAX:
        problem = f"too many variables; the limit is {COUNT_MAX:,}"
    else:
        return
    raise DocumentError(problem, node.line)


def _of_file(file: str, text: str, warn: Callable[[list[str]], None]) -> Iterator[tuple[str, Node]]:
    text = re.sub(r"\r\n?", "\n", text)
    if file.endswith(".env") or re.match(_COMMENTS + _ASSIGNMENT, text):
        yield from _assignments(text)
        return
    parsed = read_document(text)
    if parsed.faults and (comment := re.search(r"(?m)^[ \t]*//", text)):
        raise DocumentError("remove the // comment", text.count("\n", 0, comment.start()) + 1)
    if parsed.faults:
        raise DocumentError("; ".join(map(str, parsed.faults)), 0)
    warn([f"{source_name(file)}: {each}" for each in parsed.warnings])
    if not isinstance(found := parsed.node.value or {}, dict):
        raise DocumentError("expected NAME: VALUE or NAME=VALUE on each line", parsed.node.line)
    for name, node in found.items():
        if node.tree() is None:
            raise DocumentError(f'{name} has no value; for empty text, write ""', node.line)
        yield name, node


def _assignments(text: str) -> Iterator[tuple[str, Node]]:
    """Reads a .env file. Its quotes only delimit a value, and do not make it text."""
    lines: dict[str, int] = {}
    line, at = 1, 0
    for found in re.finditer(rf"#.*|{_ASSIGNMENT}(?:{_QUOTED}|(.*))|\S", text):
        line, at = line + text.count("\n", at, found.start()), found.start()
        name, value, escaped, bare = found.groups()
        if found[0].startswith("#"):
            continue
        if name is None:
            raise DocumentError("expected NAME=VALUE", line)
        if lines.setdefault(name, line) != line:
            raise DocumentError(f"got {name} again after line {lines[name]}; keep one", line)
        if bare is not None:
            value = re.split(r"\s#", bare)[0].strip()
            if value.startswith(tuple("'\"\u2018\u201c\u201e")):
                raise DocumentError(f"{name}: put straight quotes around the whole value", line)
        elif escaped is not None:
            # Shells keep these escapes, but dotenv libraries decode them.
            if unclear := set(re.findall(r"\\(.)", escaped)) & set("nrt"):
                fix = "type the character itself, or use single quotes to keep the backslash"
                raise DocumentError(f"{name}: \\{min(unclear)} is ambiguous; {fix}", line)
            value = re.sub(r'\\(["\\$`])', r"\1", escaped)
        yield name, Node(value, line, plain=True)
