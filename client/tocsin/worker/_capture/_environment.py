"""Finds the secrets among environment variables, to mask them in what the cluster stores.

They are a guess from names, so they are not masked in the worker's own output or log records.
"""

import os
import re
import urllib.parse
from collections.abc import Iterator, Mapping

from tocsin._secret_names import is_secret_variable
from tocsin._urls import password_spans, without_passwords
from tocsin.worker._capture._secrets import PART_LENGTH_MIN, LogMasker

# In a variable, a password can also contain the quotes and brackets that end a URL in text.
_URL_PASSWORD = re.compile(r"://[^/:@\s]*:([^/\s]+)@")


def secret_values(variables: Mapping[str, str]) -> Iterator[str]:
    """Yields the values whose names mark them as secret, and the passwords inside any value."""
    for name, value in variables.items():
        data = os.fsencode(value)
        found = [os.fsdecode(data[start:end]) for start, end in password_spans(data)]
        found += _URL_PASSWORD.findall(value)
        found += [urllib.parse.unquote(each) for each in found]
        if is_secret_variable(name) and not (value.startswith("/") and os.access(value, os.F_OK)):
            found.append(value)
        yield from (each for each in dict.fromkeys(found) if len(each.strip()) >= PART_LENGTH_MIN)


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
            self._known = copy, LogMasker(values, urls=True) if values else None
        return self._known[1]

    def mask(self, text: str) -> str:
        """Masks these secrets and the passwords of URLs. The text must be encodable as UTF-8."""
        return without_passwords(text) if (masker := self.masker) is None else masker.mask(text)


environment = _Environment()
