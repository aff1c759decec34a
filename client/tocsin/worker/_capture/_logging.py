"""Captures and masks log records without changing the application's `logging` configuration.

The worker adds no log handler, for three reasons: the next `dictConfig` would remove it,
`basicConfig` does nothing once the root logger has a handler, and a handler would miss loggers that
do not propagate. The worker wraps `Logger.callHandlers` instead, which every record passes once,
after its logger's level and filters. The wrapper masks the record, copies it to its attempt's log,
and prints it if the application has no handler for it.

Other libraries, such as Sentry, wrap the same method. To keep them working, the wrapper passes on
every record that would exist without the worker, changes a record only to mask it, and is never
removed.
"""

import contextlib
import copy
import functools
import logging
import sys
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from tocsin._log_format import JsonFormatter
from tocsin.worker._capture import _helper_threads, _log_writer, _printing
from tocsin.worker._capture._environment import environment
from tocsin.worker._capture._output import LOG_FORMAT
from tocsin.worker._capture._secrets import revealed
from tocsin.worker._capture._text import encodable

CONSOLE_FORMAT = "%(asctime)s %(levelname)s %(message)s"

log = logging.getLogger("tocsin.worker")

_FORMATTER = logging.Formatter(LOG_FORMAT)
_STANDARD_FIELDS = frozenset(vars(logging.LogRecord("", 0, "", 0, "", (), None)))
_OWN_LOGGERS = tuple(map(logging.getLogger, ("tocsin", "tocsin.worker", "tocsin.output")))
# This logger detects the `dictConfig` option `disable_existing_loggers`: no configuration names it,
# so nothing else disables it. `_keep_enabled` uses it to tell whether Tocsin's loggers were
# disabled by that option or on purpose.
_canary = logging.getLogger("tocsin.canary")
_canary.disabled = any(logger.disabled for logger in _OWN_LOGGERS)


class _Level(int):
    """A log level that the worker set.

    It equals the standard level, but `is` tells it apart from one that the application set.
    """


# When the root logger has this level, INFO records go to run logs, but not to the application's log
# handlers.
_RUN_LOGS_ONLY = _Level(logging.INFO)
# When the root logger has this level, INFO records go to the console, and to any log handlers that
# the application adds later.
_BY_DEFAULT = _Level(logging.INFO)


@dataclass
class _State:
    """The worker's logging settings for this process.

    Attributes:
        console: prints the records that the application has no handler for.
        to_parent: in an attempt's child process, sends text to the worker for the run log.
        sends_printed: `to_parent` also gets the records that are printed.
        capturing: the number of running workers that copy log records to run logs.
    """

    console: logging.Handler | None = None
    to_parent: Callable[[str], object] | None = None
    sends_printed: bool = False
    capturing: int = 0


_state = _State()
_lock = threading.Lock()
# `_local.printed` is the record that the console handler has just printed on this thread.
# `logging.lastResort` skips that record, so that it is not printed twice.
_local = threading.local()


def formatter(log_format: str | None) -> logging.Formatter:
    """Returns the formatter for a worker's own log. For JSON, Python's warnings become records."""
    if log_format != "json":
        return logging.Formatter(CONSOLE_FORMAT)
    logging.captureWarnings(True)
    return JsonFormatter()


def print_by_default(form: logging.Formatter = _FORMATTER) -> None:
    """Prints records of level INFO and above to stderr if no log handler takes them.

    It does nothing if the root logger already has handlers.
    """
    install()
    if logging.root.handlers:
        forms = {type(each.formatter) for each in logging.root.handlers}
        if isinstance(form, JsonFormatter) and JsonFormatter not in forms:
            log.warning("the log format json has no effect: this program has its own log handlers")
        return
    _state.console = logging.StreamHandler()
    _state.console.setFormatter(form)
    if logging.root.level == logging.WARNING or logging.root.level is _RUN_LOGS_ONLY:
        logging.root.setLevel(_BY_DEFAULT)


def forward(to_parent: Callable[[str], object], *, printed_too: bool = False) -> None:
    """Sets the function that sends an attempt process's log records to the worker.

    Records that are printed to stdout or stderr are sent only with `printed_too`, as the worker
    normally captures those streams.
    """
    _state.to_parent, _state.sends_printed = to_parent, printed_too


