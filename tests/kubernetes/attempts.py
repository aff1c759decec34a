"""Calls the Kubernetes worker's handler without a Tocsin cluster."""

import concurrent.futures
import json
from datetime import UTC, datetime

from tests.kubernetes.control_plane import PATIENCE_S, until
from tocsin.context import Context, Control

MAIN = {"name": "main", "image": "report:1"}


class Attempt(Control):
    """An attempt of the handler on a thread."""

    def __init__(self, runner, key, token, spec, *, queue="default", metadata=None):
        super().__init__()
        self.text = ""
        self.context = Context(
            run="billing/Report_1/r$(HOME)",
            job="billing/Report_1",
            attempt=1,
            max_attempts=3,
            nominal_time=datetime(2027, 1, 1, tzinfo=UTC),
            due_time=None,
            covers_from=None,
            covers_to=None,
            covers_count=1,
            fencing_token=token,
            idempotency_key=key,
            deadline=datetime.now(UTC),
            queue=queue,
            control=self,
        )
        template = {"metadata": metadata, "spec": {"containers": [MAIN], **spec}}
        payload = json.dumps(template).encode()
        pool = concurrent.futures.ThreadPoolExecutor(1)
        self.future = pool.submit(runner.run, self.context, payload)
        pool.shutdown(wait=False)

    def log(self, data, *, in_report=False):
        self.text += data.decode()

    def result(self):
        return self.future.result(PATIENCE_S)

    def error(self):
        return self.future.exception(PATIENCE_S)


def nothing_is_left(plane):
    return until(lambda: not plane.jobs() and not plane.pods())
