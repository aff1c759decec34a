"""A run's own input as text, for lists and searches. Only operators may see it."""

import json
from contextlib import suppress

from tocsin._display import params_text, shorten
from tocsin._specs.job_words import input_words
from tocsin_node.core.model import Run

PAYLOAD_BYTES_MAX = 4096  # a larger payload is neither listed nor searched
SHOWN_CHARS_MAX = 200


def shown(run: Run) -> str:
    """The arguments and parameters that a run's trigger gave, on one line."""
    arguments = input_words(run.template.handler, small_payload(run)).get("args", "")
    text = " ".join(f"{'' if arguments == '{}' else arguments} {_params_text(run)}".split())
    return shorten(text, SHOWN_CHARS_MAX)


def searched(run: Run) -> str:
    """The payload and the parameters that a run's trigger gave."""
    payload = small_payload(run).decode(errors="replace")
    if "\\u" in payload:  # Some clients escape every character that is not ASCII.
        with suppress(ValueError, RecursionError):
            payload += json.dumps(json.loads(payload), ensure_ascii=False)
    return f"{payload} {_params_text(run)}"


def words(run: Run) -> set[str]:
    """The texts that tell a run from its job's others: its key, its part and its arguments."""
    values = [*_members(small_payload(run)).values(), *_members(run.origin.params).values()]
    return {run.origin.key, run.part_name, *(each for each in values if isinstance(each, str))}


def small_payload(run: Run) -> bytes:
    """A delivery has none, because its payload is its destination, which may hold a secret."""
    payload = run.origin.payload or b""
    return payload if run.origin.event is None and len(payload) <= PAYLOAD_BYTES_MAX else b""


def _params_text(run: Run) -> str:
    given = _members(run.origin.params)
    return params_text({name: _text(value) for name, value in given.items()})


def _text(value: object) -> str:
    return value if isinstance(value, str) else json.dumps(value)


def _members(content: bytes) -> dict[str, object]:
    try:
        value = json.loads(content) if content else None
    except ValueError, RecursionError:
        return {}
    return value if isinstance(value, dict) else {}
