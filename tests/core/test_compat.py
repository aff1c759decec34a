"""Added fields leave the bytes of earlier schemas unchanged."""

from typing import Annotated

import pytest
from msgspec.msgpack import decode, encode

from tocsin_node.core.command import Command, digest
from tocsin_node.core.compat import Since, for_schema, required_schema, trimmed
from tocsin_node.core.model import JobSpec, Record, Schedule, ScheduleKind


class Inner(Record, frozen=True):
    old: int = 0
    five: Annotated[str, Since(5)] = ""
    six: Annotated[tuple[int, ...], Since(6)] = ()


class Outer(Command, frozen=True, tag=999):
    items: tuple[Inner | None, ...]


@pytest.mark.parametrize(
    ("inner", "written", "schema"),
    [(Inner(), [0], 1), (Inner(five="a"), [0, "a"], 5), (Inner(six=(1,)), [0, "", [1]], 6)],
)
def test_added_fields_are_written_only_when_set(inner, written, schema):
    command = Outer((inner, None))
    data = encode(trimmed(command))
    assert data == encode([999, [written, None]])
    assert decode(data, type=Outer) == command
    assert required_schema(command) == schema


def test_a_schema_keeps_its_own_fields():
    assert trimmed(Inner(), 5) == [0, ""]
    assert for_schema(Inner(1, "a", (2,)), 5) == Inner(1, "a")


def test_request_digests_equal_those_of_the_first_release():
    spec = JobSpec("h", schedules=(Schedule(ScheduleKind.CRON, "@daily"),))
    assert digest("CreateJob", spec).hex() == "2e2edc0a8ac2e4dfa95d8a794fa330e7"
