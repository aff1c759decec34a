"""What a check of the setup finds."""

from typing import NamedTuple

from tocsin.diagnostics import Advice


class Risk(NamedTuple):
    """Jobs with an equal risk share one warning. The fields are those of `SetupWarning`."""

    kind: str
    subject: str
    message: str
    advice: Advice
