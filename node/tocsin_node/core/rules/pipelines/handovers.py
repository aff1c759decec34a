"""Gives a follower a copy of its upstream run's input and result.

A follower can wait for longer than its upstream run stays in memory. Pinning that run would change
every path of eviction, so the entry that creates the follower copies what `ctx.upstream` needs.

The copy counts as a payload. It goes when the follower succeeds, and otherwise with the follower's
own input. A follower without a copy looks its upstream run up (service/runs/upstream.py).
"""

import msgspec
from msgspec.structs import replace

from tocsin_node.core import dates, param_values, schemas, shares
from tocsin_node.core.given import BUILT_IN_HANDLERS
from tocsin_node.core.model import Handover, Run, RunState, namespace_of
from tocsin_node.core.rules.auth import offboarding
from tocsin_node.core.rules.resources import capacity
from tocsin_node.core.store.runs import put_quietly
from tocsin_node.core.store.state import State


def may_pass(state: State, upstream: Run, job: str) -> bool:
    """Data passes neither to another namespace, nor to the next team of the same one."""
    is_own = namespace_of(job) == namespace_of(upstream.job)
    return is_own and not offboarding.is_earlier(state, upstream)


def offered_by(state: State, ended: Run) -> Handover | None:
    """The copy that all the followers of a run share in memory."""
    if state.schema < schemas.HANDOVERS or state.job(ended.job) is None:
        return None
    return copy_of(ended, state.payload_of(ended))


def given_to(state: State, follower: Run, ended: Run, copy: Handover | None) -> Run:
    """A new follower with its copy, if it can read one and the limit on payloads has room."""
    if copy is None or follower.template.handler in BUILT_IN_HANDLERS:
        return follower
    if not may_pass(state, ended, follower.job):
        return follower
    if capacity.refusal(state, shares.PAYLOADS, follower.job, copy.size_bytes) is not None:
        return follower
    return replace(follower, origin=replace(follower.origin, handover=copy))


def copy_of(run: Run, payload: bytes) -> Handover:
    """The payload and output of a built-in handler are left out, as they can hold credentials."""
    is_built_in = run.template.handler in BUILT_IN_HANDLERS
    given = msgspec.json.decode(run.origin.params or b"{}")
    values = param_values.with_defaults(run.template.params, given)
    days = (param for param in dates.day_params(run.template) if param.name not in values)
    lacks_result = run.state is RunState.SUCCEEDED and not (run.result or is_built_in)
    return Handover(
        run.state,
        run.is_parent,
        b"" if is_built_in else payload,
        msgspec.json.encode(values) if values else b"",
        tuple(dates.of_run(run, param) for param in days),
        run.result,
        run.attempts[-1].details if lacks_result and run.attempts else b"",
        *error_of(run),
    )


def error_of(run: Run) -> tuple[str, str]:
    """The kind and message of what has kept a run from succeeding."""
    if run.state is RunState.SUCCEEDED:
        return "", ""
    last = run.attempts[-1] if run.attempts else None
    if last and run.state is RunState.FAILED and last.end_index == run.end_index:
        return last.error_kind, last.error_message or run.reason
    return "", run.reason


def drop(state: State, name: str) -> None:
    """Follows the success of a run that has a copy. A repair of tolerated parts still needs it."""
    run = state.runs[name]
    family = run.stage.family
    if family is None or not (family.failed or family.cancelled):
        put_quietly(state, without_copy(run))


def without_copy(run: Run) -> Run:
    return replace(run, origin=replace(run.origin, handover=None))
