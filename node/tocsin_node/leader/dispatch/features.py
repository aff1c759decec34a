"""What a run requires of a worker, besides its queue and handler.

A worker ignores the fields of an assignment that it does not know, so it lists what it supports in
`Hello.features`. A run is assigned only to a worker that has every feature that it requires.
"""

import functools
from collections.abc import Iterable

import msgspec

from tocsin import _http_features, _scripts
from tocsin_node.core.model import JobSpec, Run

Features = tuple[str, ...]

FAN_OUT = "fan-out"
LISTED_PARTS = "listed-parts"
# The feature "host:NAME" means that a worker runs on the host NAME. Only the leader adds this
# feature to a session. It is ignored if a worker lists it in its Hello frame.
HOST_PREFIX = "host:"
# The feature "lists:NAME" means that a worker's handler NAME can list parts. Any other handler may
# be older code, which would do the whole job for each part. The leader adds this feature too.
_LISTS_PREFIX = "lists:"
HOST_QUEUES_MAX = 16  # most queues that a worker with a host name may serve
BY_HANDLER = {
    _http_features.HANDLER: (_http_features.EXAMINED_KEYS, _http_features.features),
    _scripts.HANDLER: (_scripts.EXAMINED_KEYS, _scripts.features),
}

_split = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode  # leaves a large body undecoded


def host_feature(host: str) -> str:
    return HOST_PREFIX + host


def listing_feature(handler: str) -> str:
    return _LISTS_PREFIX + handler


def of_worker(named: Iterable[str], listing_handlers: Iterable[str]) -> frozenset[str]:
    """The features of a worker that has not joined a roster, given those in its Hello frame."""
    own = frozenset(name for name in named if not name.startswith((HOST_PREFIX, _LISTS_PREFIX)))
    if LISTED_PARTS not in own:
        return own
    return own.union(map(listing_feature, listing_handlers))


def of_listed(handler: str) -> Features:
    """The worker features that a listing and its parts require."""
    return LISTED_PARTS, listing_feature(handler)


def of_child(run: Run) -> Features:
    """The worker features that a child run requires. A required host comes last."""
    if run.template.is_listed:
        return of_listed(run.template.handler)
    child = run.origin.child
    return (FAN_OUT, HOST_PREFIX + child.host) if child and child.host else (FAN_OUT,)


def of_payload(handler: str, payload: bytes) -> Features:
    """The worker features that a built-in handler's payload requires."""
    return _of_built_in(handler, payload) if handler in BY_HANDLER else ()


@functools.lru_cache(maxsize=32)  # A job's waiting runs share a payload, which can be large.
def _of_built_in(handler: str, payload: bytes) -> Features:
    keys, features_of = BY_HANDLER[handler]
    try:
        members = {k: msgspec.json.decode(v) for k, v in _split(payload).items() if k in keys}
    except msgspec.DecodeError, ValueError, RecursionError:
        return ()  # Any worker can report an invalid payload.
    return features_of(members) if members else ()


def required_by(run: Run, payload: bytes) -> Features:
    """The worker features that a run requires. Keep this fast: it runs for every waiting run."""
    required: Features = ("params",) if run.template.params else ()
    if run.template.handler in BY_HANDLER:
        required += of_payload(run.template.handler, payload)
    return required if run.origin.child is None else required + of_child(run)


def of_job(spec: JobSpec, payload: bytes) -> Features:
    """What `required_by` returns for a job's next run or its children, apart from a host."""
    required: Features = ("params",) if spec.params else ()
    required += of_payload(spec.handler, payload)
    if spec.fan_out is None:
        return required
    return required + (of_listed(spec.handler) if spec.is_listed else (FAN_OUT,))
