"""Stores a team's jobs, from job files or as an application that declares the same ones."""

import json
import sys
from datetime import date
from types import SimpleNamespace
from unittest import mock

from tests.product_sim.swarm.bad_deploys import edits
from tocsin import Worker

APP = "shop"
_MODULE = "release"


def deploy(terminal, namespace, documents, *flags, is_synced=False, codes=(0,)):
    """Returns the exit code. `terminal.output` has what the command printed."""
    if not is_synced:
        line = " ".join(["job apply -f - --prune --namespace", namespace, "--yes", *flags])
        return terminal.run(line, json.dumps(documents), codes=codes)
    module = SimpleNamespace(worker=_application(documents))
    with (
        mock.patch.dict(sys.modules, {_MODULE: module}),
        mock.patch.object(sys, "path", list(sys.path)),  # A sync adds the current directory.
    ):
        return terminal.run(" ".join([f"job sync {_MODULE}:worker", *flags]), codes=codes)


def _application(documents):
    """It only declares the jobs. `TeamWorker` serves their handlers."""
    worker = Worker(app=APP, queues=sorted({each["queue"] for each in documents}))
    for document in documents:
        options = dict(document)
        if options.get("parts") == edits.LISTED:
            options["parts"] = _work
        worker.job(options.pop("job"), **options)(_work)
    return worker


async def _work(
    *,
    names: list[str] | None = None,
    rate: int = 0,
    order: str = "",
    tier: str = "",
    day: date | None = None,
    extra: bool = False,
):
    raise AssertionError("this worker is never started")
