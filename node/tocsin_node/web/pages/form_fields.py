"""What the editor's forms share: their fields, and how those become a job.

A form is a flat mapping of text. A field has the name of its job file key, and a cell of a list is
named like `needs.0.job`. Keys without a field are YAML in the field `more`, so the editor accepts
what a job file does and loses nothing of an existing job.
"""

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tocsin._input.files import no_file_access
from tocsin._input.tree import Fault
from tocsin._specs.job_documents import Document, full_name, read_what_is_good
from tocsin._specs.job_words import dumped
from tocsin.errors import InvalidArgument

ROWS_MAX = 200  # in one list; the cluster's own limits are lower
REQUIRED = "enter a value"

Form = Mapping[str, str]

_CELL = re.compile(r"([a-z_]+\.[0-9]{1,6})\.([a-z_]+)")


class Problem(NamedTuple):
    field: str  # empty if it concerns the whole form
    message: str


class Invalid(Exception):
    """The form cannot be saved."""

    def __init__(self, problems: Sequence[Problem]) -> None:
        super().__init__(problems)
        self.problems = list(problems)


@dataclass
class Draft:
    """The part of a job file that a form's fields make.

    Attributes:
        rows: by a path in the document, such as `needs[0]`, the row that it came from.
        aliases: by a key of the document, the field that sets it, if that has another name.
    """

    form: Form
    document: dict[str, Any] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    rows: dict[str, str] = field(default_factory=dict)
    aliases: dict[str, str] = field(default_factory=dict)

    @property
    def more(self) -> str:
        return self.form.get("more", "").removesuffix("\n") + "\n"

    def text(self, name: str) -> str:
        return self.form.get(name, "").strip()

    def take(self, *keys: str, required: bool = False) -> None:
        """Copies the fields that are filled in to the document."""
        for key in keys:
            if text := self.text(key):
                self.document[key] = self.form[key] if key in ("command", "description") else text
            elif required:
                self.problems.append(Problem(key, REQUIRED))

    def take_name(self) -> None:
        if self.text("job").endswith("/"):
            self.problems.append(Problem("job", "enter a name after the namespace"))
        self.take("job", required=True)

    def take_names(self, key: str) -> None:
        if names := self.text(key).replace(",", " ").split():
            self.document[key] = names

    def filled_rows(self, key: str, *typed: str) -> Iterator[tuple[str, dict[str, str]]]:
        """The rows with text in one of the cells `typed`, of which the first is required."""
        for row, cells in rows_of(self.form, key).items():
            if cells.get(typed[0], "").strip():
                yield row, cells
            elif any(cells.get(column, "").strip() for column in typed):
                self.problems.append(Problem(f"{row}.{typed[0]}", REQUIRED))

    def read(self) -> tuple[Document, list[str]]:
        """Returns the job and its warnings. Raises Invalid."""
        if self.problems:
            raise Invalid(self.problems)
        with no_file_access():  # `payload: "@FILE"` would read this server's files
            read = read_what_is_good({"form": self.more + dumped(self.document)})
        if read.faults:
            raise Invalid([self._of_fault(fault) for fault in read.faults])
        if len(read.good) > 1:
            raise Invalid([Problem("more", "remove the second job")])
        warnings = map(self._of_fault, read.warnings)
        return read.good[0], [
            f"More settings, {text}" if name == "more" else text for name, text in warnings
        ]

    def _of_fault(self, fault: Fault) -> Problem:
        path, message = "".join(fault.path.split(", ", 2)[2:]), fault.message
        if path in self.document and fault.kind == "repeated key":
            return self.problem(path, f"More settings also has {path}; keep one of them")
        own = full_name(self.form.get("job", "").strip())
        if fault.kind == "cycle" and (cells := self.upstream_cells({own})):
            return Problem(cells[0], "a job cannot depend on itself")
        key = re.split(r"[: ]", message)[0]
        if not path and key in self.document:
            return self.problem(key, message.removeprefix(f"{key}: "))
        return self.problem(path, message, fault.line)

    def upstream_cells(self, names: Container[str]) -> list[str]:
        """The cells of the upstream jobs that have these full names."""
        return [
            f"{row}.job"
            for key in ("needs", "after")
            for row, cells in rows_of(self.form, key).items()
            if self.in_namespace(cells.get("job", "").strip()) in names
        ]

    def in_namespace(self, job: str) -> str:
        """A job's full name. A bare one is in the namespace of the form's job."""
        namespace = full_name(self.text("job")).partition("/")[0]
        return job if "/" in job else f"{namespace}/{job}"

    def problem(self, path: str, message: str, line: int = 0) -> Problem:
        """Places an error about a path of the document at the field that it came from."""
        for start, row in self.rows.items():
            if path == start or path.startswith(f"{start}."):
                column, _, rest = message.partition(": ")
                if f"{row}.{column}" in self.form:
                    return Problem(f"{row}.{column}", rest)
                cell = row + path.removeprefix(start)
                first = next(name for name in self.form if name.startswith(f"{row}."))
                return Problem(cell if cell in self.form else first, message)
        key = re.split(r"[.\[]", path)[0]
        if key in self.document:
            return Problem(self.aliases.get(key, key), message)
        if not self.more.strip():
            return Problem("", ": ".join(filter(None, (key, message))))
        where = f"line {line}" if 0 < line <= self.more.count("\n") else ""
        return Problem("more", ": ".join(filter(None, (where, path, message))))


def rows_of(form: Form, key: str) -> dict[str, dict[str, str]]:
    """The cells of each row of a list, by the row's name, such as `needs.0`."""
    rows: dict[str, dict[str, str]] = {}
    for name, text in form.items():
        if name.startswith(f"{key}.") and (cell := _CELL.fullmatch(name)):
            rows.setdefault(cell[1], {})[cell[2]] = text
    if len(rows) > ROWS_MAX:
        raise InvalidArgument(f"{key}: got {len(rows)} rows, expected at most {ROWS_MAX}")
    return rows


def cells_of(key: str, rows: Sequence[Mapping[str, str]]) -> dict[str, str]:
    """The inverse of `rows_of`."""
    return {
        f"{key}.{number}.{column}": text
        for number, cells in enumerate(rows)
        for column, text in cells.items()
    }


def fits(value: object) -> bool:
    """Whether a one-line field returns the value unchanged."""
    return value is not None and str(value).isprintable() and str(value) == str(value).strip()


def move(rest: dict[str, Any], form: dict[str, str], *keys: str) -> None:
    """Moves those of a document's keys that fit into fields."""
    for key in keys:
        if fits(rest.get(key)):
            form[key] = str(rest.pop(key))


def more_of(rest: Mapping[str, Any]) -> str:
    # The form's fields will follow this text, so it must not end the YAML document.
    return dumped(rest).replace("\n...\n", "\n") if rest else ""
