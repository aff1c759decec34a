"""Tests jobs and handlers without processes, ports or sleeps.

`run_handler` calls one handler without a cluster. `Cluster` runs the real scheduler, state machine
and API in this process, on a clock that the test controls. It replaces Raft with one in-memory log
and instant elections, and the network with in-memory calls. `Cluster` needs the `node` extra.
"""

import asyncio
import concurrent.futures
import inspect
import json
import traceback
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, Self, TypeVar, overload

from tocsin import _parts, _values, schedule
from tocsin._extras import install_hint
from tocsin._transport.channel import Router
from tocsin.client import AsyncClient, Client
from tocsin.client._handlers import parts_function
from tocsin.context import CHECKPOINT_BYTES_MAX, Context, Control
from tocsin.errors import ControlFlow, NotAHandler, ResultUnavailable
from tocsin.types import AttemptError, Event, Part, Run
from tocsin.upstream import ReadUpstream
from tocsin.v1 import run_pb2, worker_pb2
from tocsin.worker import Worker
from tocsin.worker._attempts import _listing, _returned
from tocsin.worker._attempts._arguments import EncodedList, NoResult, call_arguments, encoded_result
from tocsin.worker._attempts._handler import Environment, Handler
from tocsin.worker._declaring._declared import as_handler, job_arguments, job_params, param_values
from tocsin.worker._declaring._decorators import job_below
from tocsin.worker._link._shards import ShardSessions

if TYPE_CHECKING:
    from tocsin_node.embedded.cluster import EmbeddedCluster

# The node is an extra. An alias lets `inspect.signature` read the annotations without it.
type _Embedded = EmbeddedCluster

__all__ = ["Cluster", "HandlerError", "HandlerRun", "UpstreamRun", "list_parts", "run_handler"]

NOW = datetime(2027, 1, 1, tzinfo=UTC)  # a cluster's initial time
PATIENCE = 10.0  # real seconds that handlers may take before the clock advances
CLOSE_WITHIN = 2.0  # real seconds for handlers to stop when the cluster is closed

_T = TypeVar("_T")
_INSTALL = f"tocsin.testing.Cluster needs the server: {install_hint('node')}"


# -- one handler -----------------------------------------------------------------------------------


@dataclass(kw_only=True)
class HandlerRun(Generic[_T]):
    """The result of `run_handler`.

    Attributes:
        result: What the handler returned, after a round trip through JSON.
        context: The context that it was called with.
        progress: The progress values that it reported, in order.
        checkpoints: The checkpoints that it saved, in order.
    """

    result: _T
    context: Context
    progress: list[float] = field(default_factory=list)
    checkpoints: list[bytes] = field(default_factory=list)


