"""Makes arbitrary text safe to send. Protobuf accepts only text that UTF-8 can encode.

Python decodes a file name that is not UTF-8 to lone surrogates, which then also appear in error
messages. The functions here never raise.
"""

import traceback
from types import FrameType

from tocsin._display import render
from tocsin.worker._capture._environment import environment
from tocsin.worker._capture._secrets import revealed

TRACEBACK_BYTES_MAX = 12 * 1024


def encodable(text: str) -> str:
    """Returns the text with each lone surrogate replaced by an escape such as `\\udce9`."""
    return text.encode("utf-8", "backslashreplace").decode()


def text_of(value: object) -> str:
    """Returns `str(value)`, safe for UTF-8 and with secrets masked.

    If `str` raises, it returns a message that names the exception's type.
    """
    try:
        return environment.mask(revealed.mask(encodable(str(value))))
    except BaseException as error:  # `__str__` is user code, which may raise anything
        return encodable(
            f"(no text: str() of {type(value).__qualname__} raised {type(error).__qualname__})"
        )


def traceback_of(error: BaseException) -> str:
    """Formats an exception's traceback, leaving out the worker's own frames at the top.

    A long traceback has its middle cut out. Returns an empty string if formatting fails.
    """
    frames = error.__traceback__
    try:
        while frames and is_worker_frame(frames.tb_frame):
            frames = frames.tb_next
        data = text_of("".join(traceback.format_exception(type(error), error, frames))).encode()
    except BaseException:  # formatting can call the exception's own methods, which may raise
        return ""
    if (excess := len(data) - TRACEBACK_BYTES_MAX) > 0:
        half = TRACEBACK_BYTES_MAX // 2
        data = b"%b\n[... %d bytes left out ...]\n%b" % (data[:half], excess, data[-half:])
    return data.decode(errors="ignore")


def is_worker_frame(frame: FrameType) -> bool:
    """Whether the frame runs code of the worker library, in any of its folders."""
    package = str(frame.f_globals.get("__package__"))
    return package == "tocsin.worker" or package.startswith("tocsin.worker.")


def loggable(text: str) -> str:
    """Escapes text for logging, so that no part of it can pass for a separate log line.

    Control characters are dropped or escaped, and every line after the first is indented.
    """
    return render(text).rstrip("\n").replace("\n", "\n    ")
