"""Fits the worker into an application's `logging` configuration, whenever that is applied.

The worker adds no log handler: the next `dictConfig` would remove it, it would disable
`basicConfig`, and it would miss loggers that do not propagate. It wraps `Logger.callHandlers`
instead, which every record passes once, after its logger's level and filters. There a record is
masked, copied to its attempt's log, and printed if the application has no handler for it.

Other libraries, such as Sentry, wrap the same method. The wrapper therefore calls the function that
it replaced for every record that would exist without the worker, changes a record only to mask it,
and stays installed.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from tocsin.worker import _helper_threads, _printing
from tocsin.worker._output import LOG_FORMAT
from tocsin.worker._secrets import revealed
from tocsin.worker._text import encodable

CONSOLE_FORMAT = "%(asctime)s %(levelname)s %(message)s"

_FORMATTER = logging.Formatter(LOG_FORMAT)
_STANDARD_FIELDS = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None)))
_OWN_LOGGERS = logging.getLogger("tocsin"), logging.getLogger("tocsin.worker")
# No logging configuration names this logger, so it is disabled only by the blanket option
# `disable_existing_loggers`. `_keep_enabled` checks it to tell that option from a deliberate
# disabling of Tocsin's loggers.
_canary = logging.getLogger("tocsin.canary")
_canary.disabled = any(logger.disabled for logger in _OWN_LOGGERS)


class _Level(int):
    """A log level set by the worker. Comparing with `is` tells it from the application's."""


# When the root logger has this level, INFO records go to run logs, but not to the application's log
# handlers.
_RUN_LOGS_ONLY = _Level(logging.INFO)
# When the root logger has this level, INFO records go to the console, and to any log handlers that
# the application adds later.
_BY_DEFAULT = _Level(logging.INFO)


@dataclass
class _State:
    """The settings of this process.

    Attributes:
        console: prints the records that the application has no handler for.
        to_parent: in an attempt's process, adds text to the run log.
        capturing: the number of running workers that capture records.
    """

    console: logging.Handler | None = None
    to_parent: Callable[[str], object] | None = None
    capturing: int = 0


_state = _State()
_lock = threading.Lock()
_local = threading.local()  # `printed` is the record that the console has just printed


def print_by_default(line_format: str = CONSOLE_FORMAT) -> None:
    """Unless the root logger has handlers, prints INFO records that no handler takes to stderr."""
    install()
    if logging.root.handlers:
        return
    _state.console = logging.StreamHandler()
    _state.console.setFormatter(logging.Formatter(line_format))
    if logging.root.level == logging.WARNING or logging.root.level is _RUN_LOGS_ONLY:
        logging.root.setLevel(_BY_DEFAULT)


def forward(to_parent: Callable[[str], object]) -> None:
    """Sets the function that sends an attempt process's log records to the worker.

    Records that are printed to stdout or stderr are not sent, as the worker captures those streams.
    """
    _state.to_parent = to_parent


@contextlib.contextmanager
def serving(*, capture: bool) -> Iterator[None]:
    """Sets up logging for as long as a worker runs.

    With `capture`, records are copied to run logs. That includes INFO records if the application
    has not configured the root logger.
    """
    install()
    root = logging.root
    with _lock:
        _printing.install()
        _state.capturing += capture
        if capture:
            _helper_threads.install()
            if not root.handlers and root.level == logging.WARNING:
                root.setLevel(_RUN_LOGS_ONLY)
    try:
        yield
    finally:
        with _lock:
            _state.capturing -= capture
            if not _state.capturing and root.level is _RUN_LOGS_ONLY:
                root.setLevel(logging.WARNING)


def install() -> None:
    """Wraps `logging`, once in a process."""
    with _lock:
        _install()


@functools.cache
def _install() -> None:
    original = logging.Logger.callHandlers

    @functools.wraps(original)
    def call_handlers(logger: logging.Logger, record: logging.LogRecord) -> None:
        if revealed.masker is not None:
            _mask(record)
        if logger.name.partition(".")[0] != "tocsin":
            # Ignore a malformed record here. The log handlers will report it.
            with contextlib.suppress(Exception):
                _capture(logger, record)
        _printing.uncaptured(deliver, logger, record)

    def deliver(logger: logging.Logger, record: logging.LogRecord) -> None:
        level = logger.getEffectiveLevel() if record.levelno < logging.WARNING else None
        if level is _RUN_LOGS_ONLY:
            return
        if (console := _state.console) is not None:
            if _is_unhandled(logger):
                console.handle(copy.copy(record))  # formatting adds attributes
                if level is _BY_DEFAULT:
                    return
                _local.printed = record
            _keep_format(console)
        try:
            original(logger, record)
        finally:
            _local.printed = None

    if logging.lastResort is not None:
        logging.lastResort.addFilter(lambda record: record is not getattr(_local, "printed", None))
    logging.Logger.callHandlers = call_handlers  # type: ignore[method-assign, assignment]
    for logger in _OWN_LOGGERS:
        _keep_enabled(logger)


