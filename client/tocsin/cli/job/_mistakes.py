"""Prints the mistakes in job files as warnings, where no plan judges them."""

from collections.abc import Iterator
from contextlib import contextmanager

import click

from tocsin._specs.job_documents import Documents
from tocsin.cli._files import warn
from tocsin.errors import NotAllowed


@contextmanager
def shown_on_error(read: Documents) -> Iterator[None]:
    """A mistake such as a missing --var can explain an error that comes before its verdict."""
    try:
        yield
    except click.ClickException, NotAllowed:
        warn_of_all(read)
        raise


def warn_of_all(read: Documents) -> None:
    warn(text for document in read.good for text in document.mistake_warnings())
