"""A job's definition, arranged for reading."""

import contextlib
from dataclasses import dataclass, fields
from pathlib import Path
from urllib.parse import urlsplit

from tocsin._convert.job import from_job
from tocsin._specs.job_words import NOTHING, words_of
from tocsin._specs.subscription_words import event_names
from tocsin.v1 import job_pb2
from tocsin.workers import http_payload, notify_payload
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError
from tocsin.workers.notify_payload import NotifyPayload, NotifyPayloadError
from tocsin_node import config as sections
from tocsin_node.admission import Violations, job_spec
from tocsin_node.admission.fields import duration_text
from tocsin_node.config import Config
from tocsin_node.service import _convert
from tocsin_node.web.pages import event_words

_WORK = ("command", "args", "http", "payload")
_SHOWN_ELSEWHERE = ("schedules", "after", "needs", "description", "labels", "exclude", "params")
_ALWAYS_SHOWN = ("handler", "queue")
_HTTP_TEXTS = (
    *("expect_text", "expect_json", "poll_until", "poll_fail"),
    *("poll_url_json", "poll_url_header", "poll_url", "parts_url"),
)
_HTTP_SETTINGS = {
    "expected_status": "expected_status",
    "retryable_status": "retryable_status",
    "timeout_s": "request_timeout",
    "redirects_max": "redirects",
}
# `tocsin web` cannot read the cluster's file, so it compares jobs with the built-in defaults.
_BUILT_IN = Config(
    path=Path(),
    cluster_id="",
    nodes=(),
    data_dir=Path(),
    raft=sections.RaftConfig.model_construct(),
    scheduler=sections.SchedulerConfig(),
    leases=sections.LeasesConfig(),
    retry=sections.RetryConfig(),
    limits=sections.LimitsConfig(),
    log=sections.LogConfig(),
)


@dataclass
class Definition:
    schedules: str
    work: list[str]  # what the job runs, as blocks of text
    settings: dict[str, str]  # those that differ from the defaults
    defaults: dict[str, str]
    needs: list[str]  # the options of each need


def definition_of(job: job_pb2.Job, config: Config | None) -> Definition:
    words, usual = _words(job), _words(_with_defaults(job, config or _BUILT_IN))
    work = [words.pop(key) for key in _WORK if key in words]
    shown = Definition(words.get("schedules", ""), work, {}, {}, list(map(_options_of, job.needs)))
    if delay := words.pop("fixed_delay", ""):
        shown.schedules = f"Runs {delay} after the end of each run."
    if job.handler == http_payload.HANDLER:
        with contextlib.suppress(HttpPayloadError):
            _add_request(shown, HttpPayload.from_json_bytes(job.payload))
    if job.HasField("notify"):
        shown.settings["sends_to"] = target_of(job)
        words["notify_on"] = events_of(job)
    for key, value in words.items():
        if key not in _SHOWN_ELSEWHERE:
            is_default = key not in _ALWAYS_SHOWN and usual.get(key) == value
            (shown.defaults if is_default else shown.settings)[key] = value
    return shown


def _options_of(need: job_pb2.Need) -> str:
    offset_ms = need.offset.ToMilliseconds()
    direction = "earlier" if offset_ms < 0 else "later"
    options = {
        "matched by day": need.same_day,
        "only the last time": need.only_last,
        f"window {duration_text(abs(offset_ms))} {direction}": offset_ms,
        "ignores skipped times": need.ignore_skipped,
        "fails if it fails": need.fail_fast,
    }
    return ", ".join(text for text, is_set in options.items() if is_set).capitalize()


def events_of(subscription: job_pb2.Job) -> str:
    notify = from_job(subscription).notify
    assert notify is not None
    return event_words.listed(event_names(notify))


def target_of(subscription: job_pb2.Job) -> str:
    """Where a subscription sends. A webhook's path is left out, because it is often a secret."""
    if subscription.handler != notify_payload.HANDLER:
        return f"Handler {subscription.handler}"
    if subscription.payload_hidden:
        return "Shown to operators"
    try:
        payload = NotifyPayload.from_json_bytes(subscription.payload)
    except NotifyPayloadError, TypeError:
        return "Invalid payload"
    if hook := payload.webhook:
        where = urlsplit(hook.url).hostname or f"the URL in secret {hook.url_secret}"
        return f"Webhook at {where}"
    if payload.command:
        return f"Command {payload.command[0]}"
    return f"Destination {payload.destination}"


def _words(job: job_pb2.Job) -> dict[str, str]:
    return {
        key: text for key, text in words_of(from_job(job)).items() if text not in (NOTHING, "0")
    }


def _with_defaults(job: job_pb2.Job, config: Config) -> job_pb2.Job:
    bare = job_pb2.Job(handler=job.handler)
    if job.HasField("notify"):
        bare.notify.SetInParent()  # subscriptions have their own default overlap policy
    filled = _convert.definition(job.name, job_spec(bare, Violations(), config))
    filled.ClearField("notify")
    return filled


def _add_request(shown: Definition, request: HttpPayload) -> None:
    """Shows the request as it is sent."""
    head = [f"{request.method} {request.url}"]
    head += [f"{name}: {value}" for name, value in request.headers.items()]
    head += [f"{name}: (secret {secret})" for name, secret in request.secret_headers.items()]
    shown.work = ["\n".join(head), *([request.body] if request.body else [])]
    shown.settings |= {f"oauth2_{key}": value for key, value in request.oauth2.items()}
    for name in _HTTP_TEXTS:
        if value := getattr(request, name):
            shown.settings[name] = str(value)
    if request.trusted_origins:
        shown.settings["trusted_origins"] = _listed(request.trusted_origins)
    if request.poll_interval_s:
        shown.settings["poll_interval"] = f"{request.poll_interval_s:g}s"
    for field in fields(request):
        if key := _HTTP_SETTINGS.get(field.name):
            text, usual = _listed(getattr(request, field.name)), _listed(field.default)
            unit = "s" if field.name == "timeout_s" and request.timeout_s else ""
            (shown.defaults if text == usual else shown.settings)[key] = text + unit


def _listed(value: object) -> str:
    if isinstance(value, list | tuple):
        return ", ".join(map(str, value)) or "none"
    return f"{value:g}" if isinstance(value, int | float) else "none"
