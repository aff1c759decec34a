"""Rejects options of a worker or a handler that would otherwise fail much later."""

from datetime import timedelta

from tocsin.worker._attempts._handler import Retry


def check_encodable(name: str, text: str) -> None:
    """Rejects text that UTF-8 cannot encode, which would otherwise fail in the handshake."""
    try:
        text.encode()
    except UnicodeEncodeError:
        raise ValueError(f"{name} contains {text!r}, which cannot be encoded as UTF-8") from None


def check_types(retry: object, **durations: object) -> None:
    if retry and not isinstance(retry, Retry):
        count = retry if type(retry) is int else 3
        raise TypeError(
            f"retry is {retry!r}: pass retry=Retry(max_attempts={count}), which can only lower "
            "the job's max_attempts"
        )
    for option, value in durations.items():
        if not isinstance(value, timedelta):
            raise TypeError(f"{option} is {value!r}: pass a datetime.timedelta")
