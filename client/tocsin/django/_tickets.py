"""Brings the cluster's answer to a trigger's caller, whichever thread of the process gets it."""

from dataclasses import dataclass
from weakref import WeakValueDictionary

from tocsin.django._store import Store
from tocsin.django._worker import project_worker
from tocsin.outbox import Entry, Place
from tocsin.outbox._order import Sender
from tocsin.outbox._sending import Answer, is_accepted


@dataclass(eq=False)
class Ticket:
    """What the caller knows of one entry.

    Attributes:
        alias, place: Where its row is. `place` is None if it has none.
        is_committed: Its transaction has committed, or it had none.
        answer: The cluster's latest answer to this process.
    """

    entry: Entry
    alias: str = ""
    place: Place | None = None
    is_committed: bool = False
    answer: Answer | None = None

    @property
    def is_accepted(self) -> bool:
        return self.answer is not None and is_accepted(self.answer)


_stored: WeakValueDictionary[tuple[str, int], Ticket] = WeakValueDictionary()


def note_row(ticket: Ticket, alias: str, place: Place) -> None:
    ticket.alias, ticket.place = alias, place
    _stored[alias, place.id] = ticket


def sender(alias: str) -> Sender:
    """A sender that passes its answers to the tickets."""

    def answered(id: int, entry: Entry, answer: Answer) -> None:
        ticket = _stored.get((alias, id))
        if ticket and ticket.entry.request_id == entry.request_id and not ticket.is_accepted:
            ticket.answer = answer

    return Sender(project_worker()._client(), Store(alias), answered=answered)
