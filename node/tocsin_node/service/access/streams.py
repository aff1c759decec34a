"""Ends open streams whose access has changed, at a cost that idle streams do not add to."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import islice

from tocsin_node.service.access.caller import Caller

CHECKS_AT_ONCE = 200  # tokens in one iteration of the event loop


@dataclass(slots=True, eq=False)
class _Group:
    """The streams with the same token and roles."""

    authorization: str
    caller: Caller
    interrupts: dict[asyncio.Timeout, None] = field(default_factory=dict)
    check_ms: float = 0


class OpenStreams:
    """The streams of one node.

    Args:
        valid_until_ms: given an Authorization header and the caller that it stood for, returns the
            cluster time at which to check it again, or None if its streams must end.
    """

    def __init__(self, valid_until_ms: Callable[[str, Caller], float | None]) -> None:
        self._valid_until_ms = valid_until_ms
        self._groups: dict[tuple[str, Caller, int], _Group] = {}
        self._unchecked: dict[_Group, None] = {}

    def __len__(self) -> int:
        return len(self._groups)

    def token_ids(self) -> set[str]:
        return {group.caller.token_id for group in self._groups.values()}

    @contextlib.contextmanager
    def watch(
        self, authorization: str, caller: Caller, interrupt: asyncio.Timeout
    ) -> Iterator[None]:
        key = authorization, caller, caller.index
        group = self._groups.setdefault(key, _Group(authorization, caller))
        group.interrupts[interrupt] = None
        group.check_ms = 0  # the rules may have changed since this stream was authenticated
        try:
            yield
        finally:
            group.interrupts.pop(interrupt, None)
            if not group.interrupts and self._groups.get(key) is group:
                del self._groups[key]

    def check(self, due_ms: float = float("inf")) -> None:
        """Checks the tokens that are due by a time, by default all. Many take a few iterations."""
        is_running = bool(self._unchecked)
        self._unchecked |= {each: None for each in self._groups.values() if each.check_ms <= due_ms}
        if not is_running:
            self._check_some()

    def _check_some(self) -> None:
        groups = list(islice(self._unchecked, CHECKS_AT_ONCE))
        for group in groups:
            del self._unchecked[group]
        if self._unchecked:
            asyncio.get_running_loop().call_soon(self._check_some)
        for group in groups:
            until_ms = self._valid_until_ms(group.authorization, group.caller)
            group.check_ms = until_ms or 0
            while until_ms is None and group.interrupts:
                group.interrupts.popitem()[0].reschedule(0)
