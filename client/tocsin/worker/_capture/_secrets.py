"""Secrets that jobs refer to by name. Their values stay on the worker and are masked in output."""

import json
import re
import stat
import threading
import urllib.parse
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Protocol

from tocsin._secret_names import NAME_RULE, is_secret_name
from tocsin._urls import password_spans, unfinished_password_start
from tocsin.errors import AttemptFailed
from tocsin.worker._capture._pieces import Pieces, Span
lazy from tocsin.context import Context

SECRET_BYTES_MAX = 64 * 1024
MASK = b"***"
# A part of a secret, such as one of its lines, is also masked on its own if it is at least this
# long.
PART_LENGTH_MIN = 8
# The most secret values that a process masks. Beyond that, the least recently read is forgotten.
REVEALED_MAX = 1_000
CONTEXT_BYTES = 256  # of a stream's earlier output, in which a wrapped secret may have begun


def namespace_of(context: Context) -> str:
    """The namespace whose secrets an attempt may use."""
    return context.job.partition("/")[0]


class Secrets:
    """Looks up a worker's secrets by namespace and name.

    Args:
        directory: the folder with a file `<namespace>/<name>` for each secret. Each lookup reads
            the file again.
        values: secrets given directly, which take precedence over the files. The key is
            `namespace/name`, or a bare name for all namespaces.
    """

    def __init__(
        self, directory: str | Path | None = None, values: Mapping[str, str] | None = None
    ) -> None:
        self._directory = None if directory is None else Path(directory).absolute()
        self._values = dict(values or {})

    def get(self, namespace: str, name: str) -> str:
        """Returns a secret's value, without the file's trailing line breaks.

        Raises:
            AttemptFailed: kind `secret-missing` or `secret-invalid`. Both are retryable, because
                the file can be fixed or another worker may have it.
        """
        key = f"{namespace}/{name}"
        if not is_secret_name(namespace) or not is_secret_name(name):
            raise invalid_secret(key, f"is not {NAME_RULE}")
        value = self._values.get(key, self._values.get(name))
        if value is not None:
            return value
        if self._directory is None:
            hint = f"start it with --secrets-dir DIR and create DIR/{key}"
            raise _missing(key, f"{hint} (in Python, pass secrets_dir to Worker)")
        path = self._directory / key
        try:
            if not stat.S_ISREG(path.stat().st_mode):
                raise invalid_secret(key, "is not a regular file")
            with path.open("rb") as file:
                data = file.read(SECRET_BYTES_MAX + 1)
        except OSError as error:
            raise _missing(key, f"cannot read {path}: {error.strerror}") from None
        return _decode(key, data)


def _decode(key: str, data: bytes) -> str:
    if len(data) > SECRET_BYTES_MAX:
        raise invalid_secret(key, f"is larger than {SECRET_BYTES_MAX} bytes")
    try:
        value = data.decode("utf-8-sig").rstrip("\r\n")
    except UnicodeDecodeError:
        raise invalid_secret(key, "is not UTF-8 text") from None
    if "\0" in value:
        raise invalid_secret(key, "contains a NUL character")
    if not value.strip():
        raise invalid_secret(key, "is empty")
    return value


def invalid_secret(name: str, problem: str) -> AttemptFailed:
    """The error for an unusable secret. `problem` must not quote the value."""
    return AttemptFailed(f"secret {name!r} {problem}", kind="secret-invalid")


def _missing(key: str, hint: str) -> AttemptFailed:
    return AttemptFailed(f"this worker has no secret {key!r}: {hint}", kind="secret-missing")


def url_parts(url: str) -> list[str]:
    """Returns the strings to mask for a secret URL.

    They are the URL itself, and the parts of it that a server or an error message might repeat.
    """
    authority, path = re.findall(r"([^/?]*)(.*)", url.partition("://")[2])[0]
    parts = [path, *re.split(r"[/?&=]", path)]
    # Some URLs of the Apprise notification library have a token in place of the host.
    if not url.startswith("http"):
        parts.append(authority.rpartition("@")[2])
    parts = [part for part in parts if len(part) >= PART_LENGTH_MIN]
    parts.append(authority.rpartition("@")[0].rpartition(":")[2])  # mask a password however short
    return [url, *parts, *map(urllib.parse.unquote, parts)]


