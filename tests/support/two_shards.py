"""Runs a test of the API a second time, on two shards.

The test calls home's ports. `default` is in shard 1, and new namespaces go to each shard in turn.
`cluster.servers` are those of shard 1, and so are worker sessions that a test opens by hand.
"""

import itertools

import pytest

from tests.support import api
from tests.support.shards import Sharded
from tocsin_node.shards import placing, triggers

AWAY = 1
FILES = {
    *(f"service.test_{name}" for name in ("after", "apply_jobs", "bulk", "calendars", "export")),
    *(f"service.test_{name}" for name in ("fence", "jobs", "limits", "queues", "runs")),
    *(f"service.test_trigger_{name}" for name in ("many", "stream")),
    *(f"service.access.test_{name}" for name in ("isolation", "needs", "params", "usage")),
}
# These keep all their namespaces in shard 1.
TOGETHER = {
    "test_lists_and_watches_show_only_permitted_namespaces": "a tie",
    "test_a_dependency_needs_viewer_on_the_upstream": "a tie",
    "test_a_team_sees_only_its_own_namespaces_and_runs": "limits apply per shard",
    "test_namespaces_at_a_limit_come_first_and_are_those_that_are_rejected": "limits, too",
}
# These are not run on two shards. Neither are tests of leaders and followers, which use `three`.
ONE_SHARD_ONLY = {
    "test_a_run_without_a_lease_does_not_pass": "a tie, through a fence that lives at home",
    "test_a_watch_resumes_where_it_was": "a watch of all shards may repeat runs",
    "test_every_frame_of_a_long_watch_can_be_resumed_from": "the same",
    "test_before_every_member_understands_it_the_new_form_is_not_used": "shards need schema 6",
    "test_a_filter_is_counted_first_and_then_done_in_slices": "reuses a request id across scopes",
    "test_long_errors_for_a_full_batch_fit_in_one_response": "slow, and forwarding allows 10 s",
    "test_many_names_are_several_entries_and_one_request": "slow",
    "test_a_watch_from_before_what_was_dropped_is_told_to_begin_anew": "one shard's revisions",
    "test_the_leader_exports_demand_and_on_request_usage": "reads one process's metrics",
    "test_a_lease_belongs_to_its_principal": "holds an unconfirmed lease, which lasts 2 s",
    "test_a_job_with_many_runs_is_deleted_in_slices": "slow",
    "test_a_wide_change_survives_its_leader": "a leader change",
}


class _SessionsAway(api.TokenChannel):
    def stream_stream(self, path, *args, **kwargs):
        call = self._channel.stream_stream(path, *args, **kwargs)
        pin = [("tocsin-shard", str(AWAY))] if path.endswith("/Session") else []
        return lambda *a, metadata=(), **k: call(
            *a, metadata=(*metadata, *self._headers, *pin), **k
        )


class TwoShards(api.Cluster):
    async def start(self):
        self.sharded = Sharded(self.config)
        await self.sharded.shards[0].start()
        await self.sharded.add_shard()
        await self.sharded.place("default", AWAY)
        self.servers = self.sharded.shards[AWAY].servers
        self.stubs = {node_id: self.connect(node_id) for node_id in self.config.node_ids}
        await self.sharded.leader()

    async def stop(self):
        for stubs in self.stubs.values():
            await stubs.channel.close()
        for shard in self.sharded.shards.values():
            await shard.stop()

    async def stop_node(self, node_id):
        for shard in self.sharded.shards.values():
            await shard.stop_node(node_id)


def pytest_generate_tests(metafunc):
    file, name = metafunc.module.__name__.removeprefix("tests."), metafunc.function.__name__
    has_one_node = "tmp_path" in metafunc.fixturenames and "three" not in metafunc.fixturenames
    if file in FILES and has_one_node and name not in ONE_SHARD_ONLY:
        metafunc.parametrize("layout", ["one-shard", "two-shards"], indirect=True)


@pytest.fixture(autouse=True)
def layout(request, monkeypatch):
    """Decides what `tests.support.api.running` starts."""
    if getattr(request, "param", "") == "two-shards":
        turns = itertools.cycle([AWAY] if request.function.__name__ in TOGETHER else [AWAY, 0])
        monkeypatch.setattr(api, "Cluster", TwoShards)
        monkeypatch.setattr(api, "TokenChannel", _SessionsAway)
        monkeypatch.setattr(placing, "least_loaded", lambda state, loads: next(turns))
        monkeypatch.setattr(triggers, "ANSWER_WITHIN_S", api.DEADLINE_S)
