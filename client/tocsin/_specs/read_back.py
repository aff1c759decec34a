"""Reads a document as `tocsin job apply` would, so that an export can prove what it prints.

Writing and parsing YAML costs several times as much as reading the job. For ordinary data, the
parser's result is known in advance, so the reader gets that directly. Anything unusual, and any
error, goes through the text. tests/cli/test_bulk_export.py compares the two ways.
"""

import math
from collections.abc import Callable, Mapping
from typing import Any

from tocsin._input.documents import Parsed
from tocsin._input.tree import Node
from tocsin._specs.job_documents import comes_after, full_name, job_from, read_documents
from tocsin.types import Job

# Ordinary data is far within the limits of a job file.
DEPTH_MAX = 10
PAYLOAD_BYTES_MAX = 16 * 1024

_WORDS = {None: "null", True: "true", False: "false"}


class _Unusual(Exception):
    pass


def read_back(document: Mapping[str, Any], dump: Callable[[Mapping[str, Any]], str]) -> Job:
    """Returns the job that the document's text defines. Raises BadDocuments."""
    try:
        job = job_from(Parsed(_node(document, DEPTH_MAX), [], []))
    except _Unusual:
        job = None
    if job and len(job.payload) <= PAYLOAD_BYTES_MAX and not _follows_itself(job):
        return job
    (read,) = read_documents({"export": dump(document)})
    return read.job


def _node(value: Any, depth: int) -> Node:
    """A text node counts as quoted, because the writer quotes all text that looks typed."""
    if isinstance(value, str):
        return Node(_text(value), 0)
    if isinstance(value, dict) and depth:
        return Node({_text(key): _node(item, depth - 1) for key, item in value.items()}, 0)
    if isinstance(value, list) and depth:
        return Node([_node(item, depth - 1) for item in value], 0)
    if value is None or isinstance(value, bool):
        return Node(_WORDS[value], 0, plain=True)
    if isinstance(value, int | float) and -math.inf < value < math.inf:
        return Node(repr(value), 0, plain=True)
    raise _Unusual


def _text(text: str) -> str:
    if not text.replace("\n", "").isprintable():
        raise _Unusual
    return text


def _follows_itself(job: Job) -> bool:
    return bool(job.after or job.needs) and full_name(job.name) in comes_after(job)
