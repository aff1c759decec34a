"""Labels a declared job with a digest of what its function takes.

A deploy that changes only a function's parameters is then an edit of the job. The sync checks the
waiting runs against it, and the cluster expects old workers to refuse the new arguments. The
label also shows the cluster that a job without a schedule is a task, whose runs may overlap.
"""

import enum
import typing
from dataclasses import replace
from inspect import Parameter
lazy import hashlib

from tocsin._owner_labels import LABELS_MAX, SIGNATURE_LABEL
from tocsin._signature import Parameters
from tocsin.types import Job

DEPTH_MAX = 6  # of nested types, which can be recursive


def with_signature(job: Job, function: Parameters) -> Job:
    """Adds the label, unless the function takes nothing or the job has no room for it."""
    digest = digest_of(function)
    if not digest or len(job.labels) >= LABELS_MAX:
        return job
    return replace(job, labels={**job.labels, SIGNATURE_LABEL: digest})


def digest_of(function: Parameters) -> str:
    """Identifies a function's parameters. It is empty if there are none."""
    parameters = function.signature.parameters.values()
    if not parameters:
        return ""
    shapes = sorted(
        f"{each.name}{'?' * (each.default is not Parameter.empty)}:"
        + _shape(function.annotation_of(each.name), DEPTH_MAX)
        for each in parameters
    )
    described = " ".join(shapes) + function.inner_shape
    return hashlib.blake2b(described.encode(), digest_size=6).hexdigest()


def _shape(annotation: object, depth: int) -> str:
    """Describes the values of a type, in the same words in every process."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if not depth:
        return ""
    if origin is typing.Annotated:
        return _shape(arguments[0], depth)
    if origin is typing.Literal:
        return str(sorted(map(str, arguments)))
    if origin is not None:
        name = origin.__name__ if origin in (list, dict, set, frozenset, tuple) else ""
        return f"{name}[{','.join(_shape(each, depth - 1) for each in arguments)}]"
    if isinstance(annotation, enum.EnumMeta):
        return str(sorted(annotation.__members__))
    if not isinstance(annotation, type):
        return ""
    try:
        fields = typing.get_type_hints(annotation)
    except NameError, TypeError:
        fields = {}
    own = (
        f"{name}:{_shape(hint, depth - 1)}"
        for name, hint in sorted(fields.items())
        if not name.startswith("_") and typing.get_origin(hint) is not typing.ClassVar
    )
    return ",".join(own) or annotation.__name__
