"""The worker features that an HTTP job's payload requires."""

import re
from collections.abc import Iterator
from typing import Any

HANDLER = "http"
# By level. Each feature includes those below it.
FEATURES = {1: "http-services", 2: "http-services-2", 3: "http-services-3"}
_KEY_LEVELS = {"oauth2": 1, "expect_text": 1, "expect_json": 1, "poll_until": 1}
_KEY_LEVELS |= {"poll_url": 2, "poll_url_header": 2, "trusted_origins": 2}
_CONDITIONS = ("expect_json", "poll_until", "poll_fail")
EXAMINED_KEYS = {"url", *_KEY_LEVELS, *_CONDITIONS}
_URL_SECRET = re.compile(r"\{\{\s*secret\.")
_RAW_SECRET = re.compile(r"\{\{\s*secret\.[^{}\s]*\|")
_STATUSES = re.compile(r"\d+ *\|[\d |]+")
_OAUTH2_KEYS_AT_LEVEL_1 = {"token_url", "client_id", "secret_name", "scope", "audience", "auth"}


def features(members: dict[str, Any]) -> tuple[str, ...]:
    """The worker features that a payload's `EXAMINED_KEYS` require."""
    level = max(_levels(members), default=0)
    return (FEATURES[level],) if level else ()


def _levels(members: dict[str, Any]) -> Iterator[int]:
    yield from (level for key, level in _KEY_LEVELS.items() if key in members)
    oauth2 = members["oauth2"] if isinstance(members.get("oauth2"), dict) else {}
    for url in (members.get("url"), oauth2.get("token_url"), members.get("poll_url")):
        if isinstance(url, str) and _URL_SECRET.search(url):
            yield 3 if _RAW_SECRET.search(url) else 2
    if oauth2.keys() - _OAUTH2_KEYS_AT_LEVEL_1 or oauth2.get("auth") == "basic-raw":
        yield 2
    for key in _CONDITIONS:
        if isinstance(text := members.get(key), str) and "=" not in text and " is " in text:
            yield 2  # a test for presence
        elif isinstance(text, str) and _STATUSES.fullmatch(text):
            yield 3
