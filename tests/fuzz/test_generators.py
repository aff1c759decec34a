"""The fuzzer generates every job field and command, and reports what it has reached."""

import random
import re
from pathlib import Path
from typing import get_args

from msgspec import Struct, structs

from tests.fuzz import history, options, order
from tests.fuzz.log import Observer
from tests.fuzz.reach import Reach
from tests.support.machine import NAME, Machine
from tocsin_node.core import command as c
from tocsin_node.core.model import JobSpec, Overlap
from tocsin_node.core.snapshot import restore, snapshot

# The commands that no action names, because it takes them from the leader's own code.
PLANNED = {
    "leader.advance_operations": "BackfillRuns RepairTimes RerunTimes ReplanJob ReplanZones",
    "leader.follow_edits": "FollowEdit",
    "leader.split_periods": "SplitPeriod",
    "leader._next_times": "ContinueRepair",
}


def job_fields():
    for field in structs.fields(JobSpec):
        hints = [field.type]
        for hint in hints:
            hints.extend(get_args(hint))
        records = [each for each in hints if isinstance(each, type(Struct))]
        if records and field.name not in options.VALUES:
            yield from (f"{field.name}.{name}" for name in records[0].__struct_fields__)
        else:
            yield field.name


def test_every_job_field_is_an_option_or_has_a_reason():
    omitted = " ".join(options.OMITTED.values()).split()
    assert sorted([*options.VALUES, *omitted]) == sorted(job_fields())


def test_every_option_gives_a_valid_job_and_is_no_default():
    assert options.of(options.spec(random.Random(0), [], "a")) == ()
    for name in options.OPTIONS:
        assert name in options.of(options.spec(random.Random(0), [name], "a"))


def test_every_command_has_an_action():
    """test_state_machine.py checks, more slowly, that each also takes effect."""
    here = Path(__file__).parent
    paths = [*here.glob("*.py"), here.parent / "release/mixed_history.py"]
    source = "".join(path.read_text() for path in paths if not path.name.startswith("test_"))
    named = {*re.findall(r"\bc\.(\w+)", source), *" ".join(PLANNED.values()).split()}
    assert {each.__name__ for each in get_args(c.AnyCommand)} - named == set()


def test_a_pair_counts_once_a_run_is_granted_and_accumulates_in_a_file(tmp_path):
    m, first, second = Machine(), Reach(), Reach()
    m.create(every_s=0, priority=9, overlap=Overlap.ALLOW)
    run = m.trigger()
    first.note(m.state)
    assert not first.pairs
    m.grant(run.name)
    first.note(m.state)
    for each in first, second:
        each.merge(tmp_path / "reach.json")
    assert second.pairs == {("overlap=allow", "priority")}


def test_two_requests_with_one_id_have_different_digests():
    s, keys = history.Cluster(0, Observer()).home, []
    for _ in range(2):
        s.rng.seed(1)
        keys.append(s.key())
    assert keys[0].id == keys[1].id
    assert keys[0].digest != keys[1].digest


def test_the_second_replica_has_the_opposite_order():
    m = Machine()
    m.done(c.UseSchema(c.SCHEMA))
    m.create(every_s=0, overlap=Overlap.ALLOW)
    names = [m.trigger().name for _ in range(3)]
    for name in names:
        m.grant(name)
    order.oppose(m.state, other := restore(snapshot(m.state)))
    own = other.run_indexes[NAME]
    assert list(own.keyless) == list(own.active) == list(other.leases) == names[::-1]
    assert list(own.runs) == names
