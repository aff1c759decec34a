"""How a run accepts, keeps and drops its list of parts."""

import uuid

import pytest

from tests.support import transfers
from tests.support.machine import NAME, Machine
from tocsin import _parts
from tocsin.v1 import worker_pb2
from tocsin_node.core import batch, schemas, shares
from tocsin_node.core import command as c
from tocsin_node.core.model import CHILDREN_MAX, LISTING, ByteLimits, FanOut
from tocsin_node.core.result import Reason
from tocsin_node.core.rules.fan_out import listings
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.snapshot import restore, snapshot
from tocsin_node.core.store.runs import retire_run
from tocsin_node.leader.dispatch import features
from tocsin_node.service.workers._reports import commands_of

LISTED = FanOut(1, (LISTING,))


class Listing(Machine):
    """A started parent, whose listing is leased."""

    def __init__(self, fan_out=LISTED, schema=11, **job):
        super().__init__()
        self.done(c.UseSchema(schema))
        self.create(every_s=0, fan_out=fan_out, **job)
        self.name = self.trigger().name
        self.advance()
        self.listing = f"{self.name}@_list"
        self.token = self.grant(self.listing)

    @property
    def parent(self):
        return self.state.runs[self.name]

    def advance(self):
        """Returns the parts that then wait."""
        self.done(c.AdvanceParent(self.name))
        return [name.partition("@")[2] for name in self.state.waiting]

    def report(self, *names):
        return self.one(list_report(self.listing, self.token, names))

    def end(self, part, *, fails=False):
        run = f"{self.name}@{part}"
        if fails:
            self.fail(run, self.grant(run), retryable=False)
        else:
            self.succeed(run, self.grant(run))

    def retry(self):
        (refusal,) = self.done(c.RetryRuns(self.request(), (self.name,)))
        return refusal


def list_report(run, token, names, **fields):
    frame = worker_pb2.Completions()
    frame.items.add(lease={"run": run, "fencing_token": token}, parts={"names": names}, **fields)
    (command,) = commands_of(frame, result_bytes_max=1)
    return command


@pytest.fixture
def m():
    return Listing()


@pytest.fixture
def failed(m):
    m.report("ann", "bob", "ann")
    m.advance()
    m.end("ann")
    m.end("bob", fails=True)
    assert m.state.usage.payloads.total == len("ann bob")
    return m


def test_the_node_and_the_client_agree():
    own = LISTING, listings.INVALID, features.LISTED_PARTS, CHILDREN_MAX
    assert own == (_parts.LISTING, _parts.INVALID, _parts.FEATURE, _parts.NAMES_MAX)


def test_a_list_is_accepted_once_and_only_under_the_live_lease(m):
    m.done(c.Expire(m.listing, m.token))
    m.now_ms += 60_000
    live = m.grant(m.listing)
    assert m.report("stale").reason is Reason.FENCED
    m.token = live
    m.report("b", "a")
    assert m.report("other").repeated
    assert m.advance() == ["b", "a"]
    assert not m.state.runs[f"{m.name}@a"].origin.parts


@pytest.mark.parametrize(
    ("names", "words"),
    [
        (["a", "b c"], "item 2, 'b c'"),
        (["_list"], "item 1"),
        ([""], "item 1"),
        (list(map(str, range(10_001))), "10,000 names"),
        (["a"] * 10_001 + ["b"], "each name once"),
        ([f"{n:0128}" for n in range(4_097)], "512 KiB"),
    ],
)
def test_the_leader_fails_an_invalid_list(m, names, words):
    assert words in m.report(*names).value.attempts[-1].error_message
    assert m.parent.state == "FAILED"
    assert "no parts were listed; _list: parts-invalid" in m.parent.reason
    assert m.retry() is None
    assert m.advance() == ["_list"]


def test_a_plain_result_fails_a_listing(m):
    m.succeed(m.listing, m.token)
    assert m.parent.state == "FAILED"


def test_a_list_fails_any_other_run(m):
    m.report("a")
    m.advance()
    part = f"{m.name}@a"
    assert m.done(list_report(part, m.grant(part), ["b"])).state == "FAILED"


def test_a_cancelled_parent_discards_the_list(m):
    m.done(c.CancelRuns(m.request(), (m.name,), ""))
    m.report("a")
    assert (m.parent.state, m.state.usage.payloads.total) == ("CANCELLED", 0)
    m.retry()
    assert m.advance() == ["_list"]


def test_a_full_limit_on_payloads_costs_one_attempt(m):
    m.done(c.SetByteLimits(ByteLimits(payloads=10)))
    listing = m.report("a" * 100).value
    assert (listing.state, listing.reason) == ("RETRY_WAIT", "parts-over-quota")
    assert m.report("a" * 100).repeated
    m.now_ms += 60_000
    m.token = m.grant(m.listing)
    m.report("a")
    assert m.advance() == ["a"]


