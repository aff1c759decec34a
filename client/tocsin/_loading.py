"""Imports an application's worker from a reference such as `shop.jobs:worker`."""

import importlib
import os
import sys
import traceback

from tocsin.errors import TocsinError
lazy from tocsin.worker import Worker


class LoadError(TocsinError):
    """A worker cannot be imported. If the application's code raised, that is the `__cause__`."""


def is_reference(text: str) -> bool:
    """Whether the text has the form `module:attribute`."""
    module, _, attribute = text.partition(":")
    return all(part.isidentifier() for part in (*module.split("."), *attribute.split(".")))


def check_reference(text: str) -> None:
    if not is_reference(text):
        raise LoadError(f"{text!r} must have the form module:attribute, as in jobs:worker")


def load_worker(reference: str) -> Worker:
    """Imports `module:attribute`, looking in the current directory first.

    `module.py:attribute` is accepted too, and the attribute may be dotted.

    Raises:
        LoadError: The reference is malformed, the import failed, or the object is not a worker.
    """
    check_reference(reference)
    name, _, attribute = reference.partition(":")
    if name.endswith(".py") and os.path.isfile(name):
        name = name.removesuffix(".py")
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        module = importlib.import_module(name)
    except (Exception, SystemExit) as error:
        if isinstance(error, ModuleNotFoundError) and f"{name}.".startswith(f"{error.name}."):
            raise LoadError(f"no module named {name} in {os.getcwd()} or on the path") from None
        raise import_failure(name, error) from error
    found: object = module
    try:
        for part in attribute.split("."):
            found = getattr(found, part)
    except AttributeError:
        workers = [f"{name}:{key}" for key, each in vars(module).items() if type(each) is Worker]
        hint = f"; did you mean {' or '.join(workers)}?" if workers else ""
        place = getattr(module, "__file__", None) or name
        raise LoadError(f"{place} does not define {attribute}{hint}") from None
    if not isinstance(found, Worker):
        raise LoadError(f"{reference} is of type {type(found).__name__}, not a tocsin.Worker")
    return found


def import_failure(module: str, error: BaseException) -> LoadError:
    """Describes a failed import in one line, with the place in the application's code."""
    libraries = (os.path.dirname(__file__), os.path.dirname(os.__file__))
    frames = [
        frame
        for frame in traceback.extract_tb(error.__traceback__)
        if not frame.filename.startswith(("<", *(folder + os.sep for folder in libraries)))
        and "site-packages" not in frame.filename
    ]
    place = ""
    if frames and not isinstance(error, SyntaxError):  # whose message has the place
        place = f" ({frames[-1].filename}, line {frames[-1].lineno})"
    return LoadError(f"cannot import {module}: {type(error).__name__}: {error}{place}")
