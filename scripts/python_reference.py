"""Renders the Python API reference from the library's signatures and docstrings.

Docstrings use Google-style sections. An entry can describe several names: `a, b: text`.
"""

import dataclasses
import enum
import importlib
import inspect
import re
import textwrap
from annotationlib import Format, get_annotations
from collections.abc import Iterable, Iterator, Sequence
from typing import Any

import tocsin

# The modules whose public names each section describes. Their docstrings introduce them.
SECTIONS = {
    "Clients": ("client._sync", "client._async", "client._triggered"),
    "Workers and handlers": ("worker", "sync_report", "context", "upstream", "logs"),
    "Schedules and calendars": ("schedule", "calendar"),
    "Types": ("types", "params", "_log_chunk", "access", "usage", "diagnostics", "graph", "shards"),
    "Errors": ("errors",),
    "Fencing and idempotency": ("fencing", "idempotency"),
    "Webhooks": ("webhooks",),
    "Django": ("django", "django.tasks"),
    "Outbox": ("outbox",),
    "Testing": ("testing",),
}
# Modules that define or export internals too. Only the names that `tocsin` exports are listed.
PARTLY_PUBLIC = ("client._sync", "client._async", "worker")

# The examples run after this code.
EXAMPLE_SETUP = """\
worker = Worker()


@worker.handler
def report(ctx: Context, region: str = "all") -> dict[str, str]:
    return {"region": region}


client = Client()
client.apply_job(handler=report, schedule=Cron("0 7 * * *"))
"""
INTRO = f"""\
Import names from `tocsin`, or from the module in their heading: `fencing.SqlFence` is
`tocsin.fencing.SqlFence`. `help()` shows the same text. For an introduction, see
[Python workers](../guide/workers.md).

The examples omit imports. They assume that the time is 2027-01-01 00:00 UTC, and that this job
exists and its worker is running:

```python
{EXAMPLE_SETUP}```"""

HEADING = re.compile(r"(?m)^(Args|Attributes|Returns|Yields|Raises|Example):\n")
COLUMNS = {"Args": "Argument", "Attributes": "Attribute", "Raises": "Raises"}


def table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(
        "| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in row) + " |"
        for row in [titles, ["---"] * len(titles), *rows]
    )


def exports(module_name: str) -> dict[str, Any]:
    """A module's public values, by their name in the reference. Those with examples come first."""
    module = importlib.import_module(f"tocsin.{module_name}")
    defined = [
        name
        for name in list(vars(module))
        if not name.startswith("_")
        and getattr(getattr(module, name), "__module__", "") == module.__name__
    ]
    found = {}
    for name in dict.fromkeys([*defined, *getattr(module, "__all__", ())]):
        if name in tocsin.__all__:
            found[name] = getattr(module, name)
        elif module_name not in PARTLY_PUBLIC and name in getattr(module, "__all__", defined):
            found[f"{module_name}.{name}"] = getattr(module, name)
    return dict(sorted(found.items(), key=lambda item: "Example" not in parse(item[1])))


def members(cls: type) -> dict[str, Any]:
    """The public methods and properties of a class and its private bases, in source order."""
    if cls is tocsin.AsyncClient:  # described once, under Client
        return {}
    private = [
        base
        for base in cls.__bases__
        if re.match(r"tocsin\.(.+\.)?_", base.__module__) and base.__name__ not in tocsin.__all__
    ]
    return {
        name: getattr(cls, name)
        for owner in (cls, *private)
        for name, value in vars(owner).items()
        if not name.startswith("_")
        and (inspect.isfunction(value) or isinstance(value, property | classmethod | staticmethod))
    }


def parse(value: object) -> dict[str, str]:
    """The sections of a docstring. The text before the first one has the key ''."""
    text, *rest = HEADING.split(inspect.cleandoc(value.__doc__ or ""))
    bodies = (textwrap.dedent(body).strip() for body in rest[1::2])
    return {"": text.strip(), **dict(zip(rest[::2], bodies, strict=True))}


def entries(section: str) -> list[tuple[list[str], str]]:
    found = (entry.partition(": ") for entry in re.split(r"\n(?=\S)", section) if entry)
    return [(re.split(r",\s+", names), text) for names, _, text in found]


def short(annotation: object) -> str:
    """An annotation or default value, without module names."""
    text = annotation if isinstance(annotation, str) else inspect.formatannotation(annotation)
    return re.sub(r"\b(?:[a-z_]+\.)+(?=[A-Za-z])", "", text)


def literal(value: object) -> str:
    if isinstance(value, enum.Enum):
        return f"{type(value).__name__}.{value.name}"
    return repr(value) if isinstance(value, str) else short(repr(value))


def as_written(function: Any) -> inspect.Signature:
    """The signature with the annotations' source text, which keeps the names of aliases."""
    return inspect.signature(function, annotation_format=Format.STRING)


def signature(name: str, value: Any) -> str:
    if isinstance(value, property):
        return f"{name}: {short(as_written(value.fget).return_annotation)}"
    found, parts = as_written(value), []
    for each in found.parameters.values():
        if each.name == "self":
            continue
        if each.kind is each.KEYWORD_ONLY and not any(part.startswith("*") for part in parts):
            parts.append("*")
        part = {each.VAR_POSITIONAL: "*", each.VAR_KEYWORD: "**"}.get(each.kind, "") + each.name
        part += f": {short(each.annotation)}"
        parts.append(part if each.default is each.empty else f"{part} = {literal(each.default)}")
        if each.kind is each.POSITIONAL_ONLY:
            parts = [*(part for part in parts if part != "/"), "/"]
    start = f"async {name}(" if inspect.iscoroutinefunction(value) else f"{name}("
    end = ")" if inspect.isclass(value) else f") -> {short(found.return_annotation)}"
    line = start + ", ".join(parts) + end
    return line if len(line) <= 100 else "\n".join([start, *(f"    {p}," for p in parts), end])


