"""The request to a job's `parts_url`, and how its response becomes a list of parts."""

from __future__ import annotations

import re
from dataclasses import replace

from tocsin import _parts
from tocsin.errors import AttemptFailed, Permanent
from tocsin.worker._listing import failing_if_invalid, has_secret
from tocsin.workers._http_conditions import MISSING
from tocsin.workers._http_oauth2 import Authorizer
from tocsin.workers._http_outcome import headers_for_reading
from tocsin.workers._http_sender import Request, Sender
from tocsin.workers._http_transport import KEPT_BYTES_MAX, Response

_OTHER_PAGE = re.compile(r"""\brel\s*=\s*["']?[\w ]{0,64}\b(next|prev|previous)\b""", re.I)
_TOTAL = re.compile(r"(?:.*/)?([0-9]{1,18})")
_TOTAL_HEADERS = ("content-range", "x-total-count")
_REMEDY = 'return all IDs in one JSON array, such as ["a", "b"], or [] for no parts'


def fetch(sender: Sender, authorizer: Authorizer | None, request: Request) -> _parts.PartList:
    """Returns the list. Raises AttemptFailed or ControlFlow."""
    headers = headers_for_reading(request.headers)
    if "accept" not in map(str.lower, headers):
        headers["Accept"] = "application/json"
    send = (authorizer or sender).send
    request, response = sender.follow(send, replace(request, headers=headers))
    if response.status // 100 != 2:
        raise sender.status_error(request, response)
    if problem := _problem(response):
        message = f"{sender.name(request)} returned {problem}; {_REMEDY}"
        raise Permanent(message, kind=_parts.INVALID)
    if response.json is MISSING:
        # Retryable, because a broken connection or a maintenance page looks like this.
        remark = f", but its body is not complete JSON; {_REMEDY}"
        raise AttemptFailed(sender.report(request, response, remark), kind="bad-response")
    with failing_if_invalid():
        return _parts.checked(response.json, lambda name: has_secret(name, sender.masker))


def _problem(response: Response) -> str:
    """What the response holds instead of a whole list, or ""."""
    if response.status != 200:
        return f"{response.status} instead of 200"
    if response.tail:
        return f"more than {KEPT_BYTES_MAX >> 20} MiB"
    if _OTHER_PAGE.search(response.headers.get("link", "")):
        return "one of several pages, according to its Link header"
    items = response.json
    if not isinstance(items, list):
        return "" if items is MISSING else "JSON that is not an array"
    for header in _TOTAL_HEADERS:
        total = _TOTAL.fullmatch(response.headers.get(header, ""))
        if total and int(total[1]) > len(items):
            return f"only {len(items)} of {total[1]} items, according to {header.title()}"
    return ""
