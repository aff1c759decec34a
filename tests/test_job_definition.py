"""Every job field is in the trait table and survives every conversion.

The fields are read from the proto and from `JobSpec`, so a new one fails here until a sample sets
it and each conversion carries it.
"""

import dataclasses
import re
from pathlib import Path

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from msgspec import Struct, structs

from tests.support.api import config as make_config
from tocsin import Job, _convert
from tocsin._convert.job import definition_of
from tocsin._specs.job_documents import KEYS, read_documents
from tocsin._specs.job_fields import DEFINED_ATTRIBUTES
from tocsin._specs.job_words import document_of, dumped, words_of
from tocsin.cli._json import as_json
from tocsin.cli.job.show import _print_job
from tocsin.client._job_keys import JobFields, JobKeys
from tocsin.v1 import job_pb2
from tocsin_node import admission
from tocsin_node.core import command, job_traits, model, snapshot
from tocsin_node.core.job_traits import TRAITS, Trait
from tocsin_node.core.model import JobSpec
from tocsin_node.core.store.jobs import put_job
from tocsin_node.core.store.state import State
from tocsin_node.service._convert import definition
from tocsin_node.service.jobs._apply import Reader

# Together, the samples set every field that a user can set, to a value that is not its default.
# A field that excludes others needs a sample of its own.
SAMPLES = {
    "policies": {
        "schedules": [
            {
                "cron": "30 2 * * *",
                "time_zone": "Europe/Berlin",
                "dst_gap": "DST_GAP_SKIP",
                "dst_fold": "DST_FOLD_BOTH",
                "start_time": "2030-01-01T00:00:00Z",
                "end_time": "2031-01-01T00:00:00Z",
            },
            {"every": "90s"},
            {"at": "2030-06-01T00:00:00Z"},
        ],
        "queue": "reports",
        "payload": "aGk=",
        "content_type": "text/plain",
        "attempt_timeout": "71s",
        "lease_duration": "72s",
        "priority": 7,
        "overlap_policy": "OVERLAP_POLICY_ALLOW",
        "misfire_policy": "MISFIRE_POLICY_ALL",
        "misfire_grace": "73s",
        "catchup_limit": 11,
        "jitter": "74s",
        "max_runs": 12,
        "keep_runs": 7,
        "uncounted_drains": 4,
        "finish_within": "79s",
        "pause_after_failures": 6,
        "start_paused": True,
        "latest_only": False,
        "must_succeed_within": "75s",
        "start_deadline": "76s",
        "max_concurrent_runs": 13,
        "concurrency_key": "db",
        "max_concurrent_per_key": 14,
        "rate": "17/2s",
        "description": "Sends the report.",
    },
    "retries": {
        "retry_policy": {
            "max_attempts": 15,
            "initial_backoff": "77s",
            "backoff_multiplier": 1.5,
            "max_backoff": "78s",
            "non_retryable_errors": ["Fatal"],
        }
    },
    "params": {
        "params": [
            {
                "name": "pages",
                "type": "PARAM_TYPE_INTEGER",
                "default": "2",
                "choices": ["1", "2"],
                "minimum": 1,
                "maximum": 9,
                "description": "How many.",
            }
        ]
    },
    "parts": {"parts": {"count": 16}, "max_parallel": 4, "tolerate": 2, "stop_on_failure": True},
    "listed parts": {"parts": {"names": ["_list"]}, "min_parts": 3},
    "named parts": {"parts": {"names": ["eu", "2024"]}},
    "hosts": {"each_host": {"labels": {"role": "web"}}, "host_wait": "81s", "jitter": "82s"},
    "fixed delay": {"fixed_delay": "83s", "overlap_policy": "OVERLAP_POLICY_PER_KEY"},
    "in order": {
        "params": [{"name": "account", "type": "PARAM_TYPE_INTEGER"}],
        "concurrency_key": "account-{{param.account}}",
        "overlap_policy": "OVERLAP_POLICY_IN_ORDER",
        "hold_key": False,
    },
    "labels": {"labels": {"team": "pay"}},
    "day zone": {"day_zone": "Asia/Tokyo"},
    "after": {"after": [{"job": "team/first", "condition": "AFTER_CONDITION_ANY"}]},
    "needs": {
        "schedules": [{"every": "90s"}],
        "needs": [
            {
                "job": "team/first",
                "only_last": True,
                "offset": "-80s",
                "ignore_skipped": True,
                "fail_fast": True,
            }
        ],
        "needs_timeout": "81s",
    },
    "by day": {
        "schedules": [{"every": "90s"}],
        "needs": [{"job": "team/first", "same_day": True}],
        "needs_timeout": "81s",
        "params": [
            {"name": "day", "type": "PARAM_TYPE_DATE", "today_zone": "Asia/Tokyo"},
            {"name": "eve", "type": "PARAM_TYPE_DATE", "today_zone": "UTC", "yesterday": True},
        ],
    },
    "calendars": {"exclusions": ["team/holidays"], "on_excluded": "ON_EXCLUDED_NEXT"},
    "notify": {
        "notify": {
            "events": ["EVENT_KIND_RECOVERED", "EVENT_KIND_SUCCEEDED"],
            "only_with_output": True,
            "include_output": True,
            "labels": {"severity": "page"},
            "include_labels": True,
            "jobs": ["team/first"],
            "after_failures": 3,
            "summary": "79s",
        }
    },
    "all namespaces": {"name": "admin/all", "notify": {"all_namespaces": True}},
}

