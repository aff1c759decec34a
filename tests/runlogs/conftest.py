import contextlib

import pytest

from tocsin_node.runlogs.store import Store


@pytest.fixture(autouse=True)
def _closed_stores():
    """Closes every store that a test has opened. SQLite warns about a connection left open."""
    create = Store.__init__
    with contextlib.ExitStack() as stores, pytest.MonkeyPatch.context() as patch:

        def create_and_close_later(store, *arguments, **options):
            create(store, *arguments, **options)
            stores.callback(store.close)

        patch.setattr(Store, "__init__", create_and_close_later)
        yield
