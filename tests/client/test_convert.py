"""Every public type is read from its message without losing or mixing up a field."""

import dataclasses
import importlib
import itertools
import typing

import pytest

from tocsin import _convert, access, calendar, diagnostics, shards, types
from tocsin._convert.common import is_repeated
from tocsin.cli import _json
from tocsin.v1 import access_pb2, calendar_pb2, cluster_pb2, job_pb2, run_pb2, shard_pb2

MESSAGES = _json.MESSAGES | {
    access.Binding: access_pb2.Binding,
    access.Issuer: access_pb2.Issuer,
    calendar.CalendarApplied: calendar_pb2.UpdateCalendarResponse,
    diagnostics.ArchiveStatus: cluster_pb2.ArchiveStatus,
    diagnostics.Caveat: job_pb2.Caveat,
    diagnostics.DiskProbe: cluster_pb2.DiskProbe,
    diagnostics.ExpiringToken: cluster_pb2.ExpiringToken,
    diagnostics.NodeDiagnostics: cluster_pb2.GetDiagnosticsResponse,
    diagnostics.Outlook: job_pb2.Outlook,
    diagnostics.ProblemGroup: job_pb2.ProblemGroup,
    diagnostics.SetupWarning: job_pb2.SetupWarning,
    diagnostics.StateDigest: cluster_pb2.StateDigest,
    types.ArchiveReach: run_pb2.ArchiveReach,
    types.Chain: run_pb2.Chain,
    types.ChainStep: run_pb2.ChainStep,
    types.Losses: job_pb2.Losses,
}
# `tests/test_job_definition.py` covers the fields of a job, of which a change holds two.
READ = [kind for kind in MESSAGES if kind not in (types.Job, types.JobChange)]
# These have no message with the same fields.
BUILT_BY_HAND = {
    *(access.AccessPolicy, access.IssuedToken, types.Applied, types.Backup, types.ExportPage),
    *(types.ItemResult, types.JobResult, types.Need, types.RunChanges, types.Trigger),
    types.WideChange,
    types.Dismissed,
    types.Reconciliation,
    *(types.UndoneWork, types.FailureCauses, types.FailureCause, types.FailureExample),
    types.HandledJob,
}
each_type = pytest.mark.parametrize("kind", READ, ids=lambda kind: kind.__name__)


def fill(message, numbers, depth=0):
    """Sets every field to a value that no other field has, where its type allows."""
    for field in message.DESCRIPTOR.fields:
        target, kind = getattr(message, field.name), field.message_type
        if kind and kind.GetOptions().map_entry:
            key, value = kind.fields
            target.update({scalar(key, numbers): scalar(value, numbers) for _ in range(5)})
        elif kind is message.DESCRIPTOR and depth >= 2:
            continue  # A message that contains its own type must end somewhere.
        elif kind and depth < 4:
            for each in [target.add(), target.add()] if is_repeated(field) else [target]:
                if kind.full_name.startswith("google."):
                    each.seconds, each.nanos = next(numbers), 5_000
                else:
                    fill(each, numbers, depth + 1)
        elif kind and kind.full_name.startswith("google."):
            (target.add() if is_repeated(field) else target).seconds = next(numbers)
        elif not kind and is_repeated(field):
            target.extend([scalar(field, numbers), scalar(field, numbers)])
        elif not kind:
            setattr(message, field.name, scalar(field, numbers))
    return message


def scalar(field, numbers):
    number = next(numbers)
    if field.enum_type:
        return field.enum_type.values[number % len(field.enum_type.values)].number
    kind = type(field.default_value) if not is_repeated(field) else int
    if field.type == field.TYPE_STRING:
        return f"text{number}"
    return {bool: number % 2 == 0, bytes: b"%d" % number}.get(kind, number)


def convert(kind, message):
    return _convert.from_run(message) if kind is types.Run else _convert.read(kind, message)


def test_every_public_type_is_listed():
    names = ("access", "calendar", "diagnostics", "graph", "shards", "types", "usage")
    public = {
        value
        for module in (importlib.import_module(f"tocsin.{name}") for name in names)
        for name in getattr(module, "__all__", vars(module))
        if dataclasses.is_dataclass(value := getattr(module, name))
    }
    assert public == MESSAGES.keys() | BUILT_BY_HAND


@each_type
@pytest.mark.parametrize("first", [1, 2])  # so that each boolean is both true and false
def test_writing_a_value_back_gives_its_message(kind, first, monkeypatch):
    monkeypatch.setattr(_json, "MESSAGES", MESSAGES)
    message = fill(MESSAGES[kind](), itertools.count(first))
    if kind is access.Token:
        message.id = message.sha256[:16]  # derived, not read
    assert _json._filled(convert(kind, message)) == message


@each_type
def test_only_optional_fields_of_an_empty_message_are_none(kind):
    value = convert(kind, MESSAGES[kind]())
    hints = typing.get_type_hints(kind)
    optional = {name for name, hint in hints.items() if type(None) in typing.get_args(hint)}
    assert {name for name, each in vars(value).items() if each is None} == optional


def test_lists_become_tuples_and_maps_are_sorted():
    message = shard_pb2.Move(namespaces=["b", "a"], ties=dict.fromkeys("hgfedcba", ""))
    move = _convert.read(shards.Move, message)
    assert move.namespaces == ("b", "a")
    assert list(move.ties) == list("abcdefgh")


def test_a_zero_that_is_set_is_not_none():
    message = access_pb2.NamespacePolicy(max_priority=0)
    assert _convert.read(access.NamespacePolicy, message).max_priority == 0


def test_an_enum_value_from_a_newer_node_is_unknown():
    assert _convert.read(types.Event, run_pb2.Event(kind=999)).kind is types.EventKind.UNKNOWN
