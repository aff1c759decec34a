"""The public client, with a record of what each user asked for and was answered."""

import inspect
from types import SimpleNamespace

from tests.product_sim import site
from tests.scheduler_sim.simulation import RECOVER_WITHIN
from tocsin.client import AsyncClient
from tocsin.errors import ApiError
from tocsin.types import Job

# The checks judge each item's result, so these do not raise for a refused one.
BATCH_CALLS = "apply_jobs", "trigger_many", "cancel_runs", "retry_runs"
PRIVATE_CALLS = {"remove_job": "_remove_job"}  # Only a sync and a prune make these.


class Request(SimpleNamespace):
    """One call. Its arguments are attributes, under the names that the client gives them."""

    reply = error = None

    owed = ()  # of a backfill: the times that it has yet to run
    __eq__, __hash__ = object.__eq__, object.__hash__


class User:
    """Has the methods of `AsyncClient`. Those that iterate return a list."""

    def __init__(self, sim, name, token):
        self.name = name
        self.client = AsyncClient(sim.endpoint.pool(token), timeout=RECOVER_WITHIN)
        self._sim = sim

    def may_use(self, name):
        """Whether the user has a role in the namespace of a job or run."""
        return self.name in ("admin", site.team_of(name))

    def __getattr__(self, method):
        return lambda *args, **kwargs: self._call(method, args, kwargs)

    async def _call(self, method, args, kwargs):
        sim, history = self._sim, self._sim.history
        function = getattr(self.client, PRIVATE_CALLS.get(method, method))
        signature = inspect.signature(function)
        if "request_id" in signature.parameters:
            kwargs["request_id"] = f"r{sim.number()}"
        if method in BATCH_CALLS:
            kwargs["check"] = False
        bound = signature.bind(*args, **kwargs)
        bound.apply_defaults()
        request = Request(user=self, method=method, **bound.arguments)
        request.sent_index, request.sent_ms = history.index, history.now_ms
        words = [*map(_shown, args), *(f"{key}={_shown(value)}" for key, value in kwargs.items())]
        sim.note(f"{self.name}: {method} {' '.join(words)}")
        history.requests.append(request)
        sim.check("sent", request)
        try:
            request.reply = await result_of(function(*args, **kwargs))
        except ApiError as error:
            request.error = error
            sim.note(f"{self.name}: {method} is refused: {error.reason} {error.message}")
        sim.check("answered", request)
        history.requests.remove(request)
        if request.error:
            raise request.error
        return request.reply


async def result_of(call):
    return await call if inspect.isawaitable(call) else [each async for each in call]


def _shown(value):
    if isinstance(value, list):
        return f"[{', '.join(map(_shown, value))}]"
    return f"{value.name}:{value.description}" if isinstance(value, Job) else str(value)