@dataclass(frozen=True, kw_only=True)
class UpstreamRun:
    """An upstream run for `run_handler`. Its values pass through JSON, as they do in a cluster.

    Attributes:
        result: What its handler returned.
        args: Its arguments and parameters.
        error: If set, it has failed with this message or error.
        parts: The result of each part by name. For a failed part, give an `UpstreamRun`.
        run: Its full name.

    Example:
        >>> def total(ctx: Context) -> int:
        ...     return sum(part.result for part in ctx.upstream.parts.values())
        >>> run_handler(total, upstream=UpstreamRun(parts={"eu": 3, "us": 4})).result
        7
    """

    result: object = None
    args: Mapping[str, object] = field(default_factory=dict)
    error: AttemptError | str | None = None
    parts: Mapping[str, object] | None = None
    run: str = "default/upstream/manual-1"

    def __post_init__(self) -> None:
        if not isinstance(self.parts, Mapping | None):
            raise TypeError("parts must map each part's name to its result, as in {'eu': 3}")

    def _read(
        self, request: run_pb2.GetUpstreamRequest
    ) -> concurrent.futures.Future[run_pb2.GetUpstreamResponse]:
        response = run_pb2.GetUpstreamResponse()
        if request.WhichOneof("parts") is None:
            response.outcomes.append(self._outcome(self.run))
            response.payload = _values.encode_arguments(self.args)
        elif self.parts is None:
            raise ResultUnavailable(f"{self.run} has no parts")
        else:
            parts = {str(name): given for name, given in self.parts.items()}
            response.part_count = len(parts)
            for name, given in sorted(parts.items()):
                if request.part in ("", name):
                    part = given if isinstance(given, UpstreamRun) else UpstreamRun(result=given)
                    response.outcomes.append(part._outcome(f"{self.run}@{name}"))
        answered = concurrent.futures.Future[run_pb2.GetUpstreamResponse]()
        answered.set_result(response)
        return answered

    def _outcome(self, run: str) -> run_pb2.GetUpstreamResponse.Outcome:
        outcome = run_pb2.GetUpstreamResponse.Outcome(run=run, state=run_pb2.RUN_STATE_SUCCEEDED)
        if self.error is not None:
            outcome.state = run_pb2.RUN_STATE_FAILED
            outcome.error.kind = "" if isinstance(self.error, str) else self.error.kind
            outcome.error.message = (
                self.error if isinstance(self.error, str) else self.error.message
            )
        elif self.parts is not None:
            outcome.result_error = "a run with parts has none of its own, so read its parts"
        elif isinstance(result := encoded_result(self.result, raw=False), NoResult):
            outcome.result_error = result.reason
        else:
            outcome.result = result
        return outcome


@overload
def run_handler(  # type: ignore[overload-overlap]  # an async function is no plain one
    function: Callable[..., Awaitable[_T]],
    /,
    *,
    attempt: int = ...,
    fencing_token: int = ...,
    timeout: timedelta | float = ...,
    checkpoint: bytes = ...,
    event: Event | None = ...,
    nominal_time: datetime | None = ...,
    stopped: ControlFlow | None = ...,
    run: str = ...,
    as_part: Part | str | None = ...,
    as_host: str = ...,
    after_snoozes: int = ...,
    upstream: UpstreamRun | None = ...,
    arguments: Mapping[str, object] | None = ...,
    payload: bytes | None = ...,
    **more_arguments: object,
) -> Awaitable[HandlerRun[_T]]: ...


@overload
def run_handler(
    function: Callable[..., _T],
    /,
    *,
    attempt: int = ...,
    fencing_token: int = ...,
    timeout: timedelta | float = ...,
    checkpoint: bytes = ...,
    event: Event | None = ...,
    nominal_time: datetime | None = ...,
    stopped: ControlFlow | None = ...,
    run: str = ...,
    as_part: Part | str | None = ...,
    as_host: str = ...,
    after_snoozes: int = ...,
    upstream: UpstreamRun | None = ...,
    arguments: Mapping[str, object] | None = ...,
    payload: bytes | None = ...,
    **more_arguments: object,
) -> HandlerRun[_T]: ...


