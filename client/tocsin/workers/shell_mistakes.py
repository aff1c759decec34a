"""Finds what a command would do differently as a job than in a terminal, for warnings.

This is not a parser. It blanks out a command's literal text and searches the rest, so it reads
neither the files that a command runs nor the text that it passes to `eval` or `ssh`.
"""

import contextlib
import functools
import re
import shlex
from collections.abc import Iterator
from typing import Any, NamedTuple

from tocsin import _scripts
from tocsin.workers import _shell_pipes, _shell_syntax

_EXPANSION = r"\\.|`|\$\(\((?:[^()]|\([^()]*\))*\)\)|\$\(|\$\{[^{}\"'`$]*\}?|\$\w+\.?"
_IN_TEXT = re.compile(rf"{_EXPANSION}|[^\\`$\"]+|.", re.S)
_IN_CODE = re.compile(
    rf"{_EXPANSION}|'[^']*'?|(?<![^\s;&|(])#[^\n]*|[ \t]+|[\w/.-]+|<<<"
    r"|<<-?[ \t]*['\"\\]?(?P<end>[\w.!-]+)['\"]?|.",
    re.S,
)
# Where a command starts.
_START = (
    r"(?:^|[;&|(`]|\{ |(?:^ ?| in |;; ?)[\w*|-]{1,40}\)) ?"
    r"(?:(?:if|then|elif|else|while|until|do|!) ){0,3}"
)
# Patterns are compiled on first use, since most processes that import them check no command.
_BASH_ONLY = {
    "": _START + r"(source|declare|typeset|let|shopt|pushd|mapfile|readarray|function) [^ ()|]",
    "[[": _START + r"\[\[ ",
    "((": _START + r"(?:for ?)?\(\([^()]*\)\)",
    "==": _START + r"(?:\[|test) [^;&|\n]{1,200} == ",
    "pipefail": _START + r"set [-\w ]{0,80}o pipefail\b",
    "echo -e": _START + r"echo -n?en? ",
    "trap ERR or SIG...": _START + r"trap [^;&|\n]{1,200} (?:ERR|SIG[A-Z]+)\b",
    "an option of read": _START + r"(?:IFS=\S{0,20} )?read (?:-r )?-r?[adnstu]\b",
    "+=": _START + r"\w+\+=",
    "&>": "&>",
    ">& FILE": r">& ?[/A-Za-z]",
    "|&": r"\|&",
    "<<<": "<<<",
    "<(...)": r"[<>]\(",
    "$'...'": r"\$'",
    "an array": r"\w=\(|\$\{#?\w+\[",
    "{a,b}": r"(?<!\$)\{(?:[^\s{},]*,[^\s{}]*|\w+\.\.[\w.]+)\}",
    "${...} with an offset, /, ^ or !": r"\$\{(?:!\w|(?:\w+|@)(?:[/^,]|:[^-=?+]))",
}
_BASH_VARIABLE = (
    r"\$(?:\{?|\(\([^()]{0,80}\b)(RANDOM|SECONDS|E?UID|PIPESTATUS|BASH_SOURCE)\b(?!:?-)"
)
_INNER_SH = _START + r"""(?:env )?(?:/usr)?(?:/bin/)?sh -[a-z]*c ((?:'[^']*'|"[^"]*")+)"""
_SELF = r'"?\$\{?(?:0|BASH_SOURCE)\b'
_SHELL_LOCATION = (
    rf"(?:\b(?:dirname|readlink|realpath|flock)(?: -[-\w]*){{0,4}} |\d< ?){_SELF}"
    rf'|{_SELF}(?:\[0\])?(?:%|\}}?"?\.\w)|\b(\w+)={_SELF}(?s:.{{0,400}})dirname "?\$\{{?\1\b'
)
_RESTART = (
    rf"(?:{_START}|\b(?:exec|flock|sudo|nohup|timeout|env|bash) [^;&|(`\n]{{0,200}}){_SELF}(?!#)"
)
_OTHER_LOCATION = (
    r"^(?![ \t]*(?:#|//)).*(?:(?<!basename\()\b(?:__file__|__dirname|__dir__|__DIR__|FindBin)\b"
    r"|import\.meta\.(?:url|dirname)|(?:dirname|path)\((?:__FILE__|\$0|sys\.argv\[0\]))"
)

