"""What a planner returns, and the parts that several planners share."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any, NamedTuple

from tocsin._advice import counted
from tocsin.errors import InvalidArgument
from tocsin_node.web.pages.dialogs.asking import Asked
from tocsin_node.web.pages.view import View

# How long a pause can last, by the value of the option `resumeIn`.
PAUSE_HOURS = {"1": "In 1 hour", "4": "In 4 hours", "24": "In 1 day", "168": "In 1 week"}


class Outcome(NamedTuple):
    """What the user is shown afterwards.

    Attributes:
        page: the page to open; "" to stay.
        refused: the selected rows that were left as they were.
    """

    message: str = ""
    tone: str = "succeeded"
    page: str = ""
    refused: Sequence[str] = ()


_SILENT = Outcome()


@dataclass(frozen=True, slots=True)
class Plan:
    """What a button would do now.

    Attributes:
        template: in `templates/dialogs/`. Its output is the question, which must not depend on
            the clock. Its macro `options`, if it has one, renders the dialog's fields.
        calls: the requests that Confirm sends, by the name of what each changes. Without any,
            there is nothing to confirm.
        done: the outcome, or a function of the calls' answers.
        asks: False if there is nothing to know first, so that the button acts at once.
        condition: the leader's digest of the plan, which then counts instead of the question.
        version: that of the definition which the plan is about, if an edit must void it.
    """

    template: str
    values: Mapping[str, Any]
    calls: Mapping[str, Any]
    done: Outcome | Callable[[Sequence[Any]], Outcome] = _SILENT
    asks: bool = True
    condition: str = ""
    version: int = 0


def subject(asked: Asked, names: Sequence[str], noun: str) -> str:
    """A selection goes by its size, and anything else by its name."""
    return counted(len(names), noun) if asked.selected else ", ".join(names)


def pause_fields(view: View, asked: Asked) -> dict[str, Any]:
    """The options that the pauses of jobs, queues and namespaces share, as request fields."""
    fields: dict[str, Any] = {"note": asked.options.get("note", "").strip()}
    if hours := asked.options.get("resumeIn"):
        if hours not in PAUSE_HOURS:
            raise InvalidArgument(f"resumeIn: expected one of {', '.join(PAUSE_HOURS)}")
        fields["resume_time"] = view.now + timedelta(hours=int(hours))
        fields["silent"] = "silent" in asked.options
    return fields


def page_of(run: Any) -> str:
    return f"/runs/{run.name}{'?repeated=1' if run.repeated else ''}"
