"""What a node tells its web process, which has no token with which to ask."""

from collections.abc import Callable

from msgspec import Struct


class Membership(Struct, frozen=True):
    stores: dict[str, str] = {}  # web URLs by node id
    removed: bool = False  # this node is no longer a member


class NodeLink:
    """The web process's end of the link to its node."""

    def __init__(self) -> None:
        self.on_handed_over: Callable[[], object] = lambda: None
        self._membership = Membership()
        self._listeners: list[Callable[[Membership], None]] = []

    def listen(self, listener: Callable[[Membership], None]) -> None:
        """Calls the listener now, and after each update."""
        self._listeners.append(listener)
        listener(self._membership)

    def update(self, membership: Membership) -> None:
        self._membership = membership
        for listener in self._listeners:
            listener(membership)
