"""The base class of the per-service parts of `AsyncClient`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractContextManager
from typing import Any, TypeVar

from google.protobuf.message import Message

from tocsin._named import no_job_in
from tocsin._newer_fields import newest_field
from tocsin._team import own_namespace
from tocsin._transport.channel import Router, Unary
from tocsin._transport.directory import pinned
from tocsin.client._filter_warnings import warn_of_job_name, why_empty
from tocsin.client._names import to_parent
from tocsin.errors import ApiError, FailedPrecondition, NotAllowed, NotFound
from tocsin.v1 import access_pb2, cluster_pb2, job_pb2

_Req = TypeVar("_Req")
_Page = TypeVar("_Page")

PAGE_SIZE = 1000


class ServiceCalls:
    """Declares the attributes that `AsyncClient` sets and every service uses."""

    _pool: Router
    timeout: float
    # A command resolves names itself, and may change what it lists, as a prune does.
    _has_exact_parents = False

    @property
    def _schema(self) -> int:
        """The schema that the cluster was last seen to use. The pool checks it for each try."""
        return self._pool.caller.schemas.expected

    def _pinned(self, shard: int) -> AbstractContextManager[None]:
        """Has one shard alone answer the calls that are made in the block."""
        return pinned(shard)

    async def _own_namespace(self) -> str:
        """The namespace that the credential gives a bare job name, or empty if that is `default`.

        The nodes apply this to every name in a request. Ask only where the client itself needs the
        full name. The answer is not cached, because roles can change.
        """
        if not self._pool.caller.token():
            return ""
        request = access_pb2.WhoAmIRequest()
        response = await self._pool.call(lambda s: s.access.WhoAmI, request, within=self.timeout)
        return own_namespace(response.principal.roles)

    async def _parent_of(self, name: str) -> str:
        """The API's parent for a job's name, which may be bare, or for `NAMESPACE/`."""
        if "/" in name or not name:
            return name.removesuffix("/")
        return f"{await self._own_namespace() or 'default'}/{name}"

    async def _namespace_or_job(self, name: str, *, stale_ok: bool = False) -> str:
        """The API's parent for a read whose bare name can be a namespace or else a job.

        Raises:
            NotFound, NotAllowed: It is neither. The error is about the namespace.
        """
        jobs = job_pb2.ListJobsRequest(parent=name, page_size=1, stale_ok=stale_ok)
        error: ApiError = no_job_in(name)
        try:
            async for page in self._pages(lambda s: s.jobs.ListJobs, jobs):
                if page.jobs:
                    return name
        except NotAllowed as refusal:
            error = refusal
        job = job_pb2.GetJobRequest(name=name, stale_ok=stale_ok)
        try:
            return (
                await self._pool.call(lambda s: s.jobs.GetJob, job, within=self.timeout)
            ).job.name
        except NotAllowed, NotFound:
            raise error from None

    async def _listed_parent(self, name: str, *, stale_ok: bool = False) -> str:
        """The API's parent for a list. A bare name is a job only if it is refused as a namespace.

        A namespace that is merely empty stays one, because the caller may delete what it lists.
        """
        if not name or "/" in name or self._has_exact_parents or not self._pool.caller.token():
            return to_parent(name)
        jobs = job_pb2.ListJobsRequest(parent=name, page_size=1, stale_ok=True)
        try:
            await self._pool.call(lambda s: s.jobs.ListJobs, jobs, within=self.timeout)
        except NotAllowed:
            return await self._namespace_or_job(name, stale_ok=stale_ok)
        return name

    async def _explain_empty_list(self, parent: str, filter: str) -> None:
        await why_empty(self._pool, parent, filter, within=self.timeout)
        if parent and "/" not in parent and not self._has_exact_parents:
            await warn_of_job_name(self._pool, parent, within=self.timeout)

    def _pages(self, method: Unary[_Req, _Page], request: _Req) -> AsyncIterator[_Page]:
        """Iterates over the responses of a paginated call. Changes `request.page_token`."""
        return _Pages(lambda: self._pool.call(method, request, within=self.timeout), request)

    async def _require_fields(self, request: Message) -> None:
        """Raises FailedPrecondition if a node is so old that it would ignore part of a request."""
        if (field := newest_field(request, self._schema)) is not None:
            await self._require_schema(field.schema, f"the field {field.name}")

    async def _require_schema(self, schema: int, feature: str) -> None:
        """Raises FailedPrecondition if a node is so old that it would ignore a feature."""
        if schema <= self._schema:
            return
        request = cluster_pb2.RequireSchemaRequest(schema=schema)
        try:
            await self._pool.call(lambda s: s.cluster.RequireSchema, request, within=self.timeout)
        except ApiError as error:
            if error.reason != "SCHEMA_TOO_OLD":
                raise
            if "held_by" in error.metadata:
                raise FailedPrecondition(
                    f"{feature} needs schema {schema}, and the cluster holds an older one",
                    reason="SCHEMA_TOO_OLD",
                    hint="it works after tocsin cluster upgrade finalize",
                    metadata=error.metadata,
                ) from error
            raise FailedPrecondition(
                f"a node is too old for {feature}",
                reason="SCHEMA_TOO_OLD",
                hint="upgrade every node",
            ) from error
        self._pool.caller.schemas.expect(schema)


class _Pages(AsyncIterator[Any]):
    """Not an async generator, which would need closing whenever its caller stops early."""

    def __init__(self, call: Callable[[], Awaitable[Any]], request: Any) -> None:
        self._call = call
        self._request = request
        self._is_done = False

    async def __anext__(self) -> Any:
        if self._is_done:
            raise StopAsyncIteration
        page = await self._call()
        self._request.page_token = page.next_page_token
        self._is_done = not page.next_page_token
        return page
