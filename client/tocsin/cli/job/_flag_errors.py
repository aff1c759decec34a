"""Names the command's flags in the cluster's errors, in place of the API's fields."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import click

from tocsin._specs.job_fields import FIELDS
from tocsin.errors import InvalidArgument

_FIELDS_BY_KEY = {field.key: field for field in FIELDS}
_KEYS_BY_PATH = {field.attribute: field.key for field in FIELDS if field.attribute} | {
    "time_zone": "tz",
    "start_time": "start",
    "end_time": "end",
}
# Such as `job.lease_duration` or `schedules[0].cron`, at the start of a violation.
_PATH = re.compile(r"(?:^|(?<=; ))(?:(?:job\.)?schedules\[\d+\]|job)\.([\w.]+)(?=: | key: )")


@contextmanager
def flag_errors() -> Iterator[None]:
    """Rewords an InvalidArgument. Also works as a decorator."""
    try:
        yield
    except InvalidArgument as error:
        message = _PATH.sub(_flag, error.message)
        if message != error.message:
            error.message = message
            error.field = None  # or the path would be printed too
        raise


def _flag(path: re.Match[str]) -> str:
    """The path stays if its value came from elsewhere, such as the stored job."""
    field = _FIELDS_BY_KEY.get(_KEYS_BY_PATH.get(path[1], path[1]))
    options = click.get_current_context().params
    if field is None or options.get(field.key, field.unset) == field.unset:
        return path[0]
    return field.flag
