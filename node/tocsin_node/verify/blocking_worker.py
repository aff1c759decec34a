"""A worker with default settings, whose `async` handler blocks the event loop.

python -m tocsin_node.verify.blocking_worker CLUSTER TARGET WORKER_ID
"""

import sys
import time
from pathlib import Path

from tocsin import Context, Worker
from tocsin_node.verify.target import Target

HANDLER = "block"


def main(config: str, target_file: str, worker_id: str) -> None:
    """Serves until SIGTERM, and records each call in the target."""
    worker = Worker(config, worker_id=worker_id)
    target = Target(Path(target_file))

    async def block(context: Context, *, work_ms: int) -> None:
        run, token, key = context.run, context.fencing_token, context.idempotency_key
        call = target.begin(
            run=run, attempt=context.attempt, token=token, key=key, worker=worker_id
        )
        time.sleep(work_ms / 1000)  # noqa: ASYNC251  # This is the fault under test.
        if target.write(run, run=run, token=token):
            target.effect(key, run=run, token=token)
        target.end(call)

    worker.add_handler(HANDLER, block)
    worker.run()


if __name__ == "__main__":
    main(*sys.argv[1:])