def run_handler(
    function: Callable[..., Any],
    /,
    *,
    attempt: int = 1,
    fencing_token: int = 1,
    timeout: timedelta | float = timedelta(hours=24),
    checkpoint: bytes = b"",
    event: Event | None = None,
    nominal_time: datetime | None = None,
    stopped: ControlFlow | None = None,
    run: str = "default/test/manual-1",
    as_part: Part | str | None = None,
    as_host: str = "",
    after_snoozes: int = 0,
    upstream: UpstreamRun | None = None,
    arguments: Mapping[str, object] | None = None,
    payload: bytes | None = None,
    **more_arguments: object,
) -> Any:
    """Calls a handler as a worker would, and returns a `HandlerRun`. Await it for an async handler.

    Arguments and results pass through JSON, as they do in a cluster. An exception from the handler
    propagates.

    Args:
        function: The handler, a function that is declared with `Worker.job`, or a Django task.
        attempt, fencing_token, checkpoint, event, nominal_time, run: Values for the context.
        as_part: Calls it as this part: a name, or a `Part(name="eu", index=0, count=2)`. Required
            if the handler has a `parts` function.
        as_host: Calls it as the child of an `each_host` job on this host.
        after_snoozes: The context's `snooze_count`.
        upstream: What `Context.upstream` reads.
        timeout: The attempt timeout for `remaining()` and `deadline`, as a timedelta or in seconds.
        stopped: An exception for `check()` to raise from the start, such as `Cancelled("test")`.
        arguments: Handler arguments whose names clash with these options.
        payload: The bytes for a raw handler, instead of arguments.
        more_arguments: The handler's arguments, including the job's parameters.

    Raises:
        AttemptFailed: A worker would reject the arguments or the result.
        ControlFlow: The handler saw `stopped`, and returned without calling `Context.finished`.
        ResultUnavailable: The attempt would succeed, but its result could not be stored.
        TypeError, ValueError: A trigger would refuse a value, because it would not arrive unchanged
            or the job does not allow it for a parameter.

    Example:
        >>> run_handler(report, region="eu").result
        {'region': 'eu'}
    """
    seconds = timeout.total_seconds() if isinstance(timeout, timedelta) else timeout
    progress: list[float] = []
    checkpoints: list[bytes] = []
    if not isinstance(upstream, UpstreamRun | None):
        raise TypeError(
            "upstream must be an UpstreamRun; for a handler's argument of that name, pass "
            "arguments={'upstream': ...}"
        )
    control = _Recording(progress, checkpoints, seconds, upstream)
    if stopped is not None:
        control.stop(stopped)
    if definition := job_below(function):
        warnings.warn(definition.warning(), RuntimeWarning, stacklevel=2)
        function = definition.returned
    given = {**(arguments or {}), **more_arguments}
    if job_call := getattr(function, "_tocsin_job_call", None):  # It is one of Django's tasks.
        function, given = job_call(given)
    handler = as_handler(function)
    params = {}
    if handler is not function:
        given = job_arguments(function, given)
        params = param_values(job_params(function), given, nominal_time)
    if isinstance(as_part, str):
        as_part = Part(name=as_part, index=0, count=1)
    if as_part is None and not as_host and payload is None and _lists_parts(function):
        raise TypeError(f'{function.__name__} runs once for each part: pass as_part="NAME"')
    part = as_part or Part(name=as_host, index=0, count=1 if as_host else 0)
    context = Context(
        run=run,
        job=run.rpartition("/")[0],
        attempt=attempt,
        max_attempts=max(3, attempt),
        nominal_time=nominal_time,
        due_time=nominal_time,
        covers_from=nominal_time,
        covers_to=nominal_time,
        covers_count=0 if nominal_time is None else 1,
        fencing_token=fencing_token,
        idempotency_key=f"{run}#1",
        deadline=datetime.now(UTC) + timedelta(seconds=seconds),
        queue="default",
        handler=function.__name__,
        worker_id="test",
        checkpoint=checkpoint,
        upstream_run=upstream.run if upstream else "",
        event=event,
        params=params,
        part=part.name,
        part_index=part.index,
        part_count=part.count,
        host=as_host,
        snooze_count=after_snoozes,
        control=control,
    )
    raw = payload is not None
    sent = payload if payload is not None else _values.encode_arguments(given)
    if part.name == _parts.LISTING:
        own = Handler(
            name=function.__name__, function=handler, raw=raw, parts=parts_function(function)
        )
        handler = _listing.listing_of(own).function
        raw = True
    call = call_arguments(function.__name__, handler, context, sent, raw=raw)

    def ended(value: object) -> HandlerRun[Any]:
        control.check_return()
        result = encoded_result(value, raw=raw)
        if isinstance(result, NoResult):
            raise ResultUnavailable(result.reason)
        shown = value if raw and isinstance(value, bytes) else json.loads(result or b"null")
        if isinstance(value, EncodedList):
            shown = list(worker_pb2.Completions.PartList.FromString(value).names)
        return HandlerRun(result=shown, context=context, progress=progress, checkpoints=checkpoints)

    async def awaited(start: Callable[[], Any]) -> HandlerRun[Any]:
        with context.entered():
            return ended(await _returned.awaited(start()))

    if inspect.iscoroutinefunction(handler):
        return awaited(call)
    with context.entered():
        if not inspect.iscoroutine(value := call()):
            return ended(value)
    if asyncio._get_running_loop() is None:
        return asyncio.run(awaited(lambda: value))
    return awaited(lambda: value)


