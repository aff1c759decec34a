"""A drill's worker. Its handler records each call in the target, and misbehaves on request.

    python -m tocsin_node.verify.worker CLUSTER TARGET WORKER_ID SLOTS [QUEUE [BALANCER]]

The payload of a run says what to do:

    work_ms       how long to work, between the write and the effect
    die           on the first attempt, kill the process: "at_once" or "after_effect"
    fail          attempts that fail before one succeeds
    exclusive     the job does not overlap: the fence is the job's, not the run's
    stubborn      go on and write although the lease is lost, as code that asks nobody does

A second handler appends a posting to an account; see postings.py.
"""

import logging
import os
import signal
import sys
import threading
import time
from pathlib import Path

from tocsin import Context, Worker
from tocsin_node.verify.balancer import Balancer
from tocsin_node.verify.target import Target

HANDLER = "drill"
POST_HANDLER = "post"
STEP_S = 0.02
POST_MS = 50  # a posting works this long before its write, and as long after it


def main(  # noqa: PLR0917  # the command line
    config: str,
    target_file: str,
    worker_id: str,
    slots: str,
    queue: str = "default",
    balancer: str = "",
) -> None:
    """Serves until SIGTERM. With `balancer`, it can reach no other address."""
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s", level="INFO")
    targets = threading.local()
    endpoints = Balancer.parse(balancer).confine_process() if balancer else config
    worker = Worker(endpoints, queues=[queue], slots=int(slots), worker_id=worker_id)

    def target() -> Target:
        if not hasattr(targets, "target"):
            targets.target = Target(Path(target_file))
        found: Target = targets.target
        return found

    def drill(
        context: Context,
        *,
        work_ms: int = 0,
        die: str = "",
        fail: int = 0,
        exclusive: bool = True,
        stubborn: bool = False,
    ) -> dict[str, bool]:
        run, token = context.run, context.fencing_token
        store = target()
        noted = store.begin(
            run=run,
            attempt=context.attempt,
            token=token,
            key=context.idempotency_key,
            worker=worker_id,
        )
        if die == "at_once" and context.attempt == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        _work(None if stubborn else context, work_ms)
        if context.attempt <= fail:
            store.end(noted)
            raise RuntimeError(f"planned failure {context.attempt} of {fail}")
        resource = context.job if exclusive else run
        accepted = store.write(resource, run=run, token=token)
        fresh = accepted and store.effect(context.idempotency_key, run=run, token=token)
        if die == "after_effect" and context.attempt == 1:
            os.kill(os.getpid(), signal.SIGKILL)
        store.end(noted)
        return {"accepted": accepted, "fresh": fresh}

    def post(context: Context, *, account: str, number: int, fail: int) -> None:
        run, token, key = context.run, context.fencing_token, context.idempotency_key
        store = target()
        noted = store.begin(
            run=run, attempt=context.attempt, token=token, key=key, worker=worker_id
        )
        try:
            _work(None, POST_MS)
            if context.attempt <= fail:
                raise RuntimeError(f"planned failure {context.attempt} of {fail}")
            if not store.post(account, number, key=key, run=run, token=token):
                raise RuntimeError(f"{account} has seen a newer token than {token}")
            _work(None, POST_MS)
        finally:
            store.end(noted)

    worker.add_handler(HANDLER, drill)
    worker.add_handler(POST_HANDLER, post)
    worker.run()


def _work(context: Context | None, work_ms: int) -> None:
    """Sleeps in small steps. With a context, it stops on cancellation or a lost lease."""
    until = time.monotonic() + work_ms / 1000
    while (left := until - time.monotonic()) > 0:
        if context is not None:
            context.check()
        time.sleep(min(STEP_S, left))


if __name__ == "__main__":
    main(*sys.argv[1:])
