"""Turns the refused items of a batch call into one error."""

from collections.abc import Collection, Iterable

from tocsin.errors import BatchError
from tocsin.types import ItemResult


def refused_among(results: Iterable[ItemResult], harmless: Collection[str]) -> list[ItemResult]:
    """The refused items, except those whose reason means that there was nothing to do."""
    return [each for each in results if not each.ok and each.reason not in harmless]


def check_items(results: Collection[ItemResult], harmless: Collection[str] = ()) -> None:
    """Raises BatchError if an item was refused for a reason that is not `harmless`."""
    if refused := refused_among(results, harmless):
        accepted_count = sum(each.ok for each in results)
        raise BatchError(refused, results, accepted_count, len(results))
