"""The base class of the errors for a payload with an invalid field."""

from tocsin.errors import TocsinError


class PayloadError(TocsinError, ValueError):
    """Keeps the field apart from the problem, so that a form or command can use its own name."""

    def __init__(self, problem: str = "", field: str = "") -> None:
        super().__init__(f"{field}: {problem}" if field else problem)
        self.problem, self.field = problem, field
