"""The forms in which a server can repeat a secret, and URLs that are stored without them."""

import html
import json
import re
import urllib.parse
from collections.abc import Callable, Mapping, Sequence

from tocsin.worker._capture._secrets import PART_LENGTH_MIN
from tocsin.workers.http_payload import quoted, quoted_raw

# Checkpoints hold these names. If several forms are equal, the first is used.
_FORMS: Mapping[str, Callable[[str], str]] = {
    "encoded": lambda text: urllib.parse.quote(text, safe=""),
    "form": urllib.parse.quote_plus,
    "path": urllib.parse.quote,
    "lower": lambda text: re.sub("%..", lambda hit: hit[0].lower(), urllib.parse.quote(text, "")),
    "header": quoted,
    "text": str,
    "json": lambda text: json.dumps(text)[1:-1],
    "json-slash": lambda text: json.dumps(text)[1:-1].replace("/", "\\/"),
    "html": html.escape,
    # In a URL that is itself a query value, such as a login page's return address.
    "encoded-twice": lambda text: urllib.parse.quote(urllib.parse.quote(text, safe="")),
    "form-twice": lambda text: urllib.parse.quote(urllib.parse.quote_plus(text)),
    "raw": quoted_raw,
}


def spellings(secrets: Mapping[str, str]) -> dict[str, str]:
    """The forms of each secret and of its words, such as a token without `Bearer`, by reference."""
    return {
        f"{name}:{index}:{form}": spell(text)
        for name, value in secrets.items()
        for index, text in enumerate((value.strip(), *value.split()))
        if text and (index == 0 or len(text) >= PART_LENGTH_MIN)
        for form, spell in _FORMS.items()
    }


def split_at_secrets(text: str, secrets: Mapping[str, str]) -> list[str]:
    """Literal text, alternating with references to the secrets that stood between it."""
    references = {form: key for key, form in reversed(spellings(secrets).items()) if form in text}
    if not references:
        return [text]
    longest_first = sorted(references, key=len, reverse=True)
    parts = re.split(f"({'|'.join(map(re.escape, longest_first))})", text)
    parts[1::2] = [references[form] for form in parts[1::2]]
    return parts


def joined(parts: Sequence[str], secrets: Mapping[str, str]) -> str:
    """Reverses `split_at_secrets`, with the secrets' current values. Raises KeyError."""
    forms = spellings(secrets)
    return "".join(quoted(forms[part]) if index % 2 else part for index, part in enumerate(parts))
