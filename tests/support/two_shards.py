"""Runs a test of the API a second time, on two shards.

The test calls home's ports. `default` is in shard 1, and new namespaces go to each shard in turn.
`cluster.servers` are those of shard 1, and so are worker sessions that a test opens by hand.
"""

import itertools

import pytest

from tests.support import api
from tests.support.shards import Sharded
from tocsin_node.shards.routing import placing, triggers

AWAY = 1
FILES = {
    *(f"service.test_{name}" for name in ("after", "apply_jobs", "bulk", "calendars", "export")),
    *(f"service.test_{name}" for name in ("fence", "jobs", "limits", "queues", "runs")),
    *(f"service.test_trigger_{name}" for name in ("many", "stream")),
    *(f"service.access.test_{name}" for name in ("isolation", "needs", "params", "usage")),
    "service.access.test_single_host",
    "service.access.test_bare_names",
    "service.access.test_team_pause",
    "service.access.test_undone_work",
    "web.test_api",
    "web.test_undone_api",
}
# Single tests of other files.
TESTS = {
    "test_a_revoked_token_passes_on_no_role",
    "test_a_retried_handler_triggers_once_with_the_workers_credential",
    "test_a_new_token_raises_no_other_token_or_session",
    "test_an_earlier_run_starts_only_after_the_advised_release",
    "test_a_watch_does_not_name_the_earlier_run_that_a_run_waits_for",
}
# These keep all their namespaces in shard 1.
TOGETHER = {
    "test_lists_and_watches_show_only_permitted_namespaces": "a tie",
    "test_a_dependency_needs_viewer_on_the_upstream": "a tie",
    "test_another_teams_follower_runs_once_after_either_verb": "a tie",
    "test_a_follower_that_gave_up_is_repaired_only_by_its_own_team": "a tie",
    "test_a_team_sees_only_its_own_namespaces_and_runs": "limits apply per shard",
    "test_namespaces_at_a_limit_come_first_and_are_those_that_are_rejected": "limits, too",
    "test_a_lease_belongs_to_its_principal": "its worker sessions are opened by hand",
}
# These are not run on two shards. Neither are tests of leaders and followers, which use `three`.
ONE_SHARD_ONLY = {
    "test_a_run_without_a_lease_does_not_pass": "a tie, through a fence that lives at home",
    "test_a_watch_resumes_where_it_was": "a watch of all shards resumes by time, so may repeat",
    "test_every_frame_of_a_long_watch_can_be_resumed_from": "the same",
    "test_a_watch_resumes_and_ends_with_its_connection": "the same",
}


class _SessionsAway(api.TokenChannel):
    def unary_unary(self, *args, **kwargs):
        """A forwarded call without a deadline gets 10 s, which a busy machine can exceed."""
        call = self.__getattr__("unary_unary")(*args, **kwargs)
        return lambda *a, timeout=None, **k: call(*a, timeout=timeout or 3 * api.DEADLINE_S, **k)

    def stream_stream(self, path, *args, **kwargs):
        call = self._channel.stream_stream(path, *args, **kwargs)
        pin = [("tocsin-shard", str(AWAY))] if path.endswith("/Session") else []
        return lambda *a, metadata=(), **k: call(
            *a, metadata=(*metadata, *self._headers, *pin), **k
        )


class TwoShards(api.ServerCluster):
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

    async def leader(self):
        await self.sharded.leader()
        return await super().leader()

    async def stop_node(self, node_id):
        for shard in self.sharded.shards.values():
            await shard.stop_node(node_id)


def pytest_generate_tests(metafunc):
    file, name = metafunc.module.__name__.removeprefix("tests."), metafunc.function.__name__
    has_one_node = "tmp_path" in metafunc.fixturenames and "three" not in metafunc.fixturenames
    if (file in FILES or name in TESTS) and has_one_node and name not in ONE_SHARD_ONLY:
        layouts = ["one-shard", pytest.param("two-shards", marks=pytest.mark.slow)]
        metafunc.parametrize("layout", layouts, indirect=True)


@pytest.fixture(autouse=True)
def layout(request, monkeypatch):
    """Decides what `tests.support.api.running` starts."""
    if getattr(request, "param", "") == "two-shards":
        turns = itertools.cycle([AWAY] if request.function.__name__ in TOGETHER else [AWAY, 0])
        monkeypatch.setattr(api, "ServerCluster", TwoShards)
        monkeypatch.setattr(api, "TokenChannel", _SessionsAway)
        monkeypatch.setattr(placing, "least_loaded", lambda state, loads: next(turns))
        monkeypatch.setattr(triggers, "ANSWER_WITHIN_S", api.DEADLINE_S)
