"""Converts between the subscription form and a job file's document.

Events and payloads have several spellings. Hidden fields carry the stored ones, which are kept
unless the user changes their meaning.
"""

import base64
import contextlib
import shlex
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tocsin._owner_labels import USER, with_owner
from tocsin._specs import subscription_defaults as defaults
from tocsin._specs.job_words import document_of
from tocsin._specs.subscription_words import event_names
from tocsin.types import Job, Notify, RetryPolicy
from tocsin.types._event_groups import event_kinds
from tocsin.workers.notify_payload import HANDLER, NotifyPayload, NotifyPayloadError, Webhook
from tocsin_node.web.pages.event_words import CHOICES, PROBLEMS, grouped, label_of
from tocsin_node.web.pages.form_fields import (
    REQUIRED,
    Draft,
    Form,
    Problem,
    cells_of,
    fits,
    more_of,
    move,
)

_PLAIN = ("description", "queue", "max_attempts", "notify_after_failures")
_SUCCESS_FLAGS = ("notify_only_with_output", "notify_include_output")
_FLAGS = (*_SUCCESS_FLAGS, "notify_include_labels")
_TARGETS = ("destination", "url", "url_secret", "program")  # the choices of `to`, and their fields
EVENTS = {choice.name: choice for choice in CHOICES}
ALARMS = [name for name in EVENTS if name.startswith("alarm_")]
_NO_DESTINATION = (
    "enter the name of a destination, such as team-chat; "
    "its address belongs in a file of that name on the sender's machine"
)


def new_form(namespace: str, queue: str) -> dict[str, str]:
    job = Job(
        name=f"{namespace}/",
        handler="unset",
        queue=queue,
        notify=Notify([PROBLEMS]),
        retry_policy=RetryPolicy(
            max_attempts=defaults.ATTEMPTS,
            initial_backoff=defaults.INITIAL_BACKOFF,
            max_backoff=defaults.MAX_BACKOFF,
        ),
        attempt_timeout=defaults.ATTEMPT_TIMEOUT,
    )
    document = document_of(with_owner(job, USER))
    del document["handler"]
    form = form_of(document, job)
    form["to"] = "destination"
    return form


def form_of(document: Mapping[str, Any], job: Job) -> dict[str, str]:
    assert job.notify is not None, "it is a subscription"
    rest, form = dict(document), defaultdict[str, str](str)
    move(rest, form, "job", *_PLAIN, "notify_summary")
    form |= {key: "true" for key in _FLAGS if rest.pop(key, None)}
    form["stored_events"] = " ".join(rest.pop("notify_on", ()))
    form |= {f"on_{name}": "true" for name in grouped(event_names(job.notify))}
    form["notify_job"] = ", ".join(rest.pop("notify_job", ()))
    labels = rest.pop("notify_labels", {})
    form |= cells_of("notify_labels", [{"name": k, "value": v} for k, v in labels.items()])
    form["watch"] = "notify_job" if form["notify_job"] else ""
    if rest.pop("notify_all_namespaces", None):
        form["watch"] = "notify_all_namespaces"
    payload = _payload_of(job.payload) if job.handler == HANDLER else None
    if payload and all(map(fits, (shown := _target_fields(payload)).values())):
        form |= shown | {"stored_payload": base64.b64encode(job.payload).decode()}
        for key in ("handler", "args", "payload", "payload_base64"):
            rest.pop(key, None)
    form["more"] = more_of(rest)
    return form


def _payload_of(data: bytes) -> NotifyPayload | None:
    try:
        return NotifyPayload.from_json_bytes(data)
    except NotifyPayloadError, TypeError:
        return None


def _target_fields(payload: NotifyPayload) -> dict[str, str]:
    if payload.destination:
        return {"to": "destination", "destination": payload.destination}
    if (hook := payload.webhook) is None:
        return {"to": "program", "program": shlex.join(payload.command)}
    headers = [{"name": name, "value": text} for name, text in hook.headers.items()]
    headers += [
        {"name": name, "value": secret, "secret": "true"}
        for name, secret in hook.secret_headers.items()
    ]
    to = "url" if hook.url else "url_secret"
    shown = {"to": to, to: hook.url or hook.url_secret, "secret": hook.secret}
    return shown | cells_of("headers", headers)


