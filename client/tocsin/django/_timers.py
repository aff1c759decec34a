"""The attempt hook that looks for a cancellation or move of a timer in the project's outboxes."""

import contextlib
from collections.abc import Awaitable, Collection, Iterator

from django import db

from tocsin import outbox
from tocsin.context import Context
from tocsin.django import _store
from tocsin.django._testing import is_test
from tocsin.django._worker import project_worker
from tocsin.outbox import Place

_with_table: set[str] = set()


def check(ctx: Context) -> Awaitable[None] | None:
    if not ctx.key:
        return None
    worker = project_worker()
    if is_test() or worker._has_test_cluster():  # A test's rows do not wait for a relay.
        return None
    return outbox.check_timer(ctx, worker._client, _stores)


@contextlib.contextmanager
def _stores() -> Iterator[list[_CheckedStore]]:
    db.close_old_connections()
    try:
        yield [_CheckedStore(alias) for alias in _store.aliases()]
    finally:
        db.close_old_connections()


class _CheckedStore(_store.Store):
    """Has no rows in a database that lacks the table, or is a replica."""

    def in_lanes(self, lanes: Collection[int], last_id: int, limit: int) -> list[Place]:
        _store.use_autocommit(self.alias)
        if self.alias not in _with_table:
            if _store.lacks_table(self.alias):
                return []
            _with_table.add(self.alias)
        places = super().in_lanes(lanes, last_id, limit)
        # Only a failed write shows a replica, and each timer should not put one in its log.
        return places if places and _store.has_outbox(self.alias) else []
