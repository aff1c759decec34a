"""Checks that Kubernetes accepts the worker, at its start and while it runs."""

import contextlib
import logging
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor

from tocsin.errors import ConfigError
from tocsin.workers.kubernetes._api import Api
from tocsin.workers.kubernetes._connection import UNAUTHORIZED, Connection, KubernetesError
from tocsin.workers.kubernetes_queues import Placement

log = logging.getLogger("tocsin.worker")

CHECKS_AT_ONCE = 8
CHECK_S = 30.0  # between checks of the credentials
RECHECK_S = 1.0  # while they are refused
REFUSED_S = 15.0  # before the worker exits. Rotating a token takes a moment.


def accessible(connection: Connection, placements: Mapping[str, Placement]) -> dict[str, Placement]:
    """Leaves out, and logs, the queues of each namespace in which the worker has no access.

    Their runs then wait instead of failing. An outage is not an error.

    Raises:
        ConfigError: No queue is left, or the credentials or a certificate are refused.
    """
    failures: list[KubernetesError] = []  # those that concern every namespace

    def refusal(namespace: str) -> str:
        error = None if failures else Api(connection, namespace).try_lists()
        if error and error.is_transient:
            failures.append(error)
        return str(error) if error and not error.is_transient else ""

    namespaces = sorted({each.namespace for each in placements.values()})
    with ThreadPoolExecutor(CHECKS_AT_ONCE) as pool:
        refusals = dict(zip(namespaces, pool.map(refusal, namespaces), strict=True))
    for failure in failures:
        failure.raise_if_refused()
    if failures:
        log.warning("the worker's access was not checked: %s", failures[0])
    for namespace in filter(refusals.get, namespaces):
        queues = ", ".join(name for name, each in placements.items() if each.namespace == namespace)
        log.error(
            "no access to the Kubernetes namespace %s, so these queues are not served: %s. "
            "Create the worker's Role and RoleBinding there, then restart the worker. %s",
            namespace,
            queues,
            refusals[namespace],
        )
    if all(refusals.values()):
        raise ConfigError(f"Kubernetes refused the worker: {refusals[namespaces[0]]}")
    return {name: each for name, each in placements.items() if not refusals[each.namespace]}


@contextlib.contextmanager
def stopping_if_refused(api: Api, stop: Callable[[], None]) -> Iterator[None]:
    """Calls `stop` if the credentials stay refused, and then raises ConfigError at the exit."""
    refused, closed = api.connection.refused, threading.Event()
    errors: list[KubernetesError] = []

    def check() -> None:
        accepted = time.monotonic()
        while not closed.is_set():
            refused.clear()
            try:
                api.find("jobs", limit="1")
            except KubernetesError as error:
                if error.status == UNAUTHORIZED:
                    if time.monotonic() - accepted >= REFUSED_S:
                        errors.append(error)
                        api.connection.is_given_up = True
                        stop()
                    closed.wait(RECHECK_S)
                    continue
            closed.wait(RECHECK_S)
            refused.wait(CHECK_S)
            accepted = time.monotonic()

    threading.Thread(target=check, name="tocsin-credentials", daemon=True).start()
    try:
        yield
    finally:
        closed.set()
        refused.set()
    if errors:
        raise ConfigError(
            f"Kubernetes refused the worker's credentials for {REFUSED_S:g} s, although they were "
            f"reloaded: {errors[0]}"
        )
