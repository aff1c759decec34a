"""The calls that are timed. Each can be repeated, and leaves the cluster much as it was."""

import contextlib
import json
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from functools import partial

import httpcore
import yaml

from bench.interfaces.shop import JOB, LOGGED, MANY_FAILURES, NAMESPACE
from bench.interfaces.sites import APPLICATION, Site
from tocsin import Client

SYNC = f"job sync {APPLICATION}:worker"
LIST = f"job list {NAMESPACE}/"
EXPORT = f"job export {NAMESPACE}/"
AUDIT = "job audit"
SCRATCH = f"{NAMESPACE}/scratch"
_FINDINGS = (0, 1)  # the exit codes of a command that reports problems

# `{run}` stands for a run that has a log, and `{file}` for a job file that matches its job.
COMMANDS = (
    LIST,
    f"{LIST} -o json",
    f"{LIST} -o yaml",
    f"{LIST} -o name",
    "job list --filter problem=undone",
    "job list --undone",
    EXPORT,
    f"{EXPORT} -o json",
    SYNC,
    "job diff -f {file}",
    "job apply -f {file}",
    f"job create {SCRATCH} --handler shop.receipt --update",
    f"job update {SCRATCH} --priority 6",
    f"job pause {SCRATCH}",
    f"job resume {SCRATCH}",
    f"job trigger {JOB}",
    *(f"job {verb} {JOB}" for verb in ("get", "history", "occurrences", "grid", "graph")),
    "job explain {run}",
    AUDIT,
    f"job repair {MANY_FAILURES} --dry-run",
    f"job dismiss {MANY_FAILURES} --dry-run",
    f"job reconcile {NAMESPACE}/ --dry-run",
    "run list",
    f"run list {JOB}",
    "run list --filter state=FAILED",
    "run get {run}",
    f"run export {JOB}",
    "logs {run}",
    "worker list",
    "queue list",
    "namespace list",
    "cluster status",
    "doctor",
)

METHODS: dict[str, Callable[[Client, str], object]] = {
    "get_job": lambda client, run: client.get_job(JOB),
    "list_jobs": lambda client, run: list(client.list_jobs()),
    "apply_job": lambda client, run: client.apply_job(SCRATCH, handler="shop.receipt"),
    "update_job": lambda client, run: client.update_job(SCRATCH, priority=6),
    "pause_job": lambda client, run: client.pause_job(SCRATCH),
    "resume_job": lambda client, run: client.resume_job(SCRATCH),
    "trigger": lambda client, run: client.trigger(JOB),
    "job_history": lambda client, run: list(client.job_history(JOB)),
    "job_grid": lambda client, run: client.job_grid(JOB),
    "audit_jobs": lambda client, run: client.audit_jobs(from_time=_yesterday()),
    "get_run": lambda client, run: client.get_run(run),
    "wait_run": lambda client, run: client.wait_run(run),
    "list_runs, the first": lambda client, run: next(client.list_runs()),
    "list_runs of a job": lambda client, run: list(client.list_runs(LOGGED)),
    "list_undone": lambda client, run: client.list_undone(),
    "list_problems": lambda client, run: client.list_problems(),
    "list_warnings": lambda client, run: client.list_warnings(),
    "list_queues": lambda client, run: list(client.list_queues()),
    "list_usage": lambda client, run: list(client.list_usage()),
    "list_demand": lambda client, run: list(client.list_demand()),
    "list_workers": lambda client, run: client.list_workers(),
    "cluster_status": lambda client, run: client.cluster_status(),
}

# A list returns its first page.
ROUTES: dict[str, dict[str, str]] = {
    "JobService/GetJob": {"name": JOB},
    "JobService/ListJobs": {},
    "JobService/TriggerJob": {"name": JOB},
    "JobService/PauseJob": {"name": SCRATCH},
    "JobService/ResumeJob": {"name": SCRATCH},
    "JobService/ListUndone": {},
    "JobService/ListProblems": {},
    "RunService/GetRun": {"name": "{run}"},
    "RunService/ListRuns": {},
    "QueueService/ListQueues": {},
}

PAGES = (
    *("/", "/forecast", "/jobs", "/jobs?show=undone", "/jobs?q=absent", "/jobs/new"),
    *(f"/jobs/{JOB}{part}" for part in ("", "/history", "/graph", "/edit", "/trigger")),
    f"/jobs/{MANY_FAILURES}",
    f"/grid?namespace={NAMESPACE}",
    f"/changes?namespace={NAMESPACE}",
    *("/runs", "/runs/{run}", "/calendars", "/subscriptions", "/queues", "/usage", "/cluster"),
)


def command(site: Site, line: str) -> bytes:
    codes = _FINDINGS if line == "doctor" else (0,)
    return site.python("tocsin", *line.split(), codes=codes)


@contextlib.contextmanager
def calls(site: Site) -> Iterator[dict[str, Callable[[], object]]]:
    """Each row's call, by its name."""
    scratch = site.cluster.scratch
    address = yaml.safe_load(scratch.config.read_text())["nodes"][0]["web"]
    file = scratch.folder / "job.yaml"

    def request(path: str, body: dict[str, str] | None = None) -> None:
        response = pool.request(
            "GET" if body is None else "POST",
            f"http://{address}{path}".replace("{run}", run),
            headers={"Content-Type": "application/json"},
            content=None if body is None else json.dumps(body).replace("{run}", run).encode(),
        )
        if response.status != 200:
            raise RuntimeError(f"{path} answered {response.status}: {response.content[-300:]!r}")

    with Client(scratch.config, timeout=120) as client, httpcore.ConnectionPool() as pool:
        run = next(client.list_runs(LOGGED)).name
        client.apply_job(SCRATCH, handler="shop.receipt")
        file.write_bytes(command(site, f"job export {JOB}"))
        found: dict[str, Callable[[], object]] = {}
        for line in COMMANDS:
            found[f"tocsin {line}"] = partial(command, site, line.format(run=run, file=file))
        for name, method in METHODS.items():
            found[f"Client.{name}"] = partial(method, client, run)
        for name, body in ROUTES.items():
            found[f"POST /v1/{name}"] = partial(request, f"/v1/{name}", body)
        for path in PAGES:
            found[f"GET {path}"] = partial(request, path)
        yield found


def _yesterday() -> datetime:
    return datetime.now(UTC) - timedelta(days=1)