# Parts of a stored definition that the leader fills in after it has read the job.
PLANNED = {"calendars", "inferred.reason", "merges_days"} | {
    f"schedules.{name}"
    for name in ("rules", "decided_s", "late_s", "mark_s", "decided_by", "moves")
}

NAME = "team/job"
PROTO = (Path(__file__).parents[1] / "proto/tocsin/v1/job.proto").read_text()
OUTPUT_ONLY = set(
    re.findall(
        r"// Output only\..*\n(?: *//.*\n)*.* (\w+) = \d+",
        re.search(r"(?ms)^message Job \{.*?^\}", PROTO)[0],
    )
)
FIELDS = job_pb2.Job.DESCRIPTOR.fields_by_name
# An edit sends these back; see tests/features/test_inferred_settings.py.
SENT_BACK = {"etag", "inferred", "has_earlier_defaults"}
DEFINED = set(FIELDS) - OUTPUT_ONLY - SENT_BACK - {"name"}


def message_of(fields):
    return json_format.ParseDict({"name": NAME, "handler": "h", **fields}, job_pb2.Job())


@pytest.fixture(params=SAMPLES)
def sample(request):
    return message_of(SAMPLES[request.param])


@pytest.fixture(scope="module")
def config(tmp_path_factory):
    return make_config(tmp_path_factory.mktemp("config"))


def admitted(message, config):
    faults = admission.Violations()
    spec = admission.job_spec(message, faults, config)
    assert faults.found == []
    return spec


def is_nested(field):
    kind = field.message_type
    return kind and kind.file.package == "tocsin.v1" and not kind.GetOptions().map_entry


def paths_of(field):
    """The dotted names of a field's leaves."""
    if not is_nested(field):
        return {field.name}
    return {f"{field.name}.{path}" for each in field.message_type.fields for path in paths_of(each)}


def leaves(value, path=""):
    """Pairs of dotted name and value: all of a record, and those that are set in a message."""
    if isinstance(value, Struct):
        parts = structs.asdict(value).items()
    elif isinstance(value, Message):
        return leaves(json_format.MessageToDict(value, preserving_proto_field_name=True))
    elif isinstance(value, dict) and not path.endswith("labels"):
        parts = value.items()
    elif isinstance(value, list | tuple) and value and isinstance(value[0], dict | Struct):
        return set().union(*(leaves(item, path) for item in value))
    else:
        return {(path, repr(value))}
    return set().union(*(leaves(part, f"{path}.{name}".lstrip(".")) for name, part in parts))


def names(pairs):
    return {path for path, _ in pairs}


def test_every_stored_field_has_a_row_of_traits():
    assert set(TRAITS) == set(JobSpec.__struct_fields__)


@pytest.mark.parametrize("name", JobSpec.__struct_fields__)
def test_a_field_has_exactly_the_effects_of_its_traits(name):
    plain = JobSpec("h")
    spec = structs.replace(plain, **{name: object()})
    effects = {
        Trait.EXECUTION: not job_traits.same_execution(plain, spec),
        Trait.LINK: job_traits.has_links(spec),
        Trait.RELATIVE: job_traits.has_relative_names(spec),
        Trait.OWN_PLAN: job_traits.has_own_plan(spec),
        Trait.GATE: job_traits.has_gates(spec),
    }
    assert effects == {trait: trait in TRAITS[name] for trait in Trait}


def test_the_samples_set_every_field_of_the_proto(config):
    usual = leaves(definition(NAME, admitted(message_of({"handler": "other"}), config)))
    changed = set().union(*(leaves(message_of(each)) - usual for each in SAMPLES.values()))
    assert names(changed) - {"name"} == {
        path for name in DEFINED for path in paths_of(FIELDS[name])
    }


def test_admission_sets_every_stored_field(config):
    specs = [admitted(message_of(each), config) for each in SAMPLES.values()]
    found = set().union(*map(leaves, specs))
    blank = JobSpec(
        "",
        schedules=(model.Schedule(model.ScheduleKind.CRON),),
        after=(model.After(""),),
        needs=(model.Need(""),),
        notify=model.Notify(()),
        params=(model.Param(""),),
        fan_out=model.FanOut(),
        inferred=(model.Inferred(""),),
    )
    defaults = leaves(blank) | leaves(JobSpec(""))
    expected = names(leaves(blank)) - PLANNED
    assert names(found - defaults) == expected | {"inferred"}  # That list can be empty.