class Masker:
    """Replaces secret values with `***` in one stream, however it is split into chunks.

    Mask output before truncating it. Otherwise a cut through a secret leaves a part that no longer
    matches, and that part is exposed.
    """

    def __init__(self, values: Iterable[str] = ()) -> None:
        texts = [value.strip() for value in values]
        lines = [line.strip() for text in texts for line in text.splitlines()]
        texts += [line for line in lines if len(line) >= PART_LENGTH_MIN]
        self._values = [t.encode(errors="surrogateescape") for t in dict.fromkeys(texts) if t]
        self._before = b""  # the end of the input that precedes `_pending`
        self._pending = b""
        self._covered = 0  # leading bytes of _pending that an earlier mask already replaced

    def feed(self, chunk: bytes) -> bytes:
        """Returns masked output, holding back only a tail that could start a secret."""
        if self._is_idle():
            return chunk
        data = self._pending + chunk
        return self._advance(data, self._held_from(data))

    def _is_idle(self) -> bool:
        return not self._values

    def _held_from(self, data: bytes) -> int:
        return min((_partial_start(data, value) for value in self._values), default=len(data))

    def flush(self) -> bytes:
        """Ends the stream and returns the tail that was held back."""
        return self._advance(self._pending, len(self._pending))

    def _advance(self, data: bytes, cut: int) -> bytes:
        output, self._covered = self._replace(data, self._covered, cut, self._before)
        self._before = (self._before + data[:cut])[-CONTEXT_BYTES:]
        self._pending = data[cut:]
        return output

    def mask(self, text: str) -> str:
        """Returns a complete text with its secrets masked. The state of `feed` is not affected."""
        data = text.encode("utf-8", "replace")
        return self._replace(data, 0, len(data), b"")[0].decode(errors="replace")

    def has_whole_secret(self, name: str) -> bool:
        """Whether a name contains a long secret, or equals a short one that is not a number."""
        data = name.encode("utf-8", "replace")
        if data in self._values and not data.isdigit():
            return True
        return any(value in data for value in self._values if len(value) >= PART_LENGTH_MIN)

    def _replace(self, data: bytes, position: int, cut: int, before: bytes) -> tuple[bytes, int]:
        """Returns data[position:cut] masked, and how far the last mask extends beyond the cut."""
        parts = []
        for start, end in sorted(self._matches(data, cut, before)):
            if start >= position:  # overlapping matches share one mask
                parts += [data[position:start], MASK]
            position = max(position, end)
        parts.append(data[position:cut])
        return b"".join(parts), max(0, position - cut)

    def _matches(self, data: bytes, cut: int, before: bytes) -> Iterator[Span]:
        for value in self._values:
            start = -1
            while 0 <= (start := data.find(value, start + 1)) < cut:
                yield start, start + len(value)


class LogMasker(Masker):
    """Also masks secrets that are escaped, wrapped or shortened, as in text for people to read.

    It holds back no more than `Masker`, so that a finished line appears at once. If a chunk ends
    early in a wrapped secret, the part before that end can therefore be too short to recognize.

    Args:
        urls: also mask the password of any URL or connection string. The end of a chunk is then
            held back if it may be part of one.
    """

    def __init__(self, values: Iterable[str] = (), *, urls: bool = False) -> None:
        self._masks_urls = urls
        values = list(values)
        super().__init__(form for value in values for form in _quoted(value))
        self._pieces = Pieces(self._values)
        # These match only whole, because pieces such as %3A%2F%2F occur in many URLs.
        encoded = (form.encode() for value in values for form in _in_url(value) if form)
        self._values = list(dict.fromkeys([*self._values, *encoded]))

    def _is_idle(self) -> bool:
        return not self._values and not self._masks_urls

    def _held_from(self, data: bytes) -> int:
        start = super()._held_from(data)
        if not self._masks_urls or data.endswith(b"\n"):
            return start
        password_start = unfinished_password_start(self._before + data) - len(self._before)
        return min(start, max(0, password_start))

    def _matches(self, data: bytes, cut: int, before: bytes) -> Iterator[Span]:
        yield from super()._matches(data, cut, before)
        if not cut:
            return
        text = before + data
        spans = self._pieces.find(text)
        if self._masks_urls:
            spans += password_spans(text)
        for start, end in spans:
            if end > len(before) and start - len(before) < cut:
                yield max(0, start - len(before)), end - len(before)


class Revealed:
    """The secrets that handlers in this process have read.

    A secret stays masked after the attempt that read it has ended, because a cache or a connection
    pool may keep the value and print it later.

    Attributes:
        masker: masks all of these secrets. None until a secret is read.
    """

    def __init__(self) -> None:
        self.masker: LogMasker | None = None
        self._values: dict[str, None] = {}
        self._lock = threading.Lock()

    def add(self, value: str) -> None:
        with self._lock:
            is_new = self._values.pop(value, True)
            self._values[value] = None
            if len(self._values) > REVEALED_MAX:
                del self._values[next(iter(self._values))]
            if is_new:
                self.masker = LogMasker(reversed(self._values))

    def mask(self, text: str) -> str:
        """Masks a complete text, which must be encodable as UTF-8."""
        return text if self.masker is None else self.masker.mask(text)


revealed = Revealed()


class SecretSource(Protocol):
    @property
    def masker(self) -> LogMasker | None: ...


class LiveMasker(LogMasker):
    """Masks, in one stream, the secrets of a source that can gain more after the stream began."""

    def __init__(self, source: SecretSource, *, urls: bool = False) -> None:
        super().__init__(urls=urls)
        self._source = source

    def feed(self, chunk: bytes) -> bytes:
        if (masker := self._source.masker) is not None:
            self._values, self._pieces = masker._values, masker._pieces
        return super().feed(chunk)


def _quoted(value: str) -> tuple[str, ...]:
    """A value, and its escaped forms in `repr` and JSON, which error messages often use."""
    return value, repr(value)[1:-1], json.dumps(value)[1:-1]


def _in_url(value: str) -> tuple[str, ...]:
    """A value's percent-encoded forms. The errors of HTTP libraries often include the URL."""
    data = value.strip().encode(errors="surrogateescape")
    return urllib.parse.quote(data), urllib.parse.quote(data, ""), urllib.parse.quote_plus(data)


def _partial_start(data: bytes, value: bytes) -> int:
    """Returns the offset at which `data` ends with the start of `value`, or else `len(data)`.

    If several offsets qualify, it returns the lowest.
    """
    start = max(-1, len(data) - len(value))
    while (start := data.find(value[0], start + 1)) >= 0:
        if value.startswith(memoryview(data)[start:]):
            return start
    return len(data)