@contextlib.contextmanager
def serving(
    *, capture: bool, capture_printing: bool = False, has_secrets: bool = False
) -> Iterator[None]:
    """Sets up logging for as long as a worker runs.

    With `capture`, records are copied to run logs. That includes INFO records if the application
    has not configured the root logger.
    """
    install()
    root = logging.root
    with _lock:
        # Not as late as the first secret: a handler may by then have saved a stream's `write`.
        if capture or capture_printing or has_secrets:
            _printing.install()
        _state.capturing += capture
        if capture or capture_printing:
            _helper_threads.install()
        if capture and not root.handlers and root.level == logging.WARNING:
            root.setLevel(_RUN_LOGS_ONLY)
    try:
        with _log_writer.LogWriter().running():
            yield
    finally:
        with _lock:
            _state.capturing -= capture
            if not _state.capturing and root.level is _RUN_LOGS_ONLY:
                root.setLevel(logging.WARNING)


def install() -> None:
    """Wraps `Logger.callHandlers` to mask and capture records. Later calls do nothing."""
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
        _log_writer.write(logger, lambda: _printing.uncaptured(deliver, logger, record))

    def deliver(logger: logging.Logger, record: logging.LogRecord) -> None:
        level = logger.getEffectiveLevel() if record.levelno < logging.WARNING else None
        if level is _RUN_LOGS_ONLY:
            return
        if (console := _state.console) is not None:
            if _is_unhandled(logger):
                # Pass a copy, because formatting adds attributes that other handlers would see.
                console.handle(copy.copy(record))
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
    """Keeps a logger enabled despite `disable_existing_loggers`, a default of `dictConfig`."""

    def get(self: logging.Logger) -> bool:
        return bool(vars(self).get("disabled")) and not _canary.disabled

    def put(self: logging.Logger, disabled: bool) -> None:
        vars(self)["disabled"] = disabled

    base = type(logger)
    logger.__class__ = type(base.__name__, (base,), {"disabled": property(get, put)})


def _capture(logger: logging.Logger, record: logging.LogRecord) -> None:
    if _state.to_parent is not None:
        is_printed = (_state.console and _is_unhandled(logger)) or _is_printed(logger, record)
        if _state.sends_printed or not is_printed:
            _state.to_parent(_line(record))
    elif _state.capturing:
        control = _helper_threads.current_control()
        if control is not None and control.captures_logging:
            control.log(environment.mask(encodable(_line(record))).encode())


def _line(record: logging.LogRecord) -> str:
    """Returns the record as a line for the run log.

    It formats a copy, because formatting adds attributes that other log handlers would see.
    """
    return f"{_FORMATTER.format(copy.copy(record))}\n"


def _chain(logger: logging.Logger) -> list[logging.Logger]:
    """The loggers whose handlers receive this logger's records."""
    chain = [logger]
    while logger.propagate and logger.parent is not None:
        logger = logger.parent
        chain.append(logger)
    return chain


def _is_unhandled(logger: logging.Logger) -> bool:
    """Whether a logger's records reach the root logger and meet no handler but `NullHandler`."""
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
    """Whether a log handler may print the record to stdout or stderr.

    Every handler other than a `FileHandler` or `NullHandler` is assumed to print.
    """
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
    """Masks the secrets that job handlers have read, wherever they appear in a log record.

    The message and the exception are replaced with plain text only if masking the record's fields
    leaves a secret in them.
    """
    fields = vars(record)
    for name in (fields.keys() - _STANDARD_FIELDS) | {"args", "exc_text", "stack_info"}:
        fields[name] = _masked(fields.get(name))
    if isinstance(record.msg, dict):
        # Keep the message a dict, because formatters such as structlog's require that.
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
    """Masks secrets in a value. If its `repr` still shows one, returns that `repr`, masked."""
    value = _masked(value)
    with contextlib.suppress(Exception):
        shown = repr(value)
        if (masked := _masked(shown)) is not shown:
            return masked
    return value


def _masked(value: Any, depth: int = 4) -> Any:
    """Masks secrets in a string, or in tuples, lists and dicts up to `depth` levels deep.

    A string without a secret is returned as the same object, so callers can compare with `is`.
    """
    if isinstance(value, str):
        text = encodable(value)
        masked = revealed.mask(text)
        return value if masked == text else masked
    if depth and type(value) in (tuple, list):
        return type(value)(_masked(item, depth - 1) for item in value)
    if depth and type(value) is dict:
        return {key: _masked(item, depth - 1) for key, item in value.copy().items()}
    return value
