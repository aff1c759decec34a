"""What a run requires of a worker, besides its queue and handler.

A worker ignores the fields of an assignment that it does not know, so it lists what it supports in
`Hello.features`. A run is assigned only to a worker that has every feature that it requires.

A job field that makes runs require a feature needs `Trait.GATE`, because a run that is granted in
the entry that creates it is not checked.
"""

from __future__ import annotations

from tocsin_node.core.model import Run

Features = tuple[str, ...]


def required_by(run: Run) -> Features:
    """Called for every waiting run, so keep it cheap."""
    return ("params",) if run.template.params else ()
