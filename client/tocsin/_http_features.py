"""What older workers reject in an HTTP job's payload. Clients and the leader share this."""

import json
import re
from collections.abc import Iterator
from typing import Any

HANDLER = "http"
# By the schema from which every leader keeps such runs from workers that lack the feature.
FEATURES = {8: "http-services", 9: "http-services-2", 10: "http-services-3"}
_SCHEMAS = {"oauth2": 8, "expect_text": 8, "expect_json": 8, "poll_until": 8}
_SCHEMAS |= {"poll_url": 9, "poll_url_header": 9, "trusted_origins": 9}
_CONDITIONS = ("expect_json", "poll_until", "poll_fail")
EXAMINED_KEYS = {"url", *_SCHEMAS, *_CONDITIONS}
# Saves decoding most payloads.
_MAY_BE_NEWER = re.compile(rb"oauth2|expect_|poll_|trusted_origins|secret\.|\\u00[2-7]")
_URL_SECRET = re.compile(r"\{\{\s*secret\.")
_RAW_SECRET = re.compile(r"\{\{\s*secret\.[^{}\s]*\|")
_STATUSES = re.compile(r"\d+ *\|[\d |]+")
_OAUTH2_KEYS_AT_8 = {"token_url", "client_id", "secret_name", "scope", "audience", "auth"}


def newer_key(payload: bytes) -> tuple[int, str] | None:
    """What a payload has that needs the newest schema, after that schema."""
    try:
        found = json.loads(payload) if _MAY_BE_NEWER.search(payload) else None
    except (ValueError, RecursionError):
        return None
    newer = _newer(found) if isinstance(found, dict) else ()
    return max(newer, key=lambda each: each[0], default=None)


def features(members: dict[str, Any]) -> tuple[str, ...]:
    """The worker features that a payload's `EXAMINED_KEYS` require. Each includes the earlier."""
    newest = max(_newer(members), default=None)
    return (FEATURES[newest[0]],) if newest else ()


def _newer(found: dict[str, Any]) -> Iterator[tuple[int, str]]:
    yield from ((schema, key) for key, schema in _SCHEMAS.items() if key in found)
    oauth2 = found["oauth2"] if isinstance(found.get("oauth2"), dict) else {}
    for url in (found.get("url"), oauth2.get("token_url"), found.get("poll_url")):
        if isinstance(url, str) and _URL_SECRET.search(url):
            yield 9, "url with a secret"
            if _RAW_SECRET.search(url):
                yield 10, "url with a raw secret"
    if oauth2.keys() - _OAUTH2_KEYS_AT_8 or oauth2.get("auth") == "basic-raw":
        yield 9, "oauth2 with resource, form fields or basic-raw"
    for key in _CONDITIONS:
        if isinstance(text := found.get(key), str) and "=" not in text and " is " in text:
            yield 9, f"{key} with a test for presence"
        elif isinstance(text, str) and _STATUSES.fullmatch(text):
            yield 10, f"{key} with several statuses"