@pytest.mark.parametrize("names", [(), ("a",), ("a", "a")])
def test_a_list_below_min_parts_costs_one_attempt_and_starts_nothing(names):
    m = Listing(FanOut(1, (LISTING,), min_parts=2), schema=12)
    listing = m.report(*names).value
    assert (listing.state, listing.reason) == ("RETRY_WAIT", "parts-too-few")
    assert m.report(*names).repeated
    assert m.parent.lacks_list
    m.now_ms += 60_000
    m.token = m.grant(m.listing)
    m.report("a", "b")
    assert m.advance() == ["a", "b"]


@pytest.mark.parametrize(
    ("schema", "details", "has_warning"),
    [
        (12, {"output": "no route"}, True),
        (11, {"output": "no route"}, False),
        (12, {"process": {"peak_memory_bytes": 1}}, False),
    ],
)
def test_only_output_makes_an_empty_list_a_warning(schema, details, has_warning):
    m = Listing(schema=schema)
    m.done(list_report(m.listing, m.token, [], details=details))
    m.state = restore(snapshot(m.state))
    assert (m.parent.state, m.parent.stage.family.has_warning) == ("SUCCEEDED", has_warning)
    assert (m.parent.reason == "no parts") != has_warning


@pytest.mark.parametrize("carry", [transfers.move, lambda state: restore(snapshot(state))])
def test_a_list_survives_until_its_run_succeeds(failed, carry):
    failed.state = carry(failed.state)
    failed.retry()
    assert failed.advance() == ["bob"]
    failed.end("bob")
    assert (failed.parent.state, failed.state.usage.payloads.total) == ("SUCCEEDED", 0)


def test_a_long_list_moves_between_shards(m):
    names = [str(uuid.UUID(int=n)) for n in range(10_000)]
    m.report(*names)
    m.state = transfers.move(m.state)
    assert m.advance() == names[:500]


def test_the_longest_lists_of_one_frame_each_get_a_raft_command(m):
    report = list_report(m.listing, m.token, [f"{n:0128}" for n in range(4_096)])
    payloads = batch.pack([report] * 3, trim=False)
    assert [_parts.BYTES_MAX < len(each) < 1 << 20 for each in payloads] == [True] * 3


def test_the_age_limit_erases_the_list(failed):
    failed.now_ms += failed.state.limits.run_retention_ms + 1
    failed.apply()
    assert b"ann" not in snapshot(failed.state)
    assert (failed.parent.origin.parts, failed.state.usage.payloads.total) == ("", 0)
    assert failed.retry() is Reason.RUN_ERASED


def test_evicting_a_parent_frees_its_list(failed):
    retire_run(failed.state, failed.name)
    assert failed.state.usage.payloads.total == 0


def fail_a_list(m, name):
    """Triggers a run whose only part fails."""
    m.name = m.trigger().name
    m.advance()
    m.listing = f"{m.name}@_list"
    m.token = m.grant(m.listing)
    m.report(name)
    assert m.advance() == [name]
    m.end(name, fails=True)
    return m.name


def payloads_held(state):
    return capacity.share(state, shares.PAYLOADS, NAME.partition("/")[0]).held


@pytest.mark.parametrize("carry", [transfers.move, lambda state: restore(snapshot(state))])
def test_a_list_counts_as_a_payload_only_while_its_run_is_unfinished(failed, carry):
    assert payloads_held(failed.state) == len("ann bob")
    failed.done(c.UseSchema(schemas.UNCOUNTED_LISTS))
    assert payloads_held(failed.state) == 0
    failed.state = carry(failed.state)
    assert payloads_held(failed.state) == 0
    failed.retry()
    assert payloads_held(failed.state) == len("ann bob")
    failed.done(c.CancelRuns(failed.request(), (failed.name,), ""))
    assert (failed.parent.state, payloads_held(failed.state)) == ("CANCELLED", 0)


@pytest.mark.parametrize("keep_runs", [0, 50])
def test_the_lists_of_finished_runs_refuse_no_new_list_and_stay_bounded(keep_runs):
    m = Listing(keep_runs=keep_runs)
    m.done(c.UseSchema(schemas.UNCOUNTED_LISTS))
    m.report()
    m.done(c.SetByteLimits(ByteLimits(payloads=1_000)))
    newest = [fail_a_list(m, f"{number:0100}") for number in range(30)][-1]
    assert sum(len(run.origin.parts) for run in m.state.runs.values()) <= 2 * 250
    assert m.state.runs[newest].origin.parts
