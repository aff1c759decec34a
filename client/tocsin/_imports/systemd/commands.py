"""Rewrites the command lines of systemd.service(5) for /bin/sh. They are not shell syntax."""

import re
import shlex
from collections.abc import Iterator, Mapping

from tocsin._imports.report import Refusal
from tocsin.workers.shell_payload import ENV_NAME

# Both systemd and the shell worker set these.
_INHERITED = frozenset({"HOME", "LANG", "LOGNAME", "PATH", "SHELL", "USER"})
_PIECE = re.compile(r"""[ \t]+|["']|\\(?:x[0-7][0-9a-fA-F]|[01][0-7]{2}|.?)|[^ \t"'\\]+""", re.S)
_ESCAPES = dict(zip("abfnrtv\\\"'s", "\a\b\f\n\r\t\v\\\"' ", strict=True))
_VARIABLE = re.compile(r"(\$\$|\$\{[^${}:]*\})")


def expand(text: str, unit: str) -> str:
    """Replaces the specifiers that depend only on the unit's name. Raises Refusal for others."""
    stem = unit.rpartition(".")[0]
    prefix, _, instance = stem.partition("@")
    escaped = {"p": prefix, "i": instance, "j": prefix.rpartition("-")[2]}
    known = {"%": "%", "n": unit, "N": stem, **escaped}
    known |= {letter.upper(): _unescaped(value) for letter, value in escaped.items()}
    known["f"] = "/" + _unescaped(instance or prefix).lstrip("/")

    def value(match: re.Match[str]) -> str:
        if match[1] not in known:
            raise Refusal(f"{match[0]} depends on the host or is unknown; write its value, or %%")
        return known[match[1]]

    return re.sub(r"%([%A-Za-z0-9])", value, text)


def _unescaped(name: str) -> str:
    data = name.replace("-", "/").encode()
    data = re.sub(rb"\\x([0-9a-fA-F]{2})", lambda match: bytes([int(match[1], 16)]), data)
    return data.decode(errors="surrogateescape")


def split_words(text: str) -> Iterator[str]:
    """Splits at blanks, and removes quotes and escapes. Raises Refusal."""
    parts: list[str] = []
    quote = ""
    for piece in _PIECE.findall(f"{text} "):
        if piece[0] in " \t" and not quote:
            if parts:
                yield "".join(parts)
            parts = []
        elif piece in ('"', "'") and quote in ("", piece):
            quote = "" if quote else piece
            parts.append("")
        elif piece == "\\;" and not quote:
            parts.append(piece)
        else:
            parts.append(_unquoted(piece) if piece[0] == "\\" else piece)
    if quote:
        raise Refusal("a quote is not closed; correct it")


def _unquoted(escape: str) -> str:
    if len(escape) == 4:
        return chr(int(escape[2:], 16) if escape[1] == "x" else int(escape[1:], 8))
    if escape[1:] not in _ESCAPES:
        raise Refusal(f"the escape {escape.strip()} is not supported; write \\\\ for a backslash")
    return _ESCAPES[escape[1]]


def shell_command(line: str, unit: str, env: Mapping[str, str], *, is_root: bool) -> str:
    """One Exec line as a shell command. Raises Refusal."""
    if re.search(r"(?:^|[ \t]);(?:[ \t]|$)", re.sub(r"""\\.|"[^"]*"|'[^']*'""", "_", line)):
        raise Refusal("a ; separates commands here; put each on a line of its own")
    words = [";" if word == "\\;" else expand(word, unit) for word in split_words(line)] or [""]
    program = words[0].lstrip("-:+!@|")
    prefixes = words[0].removesuffix(program)
    if set(prefixes) & set("@|" if is_root else "@|+!"):
        raise Refusal(f"the prefix {prefixes} has no equivalent; remove it or pass --systemctl")
    if not program.startswith("/") and not re.fullmatch(r"\w[\w.+-]*", program):
        raise Refusal("the program must be an absolute path or a plain name; correct it")
    # `env` keeps a name such as `echo` or `if` from meaning the shell's own.
    parts = [shlex.quote(program) if program.startswith("/") else f"env {shlex.quote(program)}"]
    parts += [shlex.quote(word) if ":" in prefixes else _argument(word, env) for word in words[1:]]
    command = " ".join(parts)
    return f"{{ {command} || true; }}" if "-" in prefixes else command


def _argument(word: str, env: Mapping[str, str]) -> str:
    """`$A` alone is split into words, `${A}` is not, and any other `$` is literal."""
    if word.startswith("$") and word[1:2] not in ("{", "$"):
        name = _variable(word[1:], env)
        if re.search(r"""["'\\*?[]""", env.get(name, "")):
            raise Refusal(f"a shell would split ${name} differently; write its words in the line")
        return word
    parts = _VARIABLE.split(word)
    for index, part in enumerate(parts):
        if index % 2 and part != "$$":
            parts[index] = f'"${{{_variable(part[2:-1], env)}}}"'
        elif part:
            parts[index] = shlex.quote("$" if index % 2 else part)
    return "".join(parts) or "''"


def _variable(name: str, env: Mapping[str, str]) -> str:
    if not ENV_NAME.fullmatch(name) or (name not in env and name not in _INHERITED):
        raise Refusal(
            f"the variable {name[:40]!r} is not set by Environment; set it, write $$ for a "
            "dollar sign, or pass --systemctl"
        )
    return name