class Page:
    """Renders the reference, and links the public names that it mentions."""

    def __init__(self) -> None:
        self.values = {
            name: value
            for modules in SECTIONS.values()
            for module in modules
            for name, value in exports(module).items()
        }
        self.headings = {name for name, value in self.values.items() if callable(value)}
        for name, value in self.values.items():
            if inspect.isclass(value):
                self.headings |= {f"{name}.{member}" for member in members(value)}

    def render(self) -> Iterator[str]:
        yield INTRO
        yield table(
            ("Section", "Names"),
            (
                (f"[{title}](#{anchor(title)})", self.index(n for m in modules for n in exports(m)))
                for title, modules in SECTIONS.items()
            ),
        )
        for title, modules in SECTIONS.items():
            yield f"## {title}"
            for module in modules:
                if module not in PARTLY_PUBLIC and not re.search(r"\b_", module):
                    if module != modules[0]:  # or its text would continue the previous entry
                        yield f"### Module `tocsin.{module}`"
                    yield self.prose(parse(importlib.import_module(f"tocsin.{module}"))[""])
                values = exports(module)
                if constants := [name for name in values if name not in self.headings]:
                    rows = [(f"`{name}`", f"`{literal(values[name])}`") for name in constants]
                    yield table(("Name", "Value"), rows)
                for name, value in values.items():
                    if name in self.headings:
                        yield from self.entry(name, value, level=3)

    def entry(self, name: str, value: Any, level: int) -> Iterator[str]:
        yield f"{'#' * level} {name}"
        is_class, sections = inspect.isclass(value), parse(value)
        if not is_class or is_constructed(value):
            yield f"```python\n{signature(name.rpartition('.')[2], value)}\n```"
        yield self.prose(sections.pop(""))
        if is_class:
            if bases := [
                f"`{base.__name__}`"
                for base in value.__bases__
                if base.__name__ in self.headings or issubclass(base, BaseException)
            ]:
                yield self.prose(f"Subclass of {' and '.join(bases)}.")
            if issubclass(value, enum.Enum) or "__dataclass_fields__" in vars(value):
                yield self.fields(value, sections.pop("Attributes", ""))
        for title, body in sections.items():
            if title in COLUMNS:
                rows = [
                    (self.prose(", ".join(f"`{each}`" for each in names)), self.prose(text))
                    for names, text in entries(body)
                ]
                yield table((COLUMNS[title], "When" if title == "Raises" else "Description"), rows)
            elif title == "Example":
                yield f"```pycon\n{body}\n```"
            else:
                yield f"**{title}:** {self.prose(body)}"
        if is_class:
            found = {f"{name}.{member}": each for member, each in members(value).items()}
            if len(found) > 10:
                yield f"Members: {self.index(sorted(found))}."
            for member, each in found.items():
                yield from self.entry(member, each, level + 1)

    def fields(self, cls: Any, attributes: str) -> str:
        """The values of an enum or the fields of a dataclass, with their descriptions."""
        texts = {name: self.prose(text) for names, text in entries(attributes) for name in names}
        if issubclass(cls, enum.Enum):
            if not texts:
                return f"Values: {', '.join(f'`{each.name}`' for each in cls)}."
            rows = [[f"`{each.name}`", texts.get(each.name, "")] for each in cls]
            return table(("Value", "Description"), rows)
        rows = []
        types = get_annotations(cls, format=Format.STRING)
        for field in dataclasses.fields(cls):
            if field.name in types:
                default = field.default
                # A field that `repr` hides may have another default each time, such as a time.
                if callable(field.default_factory) and field.repr:
                    default = field.default_factory()
                shown = "" if default is dataclasses.MISSING else f" = {literal(default)}"
                rows.append(
                    [f"`{field.name}`", f"`{types[field.name]}{shown}`", texts.get(field.name, "")]
                )
        width = 3 if texts else 2
        return table(
            ("Field", "Type and default", "Description")[:width], (r[:width] for r in rows)
        )

    def prose(self, text: str) -> str:
        text = re.sub(r"docs/(\w+/(\w+)\.md)", r"[\2](../\1)", text)
        return re.sub(
            r"`([\w.]+)`",
            lambda code: (
                f"[{code[0]}](#{anchor(code[1])})" if code[1] in self.headings else code[0]
            ),
            text,
        )

    def index(self, names: Iterable[str]) -> str:
        return ", ".join(
            f"[{name.rpartition('.')[2]}](#{anchor(name)})"
            for name in names
            if name in self.headings
        )


def is_constructed(cls: Any) -> bool:
    """Whether to show a constructor: one with documented arguments, or with positional fields."""
    if "__dataclass_fields__" in vars(cls):
        return not any(field.kw_only for field in dataclasses.fields(cls))
    is_raised = issubclass(cls, tocsin.AttemptFailed)
    return is_raised or cls is tocsin.AsyncClient or "Args" in parse(cls)


def anchor(heading: str) -> str:
    return heading.lower().replace(".", "").replace(" ", "-")
