"""The process that triggers, as a web server would. It runs in the environment of its system.

    python -m bench.everyday._producer APPLICATION

Each line of its input is a JSON list: the name of a method of `Producer`, and its arguments.
It prints the method's result as one line of JSON.
"""

import importlib
import json
import random
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from statistics import median
from types import ModuleType

ASK_GAP_S = 0.04  # so that each run finds the system idle
SETTLE_S = 1.0  # for the waiting threads to reach their servers


class Producer:
    def __init__(self, app: ModuleType) -> None:
        self._app = app

    def call(self, function: str, *arguments: object) -> None:
        getattr(self._app, function)(*arguments)

    def sparse(self, count: int, per_s: float) -> dict[str, float]:
        gaps = random.Random(1)  # Every system gets the same gaps.
        due_s = time.monotonic()
        latencies_s = []
        for number in range(count):
            due_s += gaps.expovariate(per_s)
            time.sleep(max(0, due_s - time.monotonic()))
            began_s = time.monotonic()
            self._app.send(number)
            latencies_s.append(time.monotonic() - began_s)
        return {"latency_ms": 1_000 * median(latencies_s), "count": count}

    def ask(self, count: int) -> dict[str, float]:
        to_start_s, to_result_s = [], []
        for _ in range(count):
            time.sleep(ASK_GAP_S)
            began_s = time.monotonic()
            started_s = self._app.ask()
            to_result_s.append(time.monotonic() - began_s)
            to_start_s.append(started_s - began_s)
        return {
            "start_ms": 1_000 * median(to_start_s),
            "result_ms": 1_000 * median(to_result_s),
            "count": count,
        }

    def loop(self, count_max: int, threads: int, limit_s: float) -> dict[str, float]:
        began_s = time.monotonic()

        def send_some(share: int) -> int:
            sent = 0
            while sent < share and time.monotonic() < began_s + limit_s:
                self._app.send(sent)
                sent += 1
            return sent

        with ThreadPoolExecutor(threads) as pool:
            count = sum(pool.map(send_some, [count_max // threads] * threads))
        return {"wall_ms": 1_000 * (time.monotonic() - began_s) / count, "count": count}

    def many(self, count: int) -> dict[str, float]:
        began_s = time.monotonic()
        self._app.send_many(count)
        return {"wall_ms": 1_000 * (time.monotonic() - began_s) / count, "count": count}

    def start_waiting(self, count: int) -> None:
        for wait in [self._app.send_later() for _ in range(count)]:
            threading.Thread(target=wait, daemon=True).start()
        time.sleep(SETTLE_S)


def main() -> None:
    app = importlib.import_module(sys.argv[1])
    app.connect()
    producer = Producer(app)
    for line in sys.stdin:
        method, *arguments = json.loads(line)
        print(json.dumps(getattr(producer, method)(*arguments)), flush=True)


if __name__ == "__main__":
    main()
