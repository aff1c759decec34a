"""The worker of `bench.crashes`, with default options. It records each call of its handler.

python -m bench._crashing CONFIG FOLDER
"""

import os
import signal
import sys
import time
from pathlib import Path

from tocsin import Context, Worker

WORK_S = 0.002
SIGNALS = {"kill": signal.SIGKILL, "freeze": signal.SIGSTOP, "crash": signal.SIGKILL}


def main(config: str, folder: Path) -> None:
    worker = Worker(config)
    calls = os.open(folder / "calls", os.O_WRONLY | os.O_APPEND)

    @worker.handler
    def work(context: Context, fault: str) -> None:
        os.write(calls, f"{context.run} {context.attempt}\n".encode())
        if fault == "crash" or (fault and _is_first_call(context.run, folder)):
            os.kill(os.getpid(), SIGNALS[fault])
        time.sleep(WORK_S)

    worker.run()


def _is_first_call(run: str, folder: Path) -> bool:
    try:
        (folder / run.replace("/", "-")).touch(exist_ok=False)
    except FileExistsError:
        return False
    return True


if __name__ == "__main__":
    main(sys.argv[1], Path(sys.argv[2]))
