"""Keeps the meaning of a handler's exceptions when a task group has wrapped them."""

from tocsin.errors import AttemptFailed, Snooze


def is_all(error: BaseException, kinds: tuple[type[BaseException], ...]) -> bool:
    """Whether an exception is of these kinds, or is a group of only such exceptions."""
    if isinstance(error, BaseExceptionGroup):
        return error.split(kinds)[1] is None
    return isinstance(error, kinds)


def unwrapped(error: BaseException) -> BaseException:
    """Replaces a group of snoozes and `AttemptFailed` errors with its first gravest member."""
    if not isinstance(error, BaseExceptionGroup) or not is_all(error, (Snooze, AttemptFailed)):
        return error
    members = [unwrapped(each) for each in error.exceptions]
    failures = [each for each in members if isinstance(each, AttemptFailed)]
    return min(failures, key=lambda each: each.retryable) if failures else members[0]
