"""The settings of a `Worker` that apply to all the jobs that it declares."""

import re
from collections.abc import Collection, Mapping
from typing import Any

from tocsin._input.tree import matching_key
from tocsin._signature import Parameters
from tocsin._specs import job_code
from tocsin._specs.times import known_zone

_NAMESPACE = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_SETTINGS = ("namespace", "tz", "queue")
_PER_JOB = (
    *("job", "handler", "args", "params", "after", "needs"),
    *("cron", "every", "every_local", "at", "schedule", "schedules", "fixed_delay"),
)


def check(settings: Mapping[str, Any], defaults: object, handler_options: Collection[str]) -> None:
    """Raises TypeError or ValueError for an invalid setting."""
    for key, value in settings.items():
        if value is not None and not isinstance(value, str):
            raise TypeError(f"{key}: got {type(value).__name__}, expected text")
    if (namespace := settings["namespace"]) is not None and not _NAMESPACE.fullmatch(namespace):
        raise ValueError(
            f"{namespace!r} is not a valid namespace: use 1 to 63 characters from a-z0-9._-, "
            "starting with a letter or digit"
        )
    if settings["tz"] is not None:
        known_zone(settings["tz"])
    if not isinstance(defaults, Mapping) or not all(isinstance(key, str) for key in defaults):
        raise TypeError("job_defaults: expected a mapping of the options of Worker.job")
    for key in defaults:
        if setting := matching_key(key, _SETTINGS):
            raise ValueError(f"job_defaults: set {key} for the application: Worker({setting}=...)")
        if matching_key(key, _PER_JOB):
            raise ValueError(f"job_defaults: {key} can be set only on a job")

    def job_defaults() -> None: ...

    options = {key: value for key, value in defaults.items() if key not in handler_options}
    try:
        job_code.read(Parameters(job_defaults), {**options, "handler": "h", "cron": "0 0 * * *"})
    except ValueError as error:
        raise ValueError(f"job_defaults: {str(error).partition(': ')[2]}") from None


def merged(defaults: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, Any]:
    """A job's options on top of the defaults. Labels are combined, and None drops a default."""
    result = dict(options)
    for key, default in defaults.items():
        own = matching_key(key, options)
        if own is None:
            result[key] = default
        elif isinstance(default, Mapping) and isinstance(options[own], Mapping):
            result[own] = {**default, **options[own]}
    return result
