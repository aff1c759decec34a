"""What the loops of a move need from their node. The simulation supplies its own."""

from collections.abc import Callable, Sequence
from typing import Protocol

from tocsin_node.core.command import Complete, ShardCommand
from tocsin_node.core.result import Result
from tocsin_node.core.store.state import State


class NoAnswer(Exception):
    """A command may or may not be applied, now or later."""


class Site(Protocol):
    @property
    def state(self) -> State:
        """This node's replica of its shard."""

    def now_ms(self) -> int:
        """Cluster time."""

    def elapsed_ms(self) -> int:
        """Monotonic time."""

    def subscribe(self, listener: Callable[[], None]) -> None:
        """Calls a function after each applied entry."""

    async def execute(self, shard: int, command: ShardCommand) -> Result:
        """Proposes a command to any shard. Raises NoAnswer within a few seconds."""

    async def obstacle(self, namespaces: Sequence[str], target: int) -> str:
        """What would stop a move from this shard; "" if nothing is known to."""

    async def lack_of_room(self, namespaces: Sequence[str], target: int, copied: int) -> str:
        """Why a host cannot take the rest of a move after this many bytes; "" if all can."""

    async def end_leases(self, reports: Sequence[Complete]) -> None:
        """Stops these attempts on their workers, and applies the reports."""
