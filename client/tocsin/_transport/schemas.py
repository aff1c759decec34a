"""What a client knows about the cluster's schema, and for how long it may rely on that.

A schema can fall, because a cluster can be restored on an older release, whose nodes ignore the
fields that they do not know. So each try of a request with such a field needs a confirmation from
the same connection. It ends with that connection, and after `TRUSTED_S`, because a proxy can keep a
connection open while the nodes behind it are replaced. A stream has one process at its other end,
so its confirmation lasts.
"""

import asyncio
from dataclasses import dataclass

TRUSTED_S = 1.0  # less than it takes to stop a cluster, restore it and elect a leader


@dataclass
class Confirmed:
    """The schema that a node has confirmed lately."""

    _schema: int = 0
    _until: float = 0.0

    @property
    def schema(self) -> int:
        if self._schema and asyncio.get_running_loop().time() >= self._until:
            self.forget()
        return self._schema

    def note(self, schema: int) -> None:
        if schema >= self.schema:
            self._schema, self._until = schema, asyncio.get_running_loop().time() + TRUSTED_S

    def forget(self) -> None:
        self._schema = 0


@dataclass
class Schemas:
    """One client's knowledge.

    Attributes:
        expected: the schema for which it builds requests. A refusal resets it to 0.
        highest: the highest that `expected` has been. Up to it, requests need a confirmation.
    """

    expected: int = 0
    highest: int = 0

    def expect(self, schema: int) -> None:
        self.expected, self.highest = max(self.expected, schema), max(self.highest, schema)
