"""Reports every missing role and grant of a set of files at once."""

from collections.abc import Sequence

from tocsin.cli import _output
from tocsin.errors import ApiError, NotAllowed


def raise_all(refused: Sequence[tuple[str, ApiError]], what: str) -> None:
    """Raises the first error, or the first denial, after printing them all if there are several.

    Args:
        refused: Each error with its text, which names the file.
        what: The plural of what was refused, such as "jobs".
    """
    if not refused:
        return
    text, error = min(refused, key=lambda each: not isinstance(each[1], NotAllowed))
    if len(refused) > 1:
        for line, _ in refused:
            _output.note(f"error: {line}")
        text = f"nothing was stored: {len(refused)} {what} are refused"
        error.field = None
    error.message, error.args = text, (text,)
    raise error
