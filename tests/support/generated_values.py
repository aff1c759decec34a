"""Random annotations with values: dataclasses and pydantic models, nested in unions and containers.

A seed gives the same cases in every process, and with every release of Tocsin.
"""

import dataclasses
import enum
import itertools
import random
import types
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Union
from uuid import UUID

import pydantic
from pydantic import AliasChoices, AliasPath, Field, SecretStr

from tocsin import Worker

try:
    from tocsin.worker._attempts._arguments import call_arguments
    from tocsin.worker._declaring._declared import as_handler
except ImportError:  # tests/release/test_stored_arguments.py runs this under release 0.3.0
    from tocsin.worker._attempt import call_arguments
    from tocsin.worker._declared import as_handler

Colour = enum.Enum("Colour", {"RED": "red", "SEVEN": "7"})
SECRET = "hunter2"
SHORT_BYTES = Annotated[bytes, Field(max_length=9)]
LEAVES = [
    (int, [0, 7, -(2**60)]),
    (float, [0.5, 1.0]),
    (bool, [True, False]),
    (str, ["", "red", "abcd", "2027-01-02", "7", "é"]),
    (bytes, [b"", b"abcd", b"\xff\x00"]),
    (SHORT_BYTES, [b"abcd", b"\xff"]),
    (date, [date(2027, 1, 2)]),
    (datetime, [datetime(2027, 1, 2, tzinfo=UTC)]),
    (timedelta, [timedelta(seconds=90)]),
    (Decimal, [Decimal(7), Decimal("0.10")]),
    (UUID, [UUID(int=1)]),
    (Colour, list(Colour)),
]


class Generator:
    """Makes a type, and a function that makes its values.

    Attributes:
        may_be_refused: The type has a secret or an excluded field, or a value is of a subclass.
    """

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.numbers = itertools.count()
        self.may_be_refused = False

    def kind(self, depth):
        makers = [self.leaf, self.model, self.model, self.dataclass, self.union, self.container]
        return self.random.choice(makers if depth else [self.leaf])(depth - 1)

    def leaf(self, depth):
        if self.random.random() < 0.03:
            self.may_be_refused = True
            return SecretStr, lambda: SecretStr(SECRET)
        kind, values = self.random.choice(LEAVES)
        return kind, lambda: self.random.choice(values)

    def union(self, depth):
        members = [self.kind(depth), self.kind(depth)]
        if self.random.random() < 0.3:
            members.append((None, lambda: None))
        kind = Union[tuple(kind for kind, _ in members)]  # noqa: UP007
        return kind, lambda: self.random.choice(members)[1]()  # noqa: PLW0108 - chosen for each value

    def container(self, depth):
        kind, make = self.kind(depth)
        return self.random.choice(
            [
                (list[kind], lambda: [make(), make()]),
                (tuple[kind, ...], lambda: (make(),)),
                (dict[str, kind], lambda: {"key": make()}),
            ]
        )

    def dataclass(self, depth):
        fields = {name: self.kind(depth) for name in "ab"[: self.random.randint(1, 2)]}
        kinds = [(name, kind) for name, (kind, _) in fields.items()]
        made = dataclasses.make_dataclass(f"Data{next(self.numbers)}", kinds)
        child = dataclasses.make_dataclass("Child", [], bases=(made,))
        return made, lambda: self.either(made, child)(*(make() for _, make in fields.values()))

    def model(self, depth):
        fields, inputs = {}, []
        for name in "abc"[: self.random.randint(1, 3)]:
            kind, make = self.kind(depth)
            options, key = self.aliases(name)
            is_optional = self.random.random() < 0.5
            if is_optional:
                options["default"] = make()
            if self.random.random() < 0.04:
                options["exclude"] = self.may_be_refused = True
            fields[name] = (kind, Field(**options))
            inputs.append((key, make, is_optional))
        config = {"extra": self.random.choice(["ignore", "forbid"])}
        made = pydantic.create_model(f"Model{next(self.numbers)}", __config__=config, **fields)
        child = pydantic.create_model("Child", __base__=made, more=(int, 1))

        def make_model():
            given = {
                key: {"inner": make()} if key.startswith("outer") else make()
                for key, make, is_optional in inputs
                if not is_optional or self.random.random() < 0.5
            }
            return self.either(made, child).model_validate(given)

        return made, make_model

    def aliases(self, name):
        """A field's options, and the key under which it is validated."""
        other = name.upper()
        return self.random.choice(
            [
                ({}, name),
                ({}, name),
                ({"alias": other}, other),
                ({"serialization_alias": other}, name),
                ({"validation_alias": other}, other),
                ({"validation_alias": AliasChoices(other, name)}, name),
                ({"validation_alias": AliasPath(f"outer{other}", "inner")}, f"outer{other}"),
            ]
        )

    def either(self, kind, subclass):
        if self.random.random() < 0.04:
            self.may_be_refused = True
            return subclass
        return kind


@dataclasses.dataclass
class Case:
    """A declared function that appends its argument to `received`, and a value to send to it."""

    job: object
    value: object
    received: list
    may_be_refused: bool


def case(seed):
    generator, received = Generator(seed), []
    kind, make = generator.kind(3)

    def take(item):
        received.append(item)

    take.__annotations__["item"] = kind
    return Case(Worker().job(take), make(), received, generator.may_be_refused)


def receive(job, payload):
    """Calls a declared function as a worker does. `run_handler` would encode the values again."""
    context = types.SimpleNamespace(params={})
    call_arguments(job.name, as_handler(job), context, payload, raw=False)()


def described(value):
    """Everything that a function could notice about a value, as JSON."""
    if isinstance(value, pydantic.BaseModel):
        parts = [described(vars(value)), sorted(value.model_fields_set)]
    elif dataclasses.is_dataclass(value):
        parts = described(vars(value))
    elif isinstance(value, dict):
        parts = {key: described(item) for key, item in value.items()}
    elif isinstance(value, list | tuple):
        parts = [described(item) for item in value]
    else:
        parts = value.get_secret_value() if isinstance(value, SecretStr) else str(value)
    return [type(value).__name__, parts]
