from types import SimpleNamespace

from tocsin._transport.retry import Failure
from tocsin.worker._connection import Connection


def test_a_worker_redials_quickly_while_its_newest_leases_can_still_be_confirmed():
    now = 0.0
    connection = Connection(
        SimpleNamespace(take_hint=lambda *_: None), lambda: now, 0, lambda: True
    )
    failure = Failure(node="n1", address="a:1", code="UNAVAILABLE", reason="NO_LEADER", message="")
    connection._welcomed = True
    connection.failed(failure)
    connection._welcomed = False
    assert max(connection.failed(failure) for _ in range(10)) == 0.2
    now = 2.1
    assert connection.failed(failure) > 0.2