def test_the_node_returns_what_it_admitted(sample, config):
    assert leaves(sample) <= leaves(definition(sample.name, admitted(sample, config)))


def test_a_batch_admits_what_a_single_request_does(sample, config):
    reader = Reader(config)
    for message in (message_of({}), sample, sample):  # the later ones meet the caches
        assert reader.read(message, "job").spec == admitted(message, config)


def test_the_log_and_snapshots_keep_a_definition(sample, config):
    spec = admitted(sample, config)
    spec = structs.replace(spec, calendars=(1,) * len(spec.exclusions))
    template = structs.replace(spec, payload=b"")
    assert command.decode_definition(command.encode_definition(template)) == template
    state = State()
    state.schema = command.SCHEMA
    for calendar in spec.exclusions:
        state.calendars[calendar] = model.Calendar(calendar, 1, 1, model.CalendarSpec(), 0, 0)
    stored = state.interner.template(spec)
    put_job(state, model.Job(NAME, stored, 1, 1, 0, 0, 0, 0, 0, payload=spec.payload))
    assert snapshot.restore(snapshot.snapshot(state)).jobs[NAME].spec == spec


def test_the_client_has_every_field():
    assert {field.name for field in dataclasses.fields(Job)} == set(FIELDS)
    assert set(JobFields.__annotations__) == DEFINED - {"handler"} | {"etag"}
    assert KEYS - set(JobKeys.__annotations__) == {"job", "handler", "args"}
    assert DEFINED_ATTRIBUTES == DEFINED


def test_a_job_that_is_read_is_like_one_that_is_constructed(sample):
    job = _convert.from_job(sample)
    assert repr(vars(job)) == repr(vars(dataclasses.replace(job)))
    assert job.labels is not _convert.from_job(sample).labels


def test_the_client_sends_what_it_read(sample):
    job = _convert.from_job(sample)
    assert leaves(_convert.to_job(job)) == leaves(sample)
    batched = job_pb2.Job.FromString(definition_of(job))
    batched.name, batched.payload = job.name, job.payload
    assert leaves(batched) == leaves(sample)


@pytest.mark.parametrize("name", sorted(OUTPUT_ONLY))
def test_the_client_reads_a_field_that_the_cluster_sets(name):
    message, field = message_of({"last_run": "x"} if name == "last_run_state" else {}), FIELDS[name]
    before = getattr(_convert.from_job(message), name)
    value = getattr(message, name)
    if isinstance(value, Message):
        value.SetInParent()
    elif hasattr(value, "append"):
        value.add() if field.message_type else value.append(
            "x" if field.type == field.TYPE_STRING else 1
        )
    else:
        setattr(message, name, type(value)(1))
    assert getattr(_convert.from_job(message), name) != before


def test_json_output_has_every_field(sample):
    shown = as_json(_convert.from_job(sample)) | {"payload": "aGk=" if sample.payload else ""}
    assert leaves(json_format.ParseDict(shown, job_pb2.Job())) == leaves(sample)


def test_an_exported_job_file_means_the_same(sample):
    (document,) = read_documents({"file": dumped(document_of(_convert.from_job(sample)))})
    assert leaves(_convert.to_job(document.job)) == leaves(sample)


def test_diff_shows_every_field(sample):
    job, blank = _convert.from_job(sample), Job(name=NAME, handler="other")
    for name in DEFINED & {field.name for field, _ in sample.ListFields()}:
        without = dataclasses.replace(job, **{name: getattr(blank, name)})
        assert words_of(without) != words_of(job), name


def with_one_field_removed(value):
    """Yields the dotted name of each field of a sample, at any depth, and the sample without it."""
    if isinstance(value, list):
        for index, item in enumerate(value):
            for path, rest in with_one_field_removed(item):
                yield path, [*value[:index], rest, *value[index + 1 :]]
    elif isinstance(value, dict):
        # A schedule is invalid without its kind, and a default of today without its type.
        required = {"type"} if "today_zone" in value else {"cron", "every", "at"}
        if "yesterday" in value:
            required.add("today_zone")
        for name in value.keys() - required:
            yield name, {key: part for key, part in value.items() if key != name}
            for path, rest in with_one_field_removed(value[name]):
                yield f"{name}.{path}", value | {name: rest}


@pytest.mark.parametrize("name", SAMPLES)
def test_job_get_shows_every_field(name, config, capsys):
    def printed(fields):
        message = definition(NAME, admitted(message_of({}), config))  # the cluster's defaults
        message.MergeFrom(message_of(fields))
        _print_job(_convert.from_job(message), priority_cap=None, errors=())
        return capsys.readouterr().out

    fields = SAMPLES[name] | {"handler": "other"}
    whole = printed(fields)
    hidden = [path for path, rest in with_one_field_removed(fields) if printed(rest) == whole]
    assert not hidden, f"job get does not show {sorted(hidden)}"
