"""Finds the secrets among environment variables, to mask them in what the cluster stores.

They are a guess from names, so they are not masked in the worker's own output or log records.
"""

from __future__ import annotations

import os
import re
import urllib.parse
from collections.abc import Iterator, Mapping

from tocsin.worker._capture._secrets import PART_LENGTH_MIN, LogMasker

_SECRET_NAME = re.compile(
    r"(PASSWORD|PASSWD|PASSPHRASE|SECRET|TOKEN|CREDENTIAL|APIKEY|(^|_)KEY)S?[0-9]*(_|$)"
    r"|(^|_)(PASS|SSHPASS|AUTH|DSN)$|_PWD$"
)
# Names that say where a secret is, or that mean another kind of key or token.
_OTHER_NAME = re.compile(
    r"_(FILE|PATH|DIR|URL|URI|ENDPOINT|NAME|ID|PREFIX|TYPE|BACKEND)$"
    r"|(PUBLIC|PRIMARY|SORT|PARTITION|ROUTING|CACHE|OBJECT|IDEMPOTENCY)_KEY$|FENCING_TOKEN$"
)
_URL_PASSWORD = re.compile(r"://[^/:@\s]*:([^/\s]+)@")


def secret_values(variables: Mapping[str, str]) -> Iterator[str]:
    """Yields the values whose names mark them as secret, and the password of any URL."""
    for name, value in variables.items():
        found = _URL_PASSWORD.findall(value)
        found += [urllib.parse.unquote(each) for each in found]
        is_marked = _SECRET_NAME.search(name.upper()) and not _OTHER_NAME.search(name.upper())
        if is_marked and not (value.startswith("/") and os.access(value, os.F_OK)):
            found.append(value)
        yield from (each for each in found if len(each.strip()) >= PART_LENGTH_MIN)


class _Environment:
    """The secrets in this process's environment, which a handler can change at any time."""

    def __init__(self) -> None:
        self._known: tuple[object, LogMasker | None] = None, None

    @property
    def masker(self) -> LogMasker | None:
        # Comparing the underlying dict avoids decoding every variable for each printed line.
        variables = getattr(os.environ, "_data", os.environ)
        if variables != self._known[0]:
            copy = dict(variables)
            values = list(secret_values({os.fsdecode(k): os.fsdecode(v) for k, v in copy.items()}))
            self._known = copy, LogMasker(values) if values else None
        return self._known[1]

    def mask(self, text: str) -> str:
        """Masks a complete text, which must be encodable as UTF-8."""
        return text if (masker := self.masker) is None else masker.mask(text)


environment = _Environment()
