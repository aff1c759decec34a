"""The scenario in which workers are too busy to start most of the runs that they are assigned."""

from collections import Counter
from collections.abc import Iterator

from tocsin import Job, OverlapPolicy, RetryPolicy, RunState
from tocsin_node.verify import blocking_worker
from tocsin_node.verify.drill import Drill
from tocsin_node.verify.history import History

RUNS = 200
WORKERS = tuple(f"blocking-{number}" for number in range(1, 7))
BLOCKS_MS = (0, 100, 500, 1_500, 1_500, 5_000)
JOBS = {"one-attempt": RetryPolicy(max_attempts=1), "default-attempts": RetryPolicy()}
PATIENCE_S = 300.0


async def block_handlers(drill: Drill) -> None:
    cluster, client = drill.cluster, drill.cluster.client
    for name, retry in JOBS.items():
        job = Job(
            name=name,
            handler=blocking_worker.HANDLER,
            overlap_policy=OverlapPolicy.ALLOW,
            retry_policy=retry,
        )
        await client.create_job(job)
    for name in list(JOBS) * (RUNS // len(JOBS)):
        await client.trigger(name, payload=Job.json(work_ms=drill.random.choice(BLOCKS_MS)))
    drill.say(f"starting {len(WORKERS)} workers for {RUNS} runs that block their event loops")
    for worker in WORKERS:
        arguments = cluster.address, str(cluster.target_file), worker
        cluster.start(worker, ["-m", blocking_worker.__name__, *arguments])

    async def have_ended() -> bool:
        runs = [run async for run in client.list_runs(drill.namespace)]
        return all(run.state.is_final for run in runs if run.handler == blocking_worker.HANDLER)

    await cluster.until("every blocking run has ended", have_ended, PATIENCE_S, every_s=2)


def each_ran_once(drill: Drill, history: History) -> Iterator[str]:
    """Checks that every run succeeded, with one attempt and one call of its handler."""
    runs = [run for run in history.runs if run.handler == blocking_worker.HANDLER]
    calls = Counter(each.run for each in history.executions)
    if len(runs) != RUNS:
        yield f"{RUNS} runs were triggered, but the cluster lists {len(runs)}"
    for run in runs:
        if (run.state, run.attempt_count, calls[run.name]) != (RunState.SUCCEEDED, 1, 1):
            yield (
                f"{run.name} is {run.state} after {run.attempt_count} attempts"
                f" and {calls[run.name]} handler calls"
            )
