"""Keeps a job's `parts` consistent with the options that imply listed parts."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from tocsin._parts import LISTED, PAYLOAD_KEYS
from tocsin._specs.errors import SpecError
from tocsin._specs.payload import json_object
from tocsin.types import Job


def without_flag(options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the options with `parts_listed` replaced by the `parts` that it stands for."""
    if not options["parts_listed"]:
        return options
    if options["parts"] not in (None, LISTED):
        raise SpecError("--parts and --parts-listed cannot be used together")
    return {**options, "parts": LISTED, "parts_listed": None}


def lists_in_payload(job: Job) -> bool:
    """Whether the job has a `parts_command` or a `parts_url`."""
    key = PAYLOAD_KEYS.get(job.handler)
    if key is None or key.encode() not in job.payload:
        return False
    return (json_object(job.payload) or {}).get(key) is not None


def with_implied_parts(job: Job) -> Job:
    """Gives listed parts to a job whose payload lists them. Raises SpecError if they disagree."""
    if lists_in_payload(job):
        if job.parts and not job.is_listed:
            raise SpecError(f"--parts and {_flag(job)} cannot be used together")
        return replace(job, parts=LISTED)
    if job.is_listed and job.handler in PAYLOAD_KEYS:
        raise SpecError(f"listed parts need {_flag(job)}, which lists their names")
    return job


def after_edit(old: Job, new: Job, *, names_parts: bool) -> Job:
    """Like `with_implied_parts`, but a listing replaces fixed parts, and its removal ends them.

    Args:
        names_parts: whether the edit sets or unsets `parts` itself.
    """
    is_added = lists_in_payload(new) and not lists_in_payload(old)
    # A job that gets another kind of work keeps its listed parts.
    is_removed = lists_in_payload(old) and not lists_in_payload(new) and old.handler == new.handler
    if not names_parts and (is_added or is_removed):
        new = replace(new, parts=0)
    elif lists_in_payload(old) and lists_in_payload(new) and not new.is_listed:
        key = PAYLOAD_KEYS[new.handler]
        raise SpecError(f"the job's {key} lists its parts; to remove it, use --unset {key}")
    return with_implied_parts(new)


def _flag(job: Job) -> str:
    return "--" + PAYLOAD_KEYS[job.handler].replace("_", "-")
