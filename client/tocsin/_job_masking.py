"""Hides the secrets in two versions of a job, so that a diff shows only whether they changed.

A secret is a password in one of the `_secret_forms`, or a value whose name marks it as secret:
that of a variable, an argument, a parameter or a header. Masked jobs are only for display.
"""

import json
import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from typing import Any

from tocsin._secret_names import is_secret_variable
from tocsin._urls import without_passwords
from tocsin.params import Param, ParamType
from tocsin.types import Job

MASK = "***"
CHANGED = "***changed***"  # A digest of the value would let a reader guess a weak password.

# The keys of built-in payloads whose values name secrets or labels, and hold no secret.
_REFERENCES = {
    "shell": {"secret_env"},
    "http": {"secret_headers"},
    "notify": {"secret", "secret_headers", "url_secret"},
    "kubernetes": {"valueFrom", "volumes", "imagePullSecrets", "tolerations", "affinity"},
}
_SECRET_HEADERS = ("AUTHORIZATION", "PROXY_AUTHORIZATION", "COOKIE")
_WORD_BREAK = re.compile(r"[-.]|(?<=[a-z0-9])(?=[A-Z])")  # as in X-Api-Key and apiKey
_JSON_STRING = re.compile(r'"[^"\\]*(?:\\.[^"\\]*)*"')
_ASSIGNED_NAME = re.compile(r"(?<![\w-])([\w-]++)=")
_ASSIGNED_VALUE = re.compile(r"""'([^']++)'|"([^"]++)"|([^\s"';&|`)]++)""")
_PLACEHOLDER = re.compile(r"\{\{[^{}]*\}\}")
_EXPANSION = re.compile(r"\$[A-Z_][A-Z0-9_]*|\$\{\w+\}|\$\(.*", re.DOTALL)  # by a shell

_Place = tuple[object, ...]


def masked_versions(old: Job, new: Job) -> tuple[Job, Job]:
    """Both jobs with `***` for each secret. The new one has `***changed***` where they differ."""
    before = _Masker({})
    masked_old = before.job(old)
    return masked_old, _Masker(before.values).job(new)


def masked(job: Job) -> Job:
    return _Masker({}).job(job)


def masked_payload(handler: str, payload: bytes) -> bytes:
    return masked(Job(name="", handler=handler, payload=payload)).payload


def masked_command(command: str) -> str:
    return _Masker({}).text((), command)


class _Members(list[tuple[str, Any]]):
    """A JSON object, with any repeated keys."""


class _Masker:
    """Masks one job, and records each hidden value under its place in the definition."""

    def __init__(self, earlier: dict[_Place, str]) -> None:
        self.values: dict[_Place, str] = {}
        self._earlier = earlier
        self._counts: Counter[_Place] = Counter()

    def job(self, job: Job) -> Job:
        return replace(
            job,
            payload=self._payload(job),
            params=tuple(map(self._param, job.params)),
            description=self.text(("description",), job.description),
            labels={key: self._urls(("labels", key), text) for key, text in job.labels.items()},
        )

    def _param(self, param: Param) -> Param:
        if param.type != ParamType.STRING or param.choices or not isinstance(param.default, str):
            return param
        return replace(param, default=self._value(("params", param.name), param.default))

    def _payload(self, job: Job) -> bytes:
        """Replaces only the strings that hold secrets, and keeps the payload's layout."""
        text = job.payload.decode(errors="surrogateescape")
        try:
            tree = json.loads(text, object_pairs_hook=_Members)
            strings = iter(list(self._strings(("payload",), tree, _REFERENCES.get(job.handler))))
        except ValueError, RecursionError:
            return self.text(("payload",), text).encode(errors="surrogateescape")

        def shown(token: re.Match[str]) -> str:
            string = next(strings)
            if string == json.loads(token[0]):
                return token[0]
            return json.dumps(string, ensure_ascii=token[0].isascii())

        return _JSON_STRING.sub(shown, text).encode(errors="backslashreplace")

    def _strings(self, place: _Place, tree: Any, references: set[str] | None) -> Iterator[str]:
        """Yields what to show for each string of a JSON value, including keys, in their order."""
        if isinstance(tree, _Members):
            name = dict(tree).get("name")
            for key, value in tree:
                yield key
                # Kubernetes lists variables as {name: ..., value: ...}.
                label = name if key == "value" and isinstance(name, str) else key
                yield from self._strings((*place, label), value, references)
        elif isinstance(tree, list):
            for item in tree:
                yield from self._strings(place, item, references)
        elif isinstance(tree, str):
            is_reference = references is not None and not references.isdisjoint(place)
            yield self.text(place, tree) if is_reference else self._value(place, tree)

    def _value(self, place: _Place, value: str) -> str:
        """Masks the value of the name that ends `place`."""
        return self._hide(place, value) if _is_secret(str(place[-1])) else self.text(place, value)

    def text(self, place: _Place, text: str) -> str:
        """Masks URLs, and assignments such as `PGPASSWORD=x psql` or `--token=x`."""
        text = self._urls(place, text)
        parts, position = [], 0
        for name in _ASSIGNED_NAME.finditer(text):
            if name.start() < position or not _is_secret(name[1].lstrip("-")):
                continue
            value = _ASSIGNED_VALUE.match(text, name.end())
            if value is None or _EXPANSION.fullmatch(value[2] or value[3] or ""):
                continue
            start, end = value.span(value.lastindex or 0)
            parts += [text[position:start], self._hide((*place, name[1]), text[start:end])]
            position = end
        return "".join([*parts, text[position:]])

    def _urls(self, place: _Place, text: str) -> str:
        def hide(found: re.Match[str]) -> str:
            if _EXPANSION.fullmatch(found[1]):
                return found[1]
            user = found.string[found.start() : found.start(1)]
            return self._hide((*place, user), found[1])

        return without_passwords(text, hide)

    def _hide(self, place: _Place, value: str) -> str:
        if not value or _PLACEHOLDER.fullmatch(value):
            return value
        self._counts[place] += 1
        place = (*place, self._counts[place])
        self.values[place] = value
        return MASK if self._earlier.get(place, value) == value else CHANGED


def _is_secret(name: str) -> bool:
    variable = _WORD_BREAK.sub("_", name).upper()
    return variable in _SECRET_HEADERS or is_secret_variable(variable)