def draft_of(form: Form) -> Draft:
    draft = Draft(form)
    draft.take_name()
    draft.take(*_PLAIN, "notify_include_labels")
    if draft.text("on_succeeded"):
        draft.take(*_SUCCESS_FLAGS)
    _take_events(draft)
    _take_labels(draft)
    if draft.text("watch") == "notify_all_namespaces":
        draft.document["notify_all_namespaces"] = "true"
        draft.aliases["notify_all_namespaces"] = "watch"
    elif draft.text("watch") == "notify_job":
        draft.take_names("notify_job")
        if "notify_job" not in draft.document:
            draft.problems.append(Problem("notify_job", REQUIRED))
    if draft.text("to") in ("destination", ""):
        draft.take("notify_summary")
    if draft.text("to") in _TARGETS:
        _take_target(draft, draft.text("to"))
    return draft


def _take_events(draft: Draft) -> None:
    chosen = _chosen(draft.form)
    stored = [name for name in draft.text("stored_events").split() if name in EVENTS]
    if not chosen:
        draft.problems.append(Problem("notify_on", "choose at least one event"))
    draft.document["notify_on"] = stored if _received(stored) == set(chosen) else chosen


def _chosen(form: Form) -> list[str]:
    """The events of the ticked boxes, with those of a group in its place."""
    ticked = [name for name in EVENTS if form.get(f"on_{name}")]
    return [kind.lower() for kind in event_kinds(ticked)]


def _take_labels(draft: Draft) -> None:
    labels: dict[str, str] = {}
    for row, cells in draft.filled_rows("notify_labels", "name", "value"):
        name = cells["name"].strip()
        if name in labels:
            draft.problems.append(Problem(f"{row}.name", "another label has this name"))
        labels[name] = cells.get("value", "")
    if labels:
        draft.document["notify_labels"] = labels


def _received(events: list[str]) -> set[str]:
    return set(event_names(Notify([name.upper() for name in events])))


def event_warnings(form: Form, notify: Notify) -> list[str]:
    """Names the events that the chosen ones imply."""
    chosen = _chosen(form)
    implied = [label_of(name) for name in event_names(notify) if name not in chosen]
    return [f"This choice of events also sends {' and '.join(implied)}"] if implied else []


def _take_target(draft: Draft, to: str) -> None:
    data = b""
    with contextlib.suppress(ValueError):
        data = base64.b64decode(draft.text("stored_payload"))
    stored, payload = _payload_of(data), None
    try:
        if not (text := draft.text(to)):
            draft.problems.append(Problem(to, REQUIRED))
        elif to == "destination":
            payload = NotifyPayload(destination=text)
        elif to == "program":
            payload = NotifyPayload(command=shlex.split(text))
        else:
            payload = NotifyPayload(webhook=_webhook(draft, to, stored.webhook if stored else None))
    except NotifyPayloadError as error:
        key = error.field.removeprefix("webhook.").partition(".")[0]
        name = "headers" if key.endswith("headers") else key if key == "secret" else to
        text = _NO_DESTINATION if name == "destination" else error.problem
        draft.problems.append(Problem(name, text))
    except ValueError as error:
        draft.problems.append(Problem(to, str(error)))
    if payload is not None:
        encoded = base64.b64encode(data if payload == stored else payload.to_json_bytes()).decode()
        draft.document |= {"handler": HANDLER, "payload_base64": encoded}
        draft.aliases |= {"handler": to, "payload_base64": to}


def _webhook(draft: Draft, to: str, stored: Webhook | None) -> Webhook:
    """The form's webhook. Settings that have no field are those of the stored one."""
    keys: dict[str, Any] = {"url": "", "url_secret": "", "headers": {}, "secret_headers": {}}
    keys |= {to: draft.text(to), "secret": draft.text("secret")}
    for row, cells in draft.filled_rows("headers", "name", "value"):
        name = cells["name"].strip()
        headers = keys["secret_headers" if cells.get("secret") else "headers"]
        if name in headers:
            draft.problems.append(Problem(f"{row}.name", "another header has this name"))
        headers[name] = cells.get("value", "").strip()
    return replace(stored, **keys) if stored else Webhook(**keys)