_PSQL = (
    rf"(?:(?P<pipe>(?<!\|)\|\s{{0,9}})|{_START})(?:\w+=[^\s(`]{{0,200}} ){{0,9}}"
    r"(?:(?:sudo|env|exec|time|timeout|nice|flock|docker|podman|kubectl|ssh) [^;&|\n]{0,200}?)?"
    r"(?<![\w.-])(?:/[\w/.-]{0,80}/)?psql(?![\w.=-])"
    r"(?P<arguments>(?:\$\([^()\n]{0,200}\)|>&|[^;&|)`\n]){0,500})"
)
_PSQL_FLAGS = "-[01AEHSWXabelnqstwxz]*"  # the options without a value
_STOP_VARIABLE = "ON_ERROR_STOP"
# In lower case, the shell has a `set` too, so that needs an assignment.
_SET_STATEMENT = (
    r"""(?:['";]|<<[^\n]{1,80}\n)\s{0,40}"""
    r"(?:SET \w|(?i:set (?:role |time zone |(?:local |session )?[\w.]{1,80}(?: ?=| to ))))"
)

_ERREXIT = r"(?<!\S)(-[a-zA-Z]*e[a-zA-Z]*|errexit)(?!\S)"
_SET = r"(?<![\w-])set[ \t]+[-+][-+\w \t]{1,80}"
_INTO_COMPRESSOR = r"[^|]\|\s{0,3}(/usr)?(/bin/)?(gzip|pigz|bzip2|xz|zstd|lz4)\b"
_DECLARED_OUTPUT = (
    _START + r"(export|local|declare|typeset|readonly) (?:[^;&|(`\n]{0,200} )?"
    r"""\w+=[^\s;&|(`]{0,200}(?:\$\((?!\()|`)"""
)
# The advice has none of the command's own text, which may hold a password.
TEE_FIX = (
    f"to write the whole file, put `{_shell_pipes.DISCARD_REST}` after tee's arguments; if a part "
    "is enough, write `(tee FILE || true)`"
)


class Mistake(NamedTuple):
    kind: str
    message: str
    fix: str


ONLY_COMMENTS = Mistake(
    "only_comments",
    "its command has only comments, and so succeeds without doing anything",
    "in YAML, keep its lines apart with | instead of >",
)


def has_only_comments(members: dict[str, Any]) -> bool:
    text = members["command"]
    return len(text) <= _scripts.EXAMINED_CHARS_MAX and not re.search(r"^[ \t]*[^#\s]", text, re.M)


def mistakes(members: dict[str, Any], *, use_bash: str = "") -> Iterator[Mistake]:
    """Checks a payload from `_scripts.read`.

    Args:
        use_bash: the advice for choosing bash, if the job does not come from a job file.
    """
    text, runner = members["command"][: _scripts.EXAMINED_CHARS_MAX], _scripts.runner(members)
    has_line, is_file = text.lstrip(_scripts.BLANKS).startswith("#!"), members.get("shebang")
    is_shell = _scripts.SHELLS.fullmatch(runner)
    if has_only_comments(members):
        yield ONLY_COMMENTS
    if is_shell and has_line and not _scripts.names_program(text):
        message = "its #! line is ignored, because it does not start with a path"
        yield Mistake("unusable_shebang", message, "write the path without ~, variables or quotes")
    scripts = dict.fromkeys(_inner_scripts(text) if is_shell else (), "use bash -c, not sh -c")
    if runner in ("sh", "dash"):
        fix = "start it with #!/bin/bash" if has_line else "set shell: /bin/bash"
        scripts = {text: use_bash or fix, **scripts}
    for script, fix in scripts.items():
        if found := bash_syntax(script):
            message = f"its command has bash syntax ({found}), which /bin/sh may skip or misread"
            yield Mistake("bash_syntax", message, fix)
            break
    code = _code(text) if is_shell else text
    if re.search(_SHELL_LOCATION if is_shell else _OTHER_LOCATION, code, re.M):
        why = "each attempt has a temporary copy, whose folder is deleted"
        message = f"it uses its own location, such as $0, but {why if is_file else 'has no file'}"
        yield Mistake("own_location", message, "set cwd, and use paths from there")
    elif is_shell and not is_file and "0" in code and re.search(_RESTART, code, re.M):
        fix = "to run it as a file, start it with #!/bin/sh -e or #!/bin/bash, and do not set shell"
        yield Mistake("own_location", "it runs $0, which is the shell and not the script", fix)


