"""Turns the mistakes in job files into refusals, or prints them as warnings."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace

import click

from tocsin._deploy.batches import result_of
from tocsin._deploy.mistakes import Judge, warnings_of
from tocsin._specs.job_documents import Document, Documents
from tocsin.cli._files import warn
from tocsin.errors import ApiError
from tocsin.types import Applied, JobResult


def judged(judge: Judge, document: Document, answer: Applied | ApiError) -> JobResult:
    """A job's result, which a new mistake makes a refusal. Prints its other mistakes."""
    result = result_of(document, answer)
    if not isinstance(answer, Applied):
        warn(warnings_of(document))
        return result
    verdict = judge.verdict(document, answer)
    warn(verdict.warnings)
    if not verdict.errors:
        return result
    message = "; also, ".join(verdict.errors)
    return replace(result, reason="FIELD_INVALID", message=message, created=False, changed=False)


@contextmanager
def shown_on_error(read: Documents) -> Iterator[None]:
    """A mistake such as a missing --var can explain an error that comes before its verdict."""
    try:
        yield
    except click.ClickException:
        warn_of_all(read)
        raise


def warn_of_all(read: Documents) -> None:
    warn(text for document in read.good for text in warnings_of(document))
