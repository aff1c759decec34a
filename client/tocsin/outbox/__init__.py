"""Triggers that commit with a database transaction. This package has the logic, and no SQL.

The transaction stores each trigger or cancellation as a row. A job relays the rows to the cluster,
and deletes those that were accepted. `tocsin.django` does all of this for a Django project. For
another database layer, store the fields of an `Entry`, implement `Store`, and call `relay`.
If you store timers, also call `check_timer` before each attempt.
"""

from tocsin.outbox._entries import Entry, cancel_entry, trigger_entry
from tocsin.outbox._order import Place, Store
from tocsin.outbox._relay import relay
from tocsin.outbox._timers import check_timer

__all__ = ["Entry", "Place", "Store", "cancel_entry", "check_timer", "relay", "trigger_entry"]