@functools.lru_cache(maxsize=64)
def bash_syntax(text: str) -> str:
    """Names a construct of bash that dash lacks, or returns ""."""
    if re.search(r"BASH_VERSION|\(set -o pipefail", text):  # The script tests for its shell.
        return ""
    code = _code(text)
    for name, pattern in _BASH_ONLY.items():
        if found := re.search(pattern, code, re.M):
            return name or found[1]
    unset = (name for name in re.findall(_BASH_VARIABLE, code) if f"{name}=" not in code)
    return next((f"${name}" for name in unset), "")


def listing_of(members: dict[str, Any]) -> dict[str, Any] | None:
    """A payload with its `parts_command` as the command, if it has one."""
    if not isinstance(listing := members.get("parts_command"), str):
        return None
    return members | {"command": listing, "shebang": _scripts.shebang_for(listing)}


def hidden_failures(members: dict[str, Any]) -> Iterator[str]:
    """Describes the ways in which a shell script can succeed although one of its steps fails."""
    if not _scripts.SHELLS.fullmatch(_scripts.runner(members)):
        return
    text = members["command"][: _scripts.EXAMINED_CHARS_MAX]
    code, options = _code(text), _scripts.runner_words(members)
    stops = any(re.search(_ERREXIT, each) for each in (*options, *re.findall(_SET, code)))
    # A job that names its `shell` has chosen these options, but a pasted script may not have.
    if _scripts.names_program(text):
        if not stops and "set +e" not in code and _has_several_lines(code):
            yield (
                "its command has several lines and continues after one fails, so the run can still "
                "succeed; put set -e before the first command, or set +e if that is intended"
            )
        checks_pipes = re.search("pipefail|PIPESTATUS", " ".join([text, *options]))
        if not checks_pipes and re.search(_INTO_COMPRESSOR, code):
            yield (
                "its command pipes into a compressor, and so succeeds even if the program before "
                "it fails; remove its #! line, or use bash with set -o pipefail"
            )
    if stops and (found := re.search(_DECLARED_OUTPUT, code, re.M)):
        yield (
            f"its command has {found[1]} NAME=$(...), which continues even if the program in it "
            f"fails; write value=$(...); {found[1]} NAME=$value"
        )


def _has_several_lines(code: str) -> bool:
    lines = [line for line in map(str.strip, code.split("\n")) if line]
    return any(not line.endswith(("&&", "|")) for line in lines[:-1])


def tee_problem(members: dict[str, Any]) -> str:
    """The problem if the default shell would let a reader cut off a `tee`, or else "".

    The worker cannot excuse that writer, whose file is incomplete. Nor can it let it finish,
    because its input may be endless.
    """
    scripts = {}
    if members.get("shell") == _scripts.STRICT_SHELL:
        scripts["command"] = members["command"]
    if (listing := listing_of(members)) is not None and not listing["shebang"]:
        scripts["parts_command"] = listing["command"]
    for key, text in scripts.items():
        if _cuts_off_tee(text[: _scripts.EXAMINED_CHARS_MAX]):
            return (
                f"its {key} pipes tee into a program that stops reading early, such as head or "
                "grep -q, so large input leaves tee's file incomplete and fails the pipe; "
                + TEE_FIX
            )
    return ""


@functools.lru_cache(maxsize=64)
def _cuts_off_tee(text: str) -> bool:
    return "tee" in text and "|" in text and _shell_pipes.cuts_off_tee(_shell_syntax.parse(text))


