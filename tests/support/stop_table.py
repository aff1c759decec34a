"""The manual's table of how a stopped attempt ends."""

from pathlib import Path

STOPS = "drain", "timeout", "cancellation", "lost lease"


def outcomes():
    """Returns the outcome for each kind of work, reaction and stop."""
    page = (Path(__file__).parents[2] / "docs/guide/workers.md").read_text()
    head, _, *rows = page[page.index("| Work | Reaction |") :].partition("\n\n")[0].splitlines()
    assert head.lower().endswith(f"{' | '.join(STOPS)} |")
    return {
        (kind, reaction, stop): outcome
        for kinds, reactions, *cells in (
            r.lower().replace("`", "")[2:-2].split(" | ") for r in rows
        )
        for kind in kinds.split(", ")
        for reaction in reactions.split(", ")
        for stop, outcome in zip(STOPS, cells, strict=True)
    }


def ending_of(run):
    """How a run of one attempt has ended, in the table's words."""
    (attempt,) = run.attempts
    failure = attempt.error.kind if attempt.error else attempt.outcome
    return (failure if run.state == "FAILED" else run.state).lower()
