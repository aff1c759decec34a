"""How prefetching is turned off, and the order in which a worker starts what it holds."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from tocsin import Worker
from tocsin.cli import cli
from tocsin.errors import ConfigError
from tocsin.v1 import worker_pb2
from tocsin.worker import Retry
from tocsin.worker._lease import Lease, LeaseTable
from tocsin.worker._link._flow_control import StartWindow
from tocsin.worker._link._prefetch import OVERRUN, Prefetch
from tocsin.worker._link._unstarted import Unstarted


def asks(worker):
    worker.add_handler(f"handler-{len(worker._handlers)}", print)
    return worker._identity().hello([], "", 0).prefetches


def test_the_argument_overrides_the_variable(monkeypatch):
    assert (asks(Worker()), asks(Worker(prefetch=False))) == (True, False)
    monkeypatch.setenv("TOCSIN_PREFETCH", "false")
    assert (asks(Worker()), asks(Worker(prefetch=True))) == (False, True)


def test_a_handler_whose_own_rule_allows_under_three_attempts_is_not_prefetched():
    worker = Worker()
    for attempts in None, 1, 2, 3:
        worker.add_handler(f"up-to-{attempts}".lower(), print, retry=Retry(max_attempts=attempts))
    identity = worker._identity()
    prefetch = Prefetch(8, identity.prefetchable)
    for name in identity.handlers:
        start(prefetch, name)(0.001)
    assert prefetch.handlers == {"up-to-none", "up-to-3"}


def test_invalid_values_are_named(monkeypatch):
    with pytest.raises(ValueError, match="prefetch is 24: expected true, false"):
        Worker(prefetch=24)
    monkeypatch.setenv("TOCSIN_PREFETCH", "many")
    with pytest.raises(ConfigError, match="TOCSIN_PREFETCH is 'many'"):
        asks(Worker())


@pytest.mark.parametrize("kind", ["shell", "http", "run prefetching_app:worker"])
def test_commands_take_the_option(kind, monkeypatch, tmp_path):
    program = "from tocsin import Worker\nworker = Worker()\nworker.add_handler('a', print)\n"
    (tmp_path / "prefetching_app.py").write_text(program)
    monkeypatch.syspath_prepend(tmp_path)
    found = []
    monkeypatch.setattr(Worker, "run", lambda worker: found.append(asks(worker)))
    monkeypatch.setattr("logging.basicConfig", lambda **_: None)
    for options in [], ["--no-prefetch"]:
        result = CliRunner().invoke(cli, ["-e", "127.0.0.1:1", "worker", *kind.split(), *options])
    assert found == [True, False], result.output


def start(prefetch, handler, now=1.0):
    lease = Lease(("a/b/c", 1), 1, 30, 30, now, 30, started=now)
    prefetch.started([(lease, SimpleNamespace(handlers=[handler]), b"", 0)])
    return lambda took: prefetch.ended([(lease, b"")], now + took)


@pytest.mark.parametrize(("took", "depth"), [(0, 100), (0.003, 53), (0.019, 8), (0.021, 0)])
def test_eight_slots_hold_20_ms_of_work(took, depth):
    prefetch = Prefetch(8, ["a", "b"])
    assert prefetch.depth(1.0) == 0
    start(prefetch, "a")(took)
    assert prefetch.depth(2.0) == depth


def test_none_is_held_beside_an_unknown_or_overrunning_attempt():
    prefetch = Prefetch(8, ["a", "b"])
    start(prefetch, "a")(0.001)
    end = start(prefetch, "b")
    assert prefetch.depth(1.0) == 0
    end(5)
    start(prefetch, "a", now=7.0)
    assert (prefetch.depth(7.0), prefetch.depth(7.0 + OVERRUN)) == (100, 0)
    assert prefetch.handlers == {"a"}


def test_a_handler_is_judged_by_its_recent_attempts():
    prefetch, is_short = Prefetch(8, ["a", "b"]), []
    for took in [0.001] * 100 + [3_600] + [0.001] * 20:
        start(prefetch, "a")(took)
        is_short.append("a" in prefetch.handlers)
    assert (is_short[99], is_short[100], is_short[-1]) == (True, False, True)


def test_a_slot_is_kept_for_an_unconfirmed_run_that_was_sent_for_it():
    table = LeaseTable()
    table.proven(0.0)
    unstarted = Unstarted(table, StartWindow(2), lambda: 0.0)
    for token in 1, 2, 3:
        frame = worker_pb2.Assignments(prefetched=token > 1)
        lease = {"run": f"a/b/{token}", "fencing_token": token}
        frame.items.add(lease=lease, lease_duration={"seconds": 30})
        list(unstarted.add(frame, [], pytest.fail, 0.0))

    def starts(tokens, free):
        unstarted.confirm(tokens)
        unstarted.move_confirmed()
        return [lease.token for lease in unstarted.start(free, 0.0, pytest.fail)[1]]

    assert starts({2, 3}, free=2) == [2]
    assert starts({1}, free=1) == [1]
    assert starts(set(), free=1) == [3]