def psql_problem(members: dict[str, Any]) -> str:
    """The problem if `command` or `parts_command` lets psql ignore errors, or else ""."""
    for key, script in {"command": members, "parts_command": listing_of(members)}.items():
        if script is not None and hides_sql_errors(script):
            return (
                f"its {key} gives psql a script, and psql exits with 0 even if a statement fails; "
                "add -v ON_ERROR_STOP=1"
            )
    return ""


def hides_sql_errors(members: dict[str, Any]) -> bool:
    """Whether psql runs several statements without ON_ERROR_STOP, and so ignores their errors."""
    text = members["command"][: _scripts.EXAMINED_CHARS_MAX]
    if "psql" not in text or not _scripts.SHELLS.fullmatch(_scripts.runner(members)):
        return False
    calls = _psql_calls(text)
    unguarded = [call for call in calls if _STOP_VARIABLE not in call["arguments"]]
    mention_count = f"{text} {members.get('env')}".count(_STOP_VARIABLE)
    if mention_count > len(calls) - len(unguarded):
        return False  # It is also set in quotes, a variable or SQL text, perhaps for every call.
    return any(map(_is_psql_script, unguarded))


def prints_set_tag(members: dict[str, Any]) -> bool:
    """Whether psql runs a SET statement without -q, and so prints a line `SET`."""
    text = members["command"][: _scripts.EXAMINED_CHARS_MAX]
    if "psql" not in text or not _scripts.SHELLS.fullmatch(_scripts.runner(members)):
        return False
    if "QUIET" in text or not re.search(_SET_STATEMENT, text):
        return False
    quiet = rf" (?:{_PSQL_FLAGS}q|--quiet\b)"
    return any(not re.search(quiet, call["arguments"]) for call in _psql_calls(text))


def _psql_calls(text: str) -> list[re.Match[str]]:
    scripts = text, *_inner_scripts(text)
    return [call for script in scripts for call in re.finditer(_PSQL, _code(script), re.M)]


def _is_psql_script(call: re.Match[str]) -> bool:
    """With -c, psql reads no statements from its input, and reports only the last one's error."""
    arguments = call["arguments"]
    if re.search(rf" (?:{_PSQL_FLAGS}f|--file\b)", arguments):
        return True
    if commands := re.findall(rf" (?:{_PSQL_FLAGS}c|--command\b)", arguments):
        return len(commands) > 1
    return bool(call["pipe"]) or "<" in arguments


def _inner_scripts(text: str) -> Iterator[str]:
    for word in re.findall(_INNER_SH, text, re.M) if "sh -" in _code(text) else ():
        with contextlib.suppress(ValueError):
            yield shlex.split(word)[0]


@functools.lru_cache(maxsize=64)
def _code(text: str) -> str:
    """Shell text without comments and here-documents, and with `_` or `~` for literal text."""
    out: list[str] = []
    closers, documents, at = [""], list[str](), 0
    while found := (_IN_TEXT if closers[-1] == '"' else _IN_CODE).match(text, at):
        piece, at = found[0], found.end()
        if piece == closers[-1]:
            closers.pop()
        elif piece in ('"', "`", "$(") or (piece == "(" and closers[-1] != '"'):
            closers.append(")" if "(" in piece else piece)
        elif piece[0] == "$" and piece != "$":
            piece = piece[:3] + re.sub(r"[\s()<>&|;]", "~", piece[3:])
        elif closers[-1] == '"' or piece[0] == "\\":
            piece = "" if piece == "\\\n" else "_" if piece[0].isalnum() else "~"
        elif piece[0] in "'# \t":
            piece = "'_'" if piece[0] == "'" else " "
        elif found["end"]:
            documents.append(found["end"])
        elif piece == "\n":
            while documents and at < len(text):
                end = text.find("\n", at) + 1 or len(text)
                if text[at:end].strip() == documents[0]:
                    documents.pop(0)
                at = end
        out.append(piece)
    return re.sub(" +", " ", "".join(out))
