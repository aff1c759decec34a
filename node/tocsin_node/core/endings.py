"""Why a run has ended without a success, for the rules that depend on it.

A run's `reason` is for people, and a user can choose its text. Rules read its `Ending` instead.
Before schema 13 only the text was stored, so this module alone recognizes those messages.
"""

from tocsin_node.core import schemas
from tocsin_node.core.model import Ending, Run

# Journals and stored runs have these texts, so they must not change.
REPLACED = "a newer run of its job is due"
LAPSED = "start deadline passed"
SUPERSEDED = "superseded by a newer run of its key"
# These error kinds begin a message, and are followed by a colon.
UNMET = "upstream-unmet"
CHILDREN_FAILED = "children-failed"
NO_HOSTS = "no-hosts"

_BY_MESSAGE = {REPLACED: Ending.REPLACED, LAPSED: Ending.LAPSED, SUPERSEDED: Ending.SUPERSEDED}
_BY_KIND = {UNMET: Ending.UNMET, CHILDREN_FAILED: Ending.CHILDREN, NO_HOSTS: Ending.CHILDREN}


def of(run: Run) -> Ending:
    """Why a run has ended or is being cancelled. It has no meaning after a success."""
    stage = run.stage
    if stage.ending is not Ending.UNRECORDED:
        return stage.ending
    kind = stage.reason.partition(": ")[0]
    return _BY_MESSAGE.get(stage.reason) or _BY_KIND.get(kind, Ending.OTHER)


def stored(schema: int, ending: Ending) -> Ending:
    """The value to store for an ending under a schema."""
    return ending if schema >= schemas.STORED_ENDINGS else Ending.UNRECORDED


def names_part(message: str, blamed: str | None, part: str) -> bool:
    """Whether a message is about a part. `blamed` is that part, or None if it was not recorded."""
    if blamed is None:
        return message.partition(": ")[0] == part
    return blamed == part
