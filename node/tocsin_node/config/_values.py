"""Readers for single values. Each raises ValueError with what it found and what it expected."""

import contextlib
import ipaddress
import re
from collections.abc import Callable
from dataclasses import dataclass
from datetime import datetime

from tocsin._input import durations, sizes
from tocsin._input.tree import shown
from tocsin._transport.addresses import join_address
from tocsin._transport.credentials import format_hash, parse_hash

DAY_MS = 24 * 60 * 60 * 1000
FIRST_INDEX_MAX = 2**60
JOB_LABELS_MAX = 10
LISTENERS = ("raft", "api", "http", "web")


def duration_ms(value: object) -> int:
    """Reads a duration with its unit ("1.5s") as whole milliseconds, at least 1."""
    milliseconds = durations.milliseconds(value)
    if milliseconds is None or not str(value).isascii():
        raise ValueError(mismatch(value, "a duration with a unit such as 500ms, 30s, 5m, 1h, 7d"))
    if milliseconds != int(milliseconds) or milliseconds < 1:
        raise ValueError(mismatch(value, "a whole number of milliseconds, at least 1ms"))
    return int(milliseconds)


def size_bytes(value: object) -> int:
    """Reads a size with its unit ("256KiB") as bytes, at least 1."""
    size = sizes.size_bytes(value)
    if not size:
        raise ValueError(mismatch(value, "a size with a unit such as 512B, 256KiB, 1MiB"))
    return size


def whole_number(value: object) -> int:
    """Reads digits and nothing else."""
    if not isinstance(value, str) or not DIGITS.fullmatch(value):
        raise ValueError(mismatch(value, "a whole number in plain digits"))
    return int(value)


DURATION_UNITS_MS = {"ms": 1, "s": 1000, "m": 60_000, "h": 3_600_000, "d": DAY_MS}
SIZE_UNITS_BYTES = sizes.UNITS_BYTES
DIGITS = re.compile(r"[0-9]{1,15}")
_INDEX = re.compile(r"[0-9]{1,19}")
_NAME = re.compile(r"[a-z0-9][a-z0-9._-]{0,62}")
_FACTOR = re.compile(r"[0-9]{1,3}(?:\.[0-9]{1,3})?")
_HOST_NAME = re.compile(r"(?=.{1,253}$)(?:(?!-)[A-Za-z0-9_-]{1,63}(?<!-)(?:\.|$))+")


def mismatch(value: object, expected: str) -> str:
    return f"got {shown(value)}, expected {expected}"


@dataclass(frozen=True)
class Bounded:
    """A reader that checks inclusive bounds, both written as in the file."""

    reader: Callable[[object], int]
    least: str
    most: str

    def __call__(self, value: object) -> int:
        number = self.reader(value)
        if not self.reader(self.least) <= number <= self.reader(self.most):
            raise ValueError(mismatch(value, f"{self.least} to {self.most}"))
        return number


def read_name(value: object) -> str:
    if not isinstance(value, str) or not _NAME.fullmatch(value):
        raise ValueError(
            mismatch(value, "1 to 63 of a-z 0-9 . _ -, beginning with a letter or digit")
        )
    return value


def read_log_index(value: object) -> int:
    text = value if isinstance(value, str) else ""
    if not _INDEX.fullmatch(text) or not 1 <= int(text) <= FIRST_INDEX_MAX:
        raise ValueError(mismatch(value, f"a log index from 1 to {FIRST_INDEX_MAX}"))
    return int(text)


def read_instant(value: object) -> str:
    """Checks a time with a UTC offset, and returns it as written."""
    with contextlib.suppress(ValueError):
        if isinstance(value, str) and len(value) <= 40 and datetime.fromisoformat(value).tzinfo:
            return value
    raise ValueError(mismatch(value, "a time with an offset such as 2026-01-31T12:00:00Z"))


def read_factor(value: object) -> float:
    if not isinstance(value, str) or not _FACTOR.fullmatch(value) or not 1 <= float(value) <= 100:
        raise ValueError(mismatch(value, "a number from 1 to 100"))
    return float(value)


def read_duration_pair(value: object) -> tuple[int, int]:
    if not isinstance(value, list) or len(value) != 2:
        raise ValueError(mismatch(value, "two durations such as [500ms, 1s]"))
    least, most = (Bounded(duration_ms, "50ms", "60s")(item) for item in value)
    if least >= most:
        raise ValueError(mismatch(value, "the first duration below the second"))
    return least, most


def read_folder(value: object) -> str:
    if not isinstance(value, str) or not value or "\0" in value or value.startswith("~"):
        raise ValueError(mismatch(value, "a folder, absolute or relative to this file, without ~"))
    return value


def read_address(value: object) -> str:
    """Normalises `host:port`: names become lower case, and IPv6 addresses are in brackets."""
    text = value if isinstance(value, str) else ""
    host, _, port = text.rpartition(":")
    if not DIGITS.fullmatch(port) or not 1 <= int(port) <= 65535 or not host:
        raise ValueError(mismatch(value, "host:port with a port from 1 to 65535"))
    if host.startswith("[") and host.endswith("]"):
        host = host[1:-1]
    elif ":" in host:
        raise ValueError(mismatch(value, "an IPv6 address in brackets such as [::1]:7101"))
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        if not _HOST_NAME.fullmatch(host) or host.replace(".", "").isdigit():
            raise ValueError(
                mismatch(value, "a host name or an IP address before the port")
            ) from None
        return join_address(host.lower(), int(port))
    if getattr(ip, "scope_id", None):
        raise ValueError(mismatch(value, "an IPv6 address without a zone"))
    return join_address(str(ip), int(port))


def read_listen(value: object) -> str | dict[str, str]:
    if isinstance(value, dict) and set(value) <= set(LISTENERS):
        return {key: read_address(address) for key, address in value.items()}
    try:
        return str(ipaddress.ip_address(value if isinstance(value, str) else ""))
    except ValueError:
        expected = f"an IP address, or host:port for any of {', '.join(LISTENERS)}"
        raise ValueError(mismatch(value, expected)) from None


def read_host_names(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or not all(
        isinstance(name, str) and _HOST_NAME.fullmatch(name) for name in value
    ):
        raise ValueError(mismatch(value, "a list of host names without a scheme or port"))
    return tuple(name.lower() for name in value)


def read_job_labels(value: object) -> tuple[str, ...]:
    if not isinstance(value, list) or len(value) > JOB_LABELS_MAX:
        raise ValueError(mismatch(value, f"a list of at most {JOB_LABELS_MAX} label keys"))
    keys: dict[str, str] = {}
    for key in value:
        if not (isinstance(key, str) and key.isprintable() and re.fullmatch("[^ =]{1,63}", key)):
            raise ValueError(mismatch(key, "1 to 63 printable characters without spaces or ="))
        name = series_label(key)
        if name in keys:
            raise ValueError(f"got {shown(keys[name])} and {shown(key)}, which both become {name}")
        keys[name] = key
    return tuple(value)


def series_label(key: str) -> str:
    """The name of a job's label in Prometheus."""
    return "label_" + re.sub("[^A-Za-z0-9]", "_", key)


def read_hashes(value: object) -> tuple[str, ...]:
    # The value is never quoted: it may be a token that was pasted in place of its hash.
    if not isinstance(value, list):
        raise ValueError("expected a list of token hashes")
    return tuple(format_hash(parse_hash(item)) for item in value)


def read_boolean(value: object) -> bool:
    if str(value).lower() not in ("true", "false"):
        raise ValueError(mismatch(value, "true or false"))
    return str(value).lower() == "true"
