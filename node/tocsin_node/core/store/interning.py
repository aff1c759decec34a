"""Shares one object among equal definitions or instants, to save memory.

The caches are bounded, and their content never affects replicated data.
"""

from typing import Any

from msgspec.structs import replace

from tocsin_node.core.command import Plan, decode_definition
from tocsin_node.core.model import JobSpec

SHARED_MAX = 10_000  # entries per cache

_Labels = tuple[tuple[str, str], ...]


class Interner:
    """Recently seen definitions and instants."""

    __slots__ = ("_decoded", "_label_sets", "_labels", "_parts", "_templates", "times")

    def __init__(self) -> None:
        self._templates: dict[JobSpec, JobSpec] = {}
        self._decoded: dict[bytes, JobSpec] = {}  # the same definitions, by their encoding
        self._parts: dict[Any, Any] = {}  # field values of definitions
        self._labels: dict[tuple[str, str], tuple[str, str]] = {}
        self._label_sets: dict[_Labels, _Labels] = {}
        # Maps each instant to its shared object. It is public so that the snapshot loader can fill
        # it in bulk.
        self.times: dict[int, int] = {}

    def template(self, spec: JobSpec) -> JobSpec:
        """A definition without its payload, shared with recently seen equal ones."""
        if spec.payload:
            spec = replace(spec, payload=b"")
        known = self._templates.get(spec)
        if known is None:
            if len(self._templates) >= SHARED_MAX:
                self._templates.clear()
            known = self._with_shared_parts(spec)
            self._templates[known] = known
        return known

    def _with_shared_parts(self, spec: JobSpec) -> JobSpec:
        """Returns an equal definition whose field values are shared with other definitions."""
        for table in (self._parts, self._labels, self._label_sets):
            if len(table) >= SHARED_MAX:
                table.clear()
        share = self._parts.setdefault
        labels = tuple(map(self._labels.setdefault, spec.labels, spec.labels))
        return replace(
            spec,
            handler=share(spec.handler, spec.handler),
            content_type=share(spec.content_type, spec.content_type),
            queue=share(spec.queue, spec.queue),
            schedules=share(spec.schedules, spec.schedules),
            misfire_grace_ms=share(spec.misfire_grace_ms, spec.misfire_grace_ms),
            retry=share(spec.retry, spec.retry),
            lease_duration_ms=share(spec.lease_duration_ms, spec.lease_duration_ms),
            attempt_timeout_ms=share(spec.attempt_timeout_ms, spec.attempt_timeout_ms),
            labels=self._label_sets.setdefault(labels, labels),
        )

    def decoded(self, data: bytes) -> JobSpec:
        """Decodes a definition from `CreateJobs`, and shares it as `template` does."""
        known = self._decoded.get(data)
        if known is None:
            if len(self._decoded) >= SHARED_MAX:
                self._decoded.clear()
            known = self._decoded[data] = self.template(decode_definition(data))
        return known

    def time(self, at_ms: int | None) -> int | None:
        """Returns a cached `int` object equal to `at_ms`, so that equal times share memory."""
        if at_ms is None:
            return None
        if len(self.times) >= SHARED_MAX:
            self.times.clear()
        return self.times.setdefault(at_ms, at_ms)

    def plan(self, plan: Plan) -> Plan:
        """Returns an equal plan whose times are cached `int` objects, to save memory."""
        times = self.times
        if len(times) >= SHARED_MAX:
            times.clear()
        mark_ms, next_ms, due_ms = plan.mark_time_ms, plan.next_time_ms, plan.due_time_ms
        mark_ms = times.setdefault(mark_ms, mark_ms)
        if next_ms is not None:
            next_ms = times.setdefault(next_ms, next_ms)
        if due_ms is not None:
            due_ms = times.setdefault(due_ms, due_ms)
        return Plan(mark_ms, next_ms, due_ms)