def list_parts(function: Callable[..., Any], /, **options: Any) -> Any:
    """Calls a handler's `parts` function as a worker would, and returns a `HandlerRun`.

    Its `result` is the list of names. Await it if the `parts` function is async.

    Args:
        function: The handler or declared function that was registered with `parts`.
        options: The options of `run_handler`, and the handler's arguments.

    Raises:
        AttemptFailed: The list is invalid, or the handler has no `parts` function.
        NotAHandler: No worker has registered `function`.

    Example:
        >>> @Worker(app="shop").job(parts=lambda: [7, 8, 7])
        ... def bill(ctx: Context) -> None: ...
        >>> list_parts(bill).result
        ['7', '8']
    """
    return run_handler(function, as_part=_parts.LISTING, **options)


def _lists_parts(function: Callable[..., Any]) -> bool:
    try:
        return parts_function(function) is not None
    except NotAHandler:
        return False


class _Recording(Control):
    """Records a handler's progress and checkpoints."""

    def __init__(
        self,
        progress: list[float],
        checkpoints: list[bytes],
        seconds: float,
        upstream: UpstreamRun | None,
    ) -> None:
        self._upstream = upstream
        self._recorded = progress
        self._checkpoints = checkpoints
        self._seconds = seconds
        super().__init__()
        progress.clear()  # drop the initial 0.0 that `Control.__init__` set

    def __setattr__(self, name: str, value: Any) -> None:
        if name == "progress":
            self._recorded.append(value)
        super().__setattr__(name, value)

    def remaining(self) -> float:
        return self._seconds

    def save(self, data: bytes) -> concurrent.futures.Future[None]:
        assert len(data) <= CHECKPOINT_BYTES_MAX, "Context enforces the checkpoint size limit"
        self._checkpoints.append(data)
        saved: concurrent.futures.Future[None] = concurrent.futures.Future()
        saved.set_result(None)
        return saved

    def upstream_reader(self) -> ReadUpstream:
        if self._upstream is None:
            raise ResultUnavailable("the run has no upstream run: pass upstream=UpstreamRun(...)")
        return self._upstream._read


# -- a cluster -------------------------------------------------------------------------------------


@dataclass(frozen=True, kw_only=True)
class HandlerError:
    """An exception that a handler raised in one attempt, whatever the outcome of the run."""

    run: str
    attempt: int
    error: BaseException

    def __str__(self) -> str:
        told = "".join(traceback.format_exception(self.error)).rstrip()
        return f"{self.run}, attempt {self.attempt}:\n{told}"


