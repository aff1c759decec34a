"""Timers of several shards, by due time."""

from tests.support.spanning import fill, move, names, spread, user


async def test_pages_are_merged_and_outlast_a_move(tmp_path):
    async with spread(tmp_path) as cluster:
        caller = user(cluster)
        jobs, _ = await fill(caller)
        triggers = [
            {"name": name, "delay": {"seconds": 3_600 * (1 + at * 7 % len(jobs))}}
            for at, name in enumerate(jobs)
        ]
        runs = [each.run for each in (await caller.call("TriggerJobs", triggers=triggers)).results]
        runs.sort(key=lambda run: run.due_time.seconds)
        request = {"filter": "sort=due", "page_size": 4, "with_archived": True}
        first = await caller.call("ListRuns", **request)
        await move(cluster, "a", 2)
        rest = await names(caller, "ListRuns", "runs", token=first.next_page_token, **request)
        assert [run.name for run in first.runs] + rest == [run.name for run in runs]
