"""Shows triggered runs that missed their start deadline, which the ledger does not record."""

from itertools import islice

from tocsin import _advice
from tocsin.errors import ApiError
from tocsin.types import Job
lazy from tocsin.client import Client

RUNS_READ = 1_000  # of the newest cancelled runs
_REASON = "start deadline passed"


def missed_deadline_fields(client: Client, job: Job, *, stale: bool) -> list[tuple[str, str]]:
    if job.start_deadline is None:
        return []
    try:
        with client._optional():
            runs = client.list_runs(job.name, "state=CANCELLED cause=TRIGGER", stale_ok=stale)
            cancelled = list(islice(runs, RUNS_READ))
    except ApiError:  # The job is still worth showing.
        return []
    wanted = (run for run in cancelled if not (run.superseded or run.key_cancelled))
    missed = [run for run in wanted if run.state_reason == _REASON]
    if not missed:
        return []
    count = "at least " * (len(cancelled) == RUNS_READ) + _advice.counted(
        len(missed), "triggered run"
    )
    return [("missed deadline", f"{count}; for the newest: tocsin run retry {missed[0].name}")]