class Cluster:
    """An in-process cluster whose clock moves only when you advance it. Create it with `embedded`.

    Attributes:
        client: An `AsyncClient` for this cluster.
        handler_errors: A `HandlerError` for each exception that a served handler raised, oldest
            first. If the `with` block raises, they are added to its exception as a note.

    Example:
        >>> async def test_daily_report():
        ...     worker = Worker()
        ...     worker.add_handler("report", report)
        ...     async with Cluster.embedded(nodes=3, now="2027-01-01T06:00:00Z") as cluster:
        ...         await cluster.serve(worker)
        ...         await cluster.client.apply_job(handler=report, schedule=Cron("0 7 * * *"))
        ...         await cluster.kill_leader()
        ...         await cluster.advance("2h")
        ...         for run in await cluster.runs("report"):
        ...             print(run.name, run.state)
        >>> asyncio.run(test_daily_report())
        default/report/20270101T070000Z SUCCEEDED
    """

    def __init__(self, embedded: _Embedded) -> None:
        self._embedded = embedded
        self._served: list[tuple[Worker, ShardSessions, concurrent.futures.Future[None]]] = []
        self._sync_clients: list[Client] = []
        self.handler_errors: list[HandlerError] = []
        self.client = AsyncClient(self._pool())

    def sync_client(self) -> Client:
        """Returns a new blocking `Client` for this cluster. It closes with the cluster."""
        self._sync_clients.append(client := Client(self._pool()))
        return client

    @staticmethod
    def embedded(
        nodes: int = 1, now: datetime | str = NOW, *, patience: float = PATIENCE
    ) -> Cluster:
        """Creates a cluster. Use it in `with` or `async with`, which starts and closes it.

        It makes `zoneinfo` use Tocsin's time zone database, for the whole process.

        Args:
            nodes: 1 or 3.
            now: The initial time, as an aware datetime or text such as `2026-11-29T06:59:58Z`.
            patience: The real seconds that handlers may take at one instant of cluster time.

        Raises:
            RuntimeError: The `node` extra is not installed.
        """
        try:
            from tocsin_node.embedded.cluster import EmbeddedCluster  # noqa: PLC0415
        except ModuleNotFoundError as error:
            raise RuntimeError(_INSTALL) from error
        now_ms = int(_instant(now).timestamp() * 1_000)
        return Cluster(EmbeddedCluster(nodes=nodes, now_ms=now_ms, patience_s=patience))

    def __enter__(self) -> Self:
        self._embedded.start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._abort_workers()
        for worker, _, _ in self._served:
            worker._session = None
            worker._use_client(None)
        if error is not None and self.handler_errors:
            told = "\n".join(str(each) for each in self.handler_errors)
            # A group's note would be printed above the exceptions in it, and bury them.
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[-1]
            error.add_note(f"Handlers raised:\n{told}")
        concurrent.futures.wait([future for _, _, future in self._served], CLOSE_WITHIN)
        for client in self._sync_clients:
            client.close()
        self._embedded.close()

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._abort_workers()
        # Wait without blocking the loop, so that async handlers can stop.
        futures = [asyncio.wrap_future(future) for _, _, future in self._served]
        if futures:
            await asyncio.wait(futures, timeout=CLOSE_WITHIN)
        self.__exit__(kind, error, trace)

    def _abort_workers(self) -> None:
        """Drains all first, so that none starts a run that another has just stopped."""
        for _, session, _ in self._served:
            session.drain("aborted")
        for _, session, _ in self._served:
            session.abort()

    # Time

    @property
    def now(self) -> datetime:
        """The current cluster time."""
        return datetime.fromtimestamp(self._embedded.wall_ms() / 1_000, UTC)

    async def advance(
        self, to: datetime | timedelta | str | float, *, while_running: bool = False
    ) -> None:
        """Moves the clock forward, and returns once everything that was due has happened.

        The clock stops at each instant until handlers have returned, so they take no cluster time
        unless they call `sleep`.

        Args:
            to: An instant, as an aware datetime or text such as `2026-11-29T07:00:01Z`. Or a
                duration, as a timedelta, seconds or text such as `1h30m`.
            while_running: Do not wait for handlers. While a run is leased, the clock then moves a
                few thousand times faster than real time, so advance by minutes rather than months.

        Raises:
            StillRunning: A handler did not return within `patience`. The message names its run, and
                the clock has stopped at that instant.
            ValueError: The instant has passed.
        """
        target = self._target(to)
        await self._call(
            lambda embedded: embedded.advance(
                int(target.timestamp() * 1_000), while_running=while_running
            )
        )

    async def sleep(self, seconds: float) -> None:
        """Sleeps in cluster time. Await it in a handler to simulate slow work."""
        await self._call(lambda embedded: embedded.rest(seconds))

    def _target(self, to: datetime | timedelta | str | float) -> datetime:
        if isinstance(to, int | float):
            to = timedelta(seconds=to)
        elif isinstance(to, str) and not to[:5].endswith("-"):
            to = schedule.duration(to)
        return self.now + to if isinstance(to, timedelta) else _instant(to)

    # Workers and runs

    async def serve(self, worker: Worker) -> None:
        """Connects a worker to this cluster until the cluster closes, ignoring its endpoints.

        Async handlers run on the calling event loop, and other handlers on threads. The worker's
        `sync` and the triggers of its declared functions also use this cluster.
        """
        session = worker._open(
            self._pool,
            environment=Environment(
                clock=lambda: self._embedded.loop.now,
                now=lambda: self.now,
                on_error=self._note_error,
                can_time_handlers=False,
            ),
        )
        running = asyncio.run_coroutine_threadsafe(session.run(), self._embedded.loop)
        self._served.append((worker, session, running))
        worker._use_client(self.sync_client())
        self._embedded.watch(session, asyncio.get_running_loop())
        await self._welcomed(session, 0)

    async def runs(self, job: str) -> list[Run]:
        """Returns a job's runs, oldest first.

        Args:
            job: A job name, or a namespace with a trailing slash, such as `billing/`.

        Raises:
            NotFound: The job does not exist and has no retained runs.
        """
        parent = job if "/" in job else f"default/{job}"
        found = [run async for run in self.client.list_runs(parent.removesuffix("/"))]
        if not found and not parent.endswith("/"):
            await self.client.get_job(parent)
        return found[::-1]

    # Faults

    async def kill_leader(self) -> str:
        """Kills the leader, and returns its node ID once the workers have found a new one.

        A single node is restarted from its log. With three nodes, two must remain up, so call
        `start_node` before killing another.
        """
        before = [(session, session.welcomes) for _, session, _ in self._served]
        killed = await self._call(lambda embedded: embedded.kill_leader())
        for session, welcomes in before:
            await self._welcomed(session, welcomes)
        return killed

    async def start_node(self, node_id: str) -> None:
        """Restarts a node that was killed."""
        await self._call(lambda embedded: embedded.start_node(node_id))

    async def expire_lease(self, run: Run | str) -> None:
        """Expires a run's lease, as if its worker had stopped sending heartbeats.

        The attempt counts as failed. If the handler is still running, it gets `LeaseLost`.

        Raises:
            LookupError: The run is not leased.
        """
        name = run if isinstance(run, str) else run.name
        await self._call(lambda embedded: embedded.expire_lease(name))

    def _pool(self) -> Router:
        return Router(
            self._embedded.addresses,
            uniform=lambda least, most: least,
            dial=self._embedded.wire.dial,
            wall_ms=self._embedded.wall_ms,
        )

    async def _welcomed(self, session: ShardSessions, welcomes: int) -> None:
        """Waits until a leader accepts the worker again, and raises its error if one rejects it."""
        running = next(future for _, other, future in self._served if other is session)
        await self._call(
            lambda embedded: embedded.until(lambda: session.welcomes > welcomes or running.done())
        )
        if running.done():
            running.result()

    async def _call(self, work: Callable[[_Embedded], Coroutine[Any, Any, _T]]) -> _T:
        return await self._embedded.call(work(self._embedded))

    def _note_error(self, run: str, attempt: int, error: BaseException) -> None:
        self.handler_errors.append(HandlerError(run=run, attempt=attempt, error=error))


def _instant(value: datetime | str) -> datetime:
    if isinstance(value, str):
        value = datetime.fromisoformat(value)
    return schedule.instant(value)
