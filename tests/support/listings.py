"""Runs a job with listed parts on an embedded cluster."""

from dataclasses import dataclass

from tocsin import Run
from tocsin.testing import Cluster


@dataclass
class Outcome:
    parent: Run
    listing: Run | None
    parts: dict[str, Run]  # in the order of the list

    @property
    def error(self):
        """The error of the listing, which must have started nothing."""
        assert (self.parent.state, self.parts) == ("FAILED", {})
        return self.listing.attempts[-1].error


async def run_once(worker, *, only=None, **keys):
    """Triggers the job `bill`, which the worker declares unless `keys` define it."""
    async with Cluster.embedded(patience=60) as cluster:
        await cluster.serve(worker)
        if keys:
            await cluster.client.apply_job("bill", retry_initial="1s", max_attempts=2, **keys)
        else:
            await worker.sync_async()
        name = (await cluster.client.trigger("bill", only=only)).name
        await cluster.advance("1m")
        children = [run async for run in cluster.client.list_runs(filter=f"parent={name}")]
        parts = {
            run.part.name: await cluster.client.get_run(run.name)
            for run in sorted(children, key=lambda run: run.part.index)
        }
        return Outcome(await cluster.client.get_run(name), parts.pop("_list", None), parts)
