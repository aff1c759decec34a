"""The request to a job's `parts_url`, and how its response becomes a list of parts."""

from dataclasses import replace

from tocsin import _parts
from tocsin.errors import AttemptFailed, Permanent
from tocsin.worker._attempts._listing import failing_if_invalid, has_secret
from tocsin.workers import _http_paging
from tocsin.workers._http_conditions import MISSING
from tocsin.workers._http_oauth2 import Authorizer
from tocsin.workers._http_outcome import headers_for_reading
from tocsin.workers._http_sender import Request, Sender
from tocsin.workers._http_transport import KEPT_BYTES_MAX, Response

_REMEDY = 'return all IDs in one JSON array, such as ["a", "b"], or [] for no parts'


def fetch(sender: Sender, authorizer: Authorizer | None, request: Request) -> _parts.PartList:
    """Returns the list. Raises AttemptFailed or ControlFlow."""
    headers = headers_for_reading(request.headers)
    if "accept" not in map(str.lower, headers):
        headers["Accept"] = "application/json"
    send = (authorizer or sender).send
    request, response = sender.follow(send, replace(request, headers=headers))
    if response.status == 200 and _http_paging.lacks_total(response.headers):
        request, response = sender.follow(send, _counting(request))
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


def _counting(request: Request) -> Request:
    """The request with the preference that makes PostgREST report its total."""
    headers = dict(request.headers)
    name = next((each for each in headers if each.lower() == "prefer"), "Prefer")
    headers[name] = ", ".join(filter(None, (headers.get(name), "count=exact")))
    return replace(request, headers=headers)


def _problem(response: Response) -> str:
    """What the response holds instead of a whole list, or ""."""
    items = response.json
    if isinstance(items, list) and (page := _http_paging.shortfall(response.headers, len(items))):
        return page
    if response.status != 200:
        return f"{response.status} instead of 200"
    if response.tail:
        return f"more than {KEPT_BYTES_MAX >> 20} MiB"
    return "" if items is MISSING or isinstance(items, list) else "JSON that is not an array"
