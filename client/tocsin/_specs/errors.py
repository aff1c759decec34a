"""The error raised for invalid user input."""


class SpecError(ValueError):
    """An invalid value or combination of values. The message is written for the user."""