def _keep_enabled(logger: logging.Logger) -> None:
    """Exempts a logger from `disable_existing_loggers`, which is on by default."""

    def get(self: logging.Logger) -> bool:
        return bool(vars(self).get("disabled")) and not _canary.disabled

    def put(self: logging.Logger, disabled: bool) -> None:
        vars(self)["disabled"] = disabled

    base = type(logger)
    logger.__class__ = type(base.__name__, (base,), {"disabled": property(get, put)})


def _capture(logger: logging.Logger, record: logging.LogRecord) -> None:
    if _state.to_parent is not None:
        if not (_state.console and _is_unhandled(logger)) and not _is_printed(logger, record):
            _state.to_parent(_line(record))
    elif _state.capturing:
        control = _helper_threads.current_control()
        if control is not None and control.captures_logging:
            control.log(_line(record).encode(errors="backslashreplace"))


def _line(record: logging.LogRecord) -> str:
    """Formats a copy of the record, because formatting adds attributes that others would see."""
    return f"{_FORMATTER.format(copy.copy(record))}\n"


def _chain(logger: logging.Logger) -> list[logging.Logger]:
    """The loggers whose handlers receive this logger's records."""
    chain = [logger]
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        chain.append(logger)
    return chain


def _is_unhandled(logger: logging.Logger) -> bool:
    """Whether a logger's records propagate to the root without reaching any real handler."""
    if logging.root.handlers:
        return False
    while True:
        for handler in logger.handlers:
            if not isinstance(handler, logging.NullHandler):
                return False
        if not logger.propagate or logger.parent is None:
            return logger is logging.root
        logger = logger.parent


def _is_printed(logger: logging.Logger, record: logging.LogRecord) -> bool:
    """Whether the record may go to stdout or stderr. Only file and null handlers are ruled out."""
    handlers = [handler for each in _chain(logger) for handler in each.handlers]
    if not handlers:
        return record.levelno >= logging.WARNING  # `logging.lastResort` prints these
    return any(
        record.levelno >= handler.level
        and not isinstance(handler, logging.FileHandler | logging.NullHandler)
        for handler in handlers
    )


def _keep_format(console: logging.Handler) -> None:
    """Applies the console's format to the root logger's default handler, if it has one.

    A call such as `logging.info` adds that handler when the root logger has none.
    """
    for handler in logging.root.handlers:
        is_plain = type(handler) is logging.StreamHandler and handler.stream is sys.stderr
        if is_plain and getattr(handler.formatter, "_fmt", None) is logging.BASIC_FORMAT:
            handler.setFormatter(console.formatter)


def _mask(record: logging.LogRecord) -> None:
    """Masks the secrets that handlers have read, wherever they appear in a log record.

    The message and the exception are replaced with plain text only if masking the record's fields
    leaves a secret in them.
    """
    fields = vars(record)
    for name in (fields.keys() - _STANDARD_FIELDS) | {"args", "exc_text", "stack_info"}:
        fields[name] = _masked(fields.get(name))
    if isinstance(record.msg, dict):
        # Formatters such as structlog's need it to stay a dict.
        record.msg = {key: _masked_object(item) for key, item in record.msg.items()}
    # Ignore a malformed record here. The log handlers will report it.
    with contextlib.suppress(Exception):
        message = record.getMessage()
        if (masked := _masked(message)) is not message:
            record.msg, record.args = masked, ()
    with contextlib.suppress(Exception):
        trace = _FORMATTER.formatException(record.exc_info) if record.exc_info else ""
        if (masked := _masked(trace)) is not trace:
            record.exc_info, record.exc_text = None, record.exc_text or masked


def _masked_object(value: Any) -> Any:
    """Like `_masked`, but any other object that shows a secret is replaced by its masked `repr`."""
    value = _masked(value)
    with contextlib.suppress(Exception):
        shown = repr(value)
        if (masked := _masked(shown)) is not shown:
            return masked
    return value


def _masked(value: Any, depth: int = 4) -> Any:
    """Masks secrets in text and in plain containers. Text without one is returned as is."""
    if isinstance(value, str):
        text = encodable(value)
        masked = revealed.mask(text)
        return value if masked == text else masked
    if depth and type(value) in (tuple, list):
        return type(value)(_masked(item, depth - 1) for item in value)
    if depth and type(value) is dict:
        return {key: _masked(item, depth - 1) for key, item in value.copy().items()}
    return value
