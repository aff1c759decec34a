"""Cached validation gives the same definitions and errors as validating each job alone."""

import random

from msgspec.structs import replace

from tests.support.leader import Node, virtual
from tocsin.v1 import job_pb2
from tocsin_node.admission import Violations
from tocsin_node.admission.jobs import SpecReader, job_spec

CHOICES = {
    "name": ["a/j", "b/j"],
    "handler": ["h", "g", "h", "not valid"],
    "queue": ["", "q", "r", "not valid"],
    "payload": [b"", b"x", b"y", bytes(300_000)],
    "labels": [{}, {"a": "1", "b": "2"}, {"a": "3"}, {"a=": "1"}],
    "schedules": [[], [{"cron": "0 * * * *"}], [{"cron": "1 * * * *"}], [{"cron": "never"}]],
    "priority": [None, 0, 3, 11],
    "exclusions": [[], [], ["holidays"]],
    "notify": [None, None, {"jobs": ["other"]}],
}


@virtual
async def test_the_cache_changes_no_result():
    config, chance = Node().replica.config, random.Random(1)
    reader = SpecReader(config)
    for _ in range(2_000):
        job = job_pb2.Job(**{name: chance.choice(values) for name, values in CHOICES.items()})
        alone, cached = Violations(), Violations()
        expected = replace(job_spec(job, alone, config), payload=b"")
        assert reader.read(job, cached, "job") == expected
        assert cached.found == alone.found
