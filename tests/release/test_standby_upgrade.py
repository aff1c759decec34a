"""Standbys in a rolling upgrade between 0.8.0, which cannot park sessions, and this release."""

from bench.fleet.company import running, source_of, until
from bench.fleet.trial import UNPACED_MAX, Trial
from tests.support.released import V0_8, extract

TEAMS = UNPACED_MAX + 10


async def test_workers_of_both_releases_stand_by_on_nodes_of_both(tmp_path):
    extract(tmp_path, V0_8.commit)
    old = str(tmp_path)
    hold = {"TOCSIN_HOLD_SCHEMA": str(V0_8.schema)}
    async with running(TEAMS, version=old) as company:
        trial = Trial(company, sample=10, busy=10)
        await trial.start(
            {"teams": range(0, TEAMS, 2), "version": ""},
            {"teams": range(1, TEAMS, 2), "version": old},
        )
        await trial.start_long_attempts()

        async def replace(node, version):
            await trial.until_covered()
            company.scratch.environment[node] = source_of(version) | hold
            assert (await trial.fail("stop", node))["waiting"] == 0
            await until(f"{node} exits", lambda: node in company.scratch.dead())
            await company.restart_failed()
            schema = (await company.client.node_diagnostics(node)).supported_schema
            assert (schema == V0_8.schema) == (version == old)

        for version in "", old:
            left = set(company.scratch.node_ids)
            while left:  # The leader goes first, for the most changes of leader.
                leader = (await company.status()).leader_id
                left.remove(node := leader if leader in left else min(left))
                await replace(node, version)
        await trial.until_covered()
        assert await trial.finish() == []
