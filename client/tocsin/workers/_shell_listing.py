"""How a job's `parts_command` is started, and how its output becomes a list of parts."""

import io
import json
from collections.abc import Iterator
from dataclasses import replace

from tocsin import _parts, _scripts
from tocsin.errors import Permanent
from tocsin.worker._attempts._arguments import PAYLOAD_INVALID
from tocsin.worker._attempts._listing import failing_if_invalid, has_secret
from tocsin.worker._capture._secrets import Masker
from tocsin.workers.shell_payload import ShellPayload

OUTPUT_BYTES_MAX = 4 * 1024 * 1024  # with padding, blank lines and duplicates

# Without these options, `curl URL | jq -r ...` lists nothing and succeeds when curl fails. A shell
# that lacks pipefail exits at the attempt to set it, so a subshell tries first.
_STRICT = "set -e; (set -o pipefail) 2>/dev/null && set -o pipefail; "
# A missing value, as jq, mysql, Python or aws, and JavaScript print it.
_NULLS = ("null", "NULL", "None", "undefined")
_REMEDY = (
    "print one ID per line in UTF-8, without headers or quotes, as psql -XqAt -P null=NULL and "
    "jq -r do"
)


def listing_payload(payload: ShellPayload) -> ShellPayload:
    """Returns a payload whose command is the job's `parts_command`."""
    text = payload.parts_command
    if text is None:
        raise Permanent("the job has listed parts, but no parts_command", kind=PAYLOAD_INVALID)
    if shebang := _scripts.shebang_for(text):
        return replace(payload, command=text, shell=_scripts.PLAIN_SHELL, shebang=shebang)
    shell = payload.shell
    if shell in (_scripts.PLAIN_SHELL, _scripts.STRICT_SHELL):
        shell, text = _scripts.STRICT_SHELL, _scripts.file_text(text)
    elif _scripts.SHELLS.fullmatch(_scripts.runner({"command": text, "shell": shell})):
        text = _STRICT + _scripts.file_text(text)
    return replace(payload, command=text, shell=shell, shebang=False)


class PrintedList:
    """Collects a command's stdout.

    The names are checked only after the command has succeeded. A command that prints an error there
    and fails is therefore retried.
    """

    def __init__(self, masker: Masker) -> None:
        self.data = bytearray()
        self._masker = masker

    def add(self, chunk: bytes) -> None:
        """Raises Permanent once the output is too long."""
        self.data += chunk
        if len(self.data) > OUTPUT_BYTES_MAX:
            if not _is_json(self._text()):
                self.checked()  # An error that names an item is more useful.
            raise Permanent(
                f"parts_command printed more than {OUTPUT_BYTES_MAX >> 20} MiB; print each ID once",
                kind=_parts.INVALID,
            )

    def checked(self) -> _parts.PartList:
        """Returns the list, or raises Permanent."""
        text = self._text()
        with failing_if_invalid():
            if _is_json(text):
                return _parts.checked(_array(text), self._has_secret)
            names = _parts.ListBuilder(self._has_secret, remedy=_REMEDY)
            for number, line in enumerate(_lines(text), 1):
                if not line or line in _NULLS:
                    raise _parts.InvalidPartsError(
                        f"item {number} is {line or 'blank'}, which stands for a missing value; "
                        "check the name of the field, or leave out rows that have no ID"
                    )
                names.add(line)
        return names.result()

    def _has_secret(self, name: str) -> bool:
        return has_secret(name, self._masker)

    def _text(self) -> str:
        return self.data.decode("utf-8-sig", "replace")


def _is_json(text: str) -> bool:
    return text.lstrip().startswith("[")  # No name begins with a bracket.


def _array(text: str) -> object:
    try:
        return json.loads(text)
    except ValueError, RecursionError:
        raise _parts.InvalidPartsError(
            'the output begins with "[", but is not one JSON array; print an array such as '
            '["a", "b"] or one ID per line, and send messages to stderr'
        ) from None


def _lines(text: str) -> Iterator[str]:
    """Each line without its padding, up to the last one that is not blank."""
    # Each of several concatenated files can begin with a byte order mark.
    for line in io.StringIO(text.replace("\n\ufeff", "\n").rstrip(), newline=None):
        yield line.removeprefix("\ufeff").strip()
