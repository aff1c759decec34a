"""Adds the current attempt to `logging` records."""

import logging

from tocsin.context import current

__all__ = ["AttemptFilter"]


class AttemptFilter(logging.Filter):
    """A logging filter that adds the current attempt to each record, and drops none.

    It sets `run`, `job`, `attempt`, `fencing_token` and `trace_id`, which are empty or 0 outside a
    handler. It also sets `attempt_name` to `[run #attempt] `, or to empty text. Add it to a logging
    handler: on a logger, it sees only that logger's own records.

    Example:
        >>> output = logging.StreamHandler()
        >>> output.addFilter(AttemptFilter())
        >>> output.setFormatter(logging.Formatter("%(levelname)s %(attempt_name)s%(message)s"))
    """

    def filter(self, record: logging.LogRecord) -> bool:
        """Adds the attempt's fields to a record, and returns True."""
        try:
            context = current()
        except LookupError:
            run, job, attempt, token, trace_id, name = "", "", 0, 0, "", ""
        else:
            run, job, attempt = context.run, context.job, context.attempt
            token, trace_id = context.fencing_token, context.trace_id
            name = f"[{run} #{attempt}] "
        record.run = run
        record.job = job
        record.attempt = attempt
        record.fencing_token = token
        record.trace_id = trace_id
        record.attempt_name = name
        return True
