"""The exceptions that `tocsin.types` needs. `tocsin.errors` exports them, and is a layer above."""


class TocsinError(Exception):
    """The base class of Tocsin's exceptions, except for `ControlFlow`."""


class ResultUnavailable(TocsinError, ValueError):
    """A run succeeded, but its result could not be stored, or is no longer kept.

    The work is done, so do not run it again. The message gives the reason. `Context.upstream`
    raises it for anything that it cannot read.
    """


TocsinError.__module__ = ResultUnavailable.__module__ = "tocsin.errors"
