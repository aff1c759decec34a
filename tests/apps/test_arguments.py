"""An argument reaches its function equal to what was sent, or the sender raises."""

import contextlib
import enum
import itertools
import json
import uuid
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, TypeAliasType, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import pytest
from django.utils.datastructures import MultiValueDict
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    Base64Bytes,
    BaseModel,
    ConfigDict,
    Field,
    Json,
    PositiveInt,
    RootModel,
    SecretBytes,
    SecretStr,
    computed_field,
    model_validator,
)
from pydantic.alias_generators import to_camel

from tests.support.generated_values import receive
from tocsin import AttemptFailed, Job, SyncError, Trigger, Worker
from tocsin.testing import Cluster, run_handler


class Animal(BaseModel):
    name: str


class Dog(Animal):
    breed: str


class Cat(BaseModel):
    name: str


class Login(BaseModel):
    user: str
    password: SecretStr


class Patch(BaseModel):
    name: str | None = None
    email: str | None = None
    tags: list[str] = Field(default_factory=list)


class Aliased(BaseModel):
    written: int = Field(0, serialization_alias="out")
    read: int = Field(0, validation_alias="in")
    chosen: int = Field(0, validation_alias=AliasChoices("a", "b"))
    nested: int = Field(0, validation_alias=AliasPath("outer", 1, "inner"))


class Hidden(BaseModel):
    count: int = Field(0, exclude=True)


class Computed(BaseModel):
    model_config = ConfigDict(extra="forbid")
    text: Json[list[int]]

    @computed_field
    def size(self) -> int:
        return len(self.text)


class Doubled(BaseModel):
    count: Annotated[int, AfterValidator(lambda count: count * 2)]


class Owner(BaseModel):
    model_config = ConfigDict(strict=True, extra="allow")
    pet: Cat | Animal = Field(alias="Pet")
    since: date
    photo: bytes = b""


class Reading(BaseModel):
    value: float | None


class Named(TypedDict):
    name: str


class Colour(enum.StrEnum):
    RED = "red"


@dataclass
class Home:
    pet: Cat | Animal
    patch: Patch


T = TypeVar("T")
Pet = TypeAliasType("Pet", Cat | Dog)
Count = TypeAliasType("Count", PositiveInt)
Several = TypeAliasType("Several", list[T] | None, type_params=(T,))
Blob = Annotated[bytes, Field(max_length=9)]

DAY = date(2027, 1, 2)
DOG = Dog(name="a", breed="b")
LOGIN = Login(user="a", password="hunter2")  # noqa: S106
ALIASED = Aliased.model_validate({"written": 7, "in": 8, "b": 9, "outer": [0, {"inner": 6}]})


def declare(kind, worker=None, **options):
    """Returns a job with one parameter of this type, and the list of what it receives."""
    received = []

    def take(item):
        received.append(item)

    take.__annotations__["item"] = kind
    return (worker or Worker(app="shop")).job(**options)(take), received


def deliver(kind, value):
    job, received = declare(kind)
    receive(job, job.payload(value))
    return received[0]


EQUAL = [
    (Aliased, ALIASED),
    (dict[str, list[Aliased]], {"a": [ALIASED]}),
    (RootModel[list[Patch]], RootModel[list[Patch]]([Patch(name="a")])),
    (Computed, Computed(text="[1]")),
    (Hidden, Hidden()),
    (bytes, b"\xff"),
    (Blob, b"text"),
    (Blob, b"\xff"),
    (bytes | str, "abcd"),
    (str | bytes, b"abcd"),
    (date | str, "2027-01-02"),
    (str | date, DAY),
    (str | Colour, Colour.RED),
    (int | Decimal, Decimal(1)),
    (Animal | Dog, DOG),
    (Cat | Animal, Animal(name="a")),
    (tuple[Cat | Animal, ...], (Animal(name="a"), Cat(name="a"))),
    (dict[str | date, set[str | date]], {DAY: {DAY, "2027-01-02"}}),
    (Home, Home(Animal(name="a"), Patch(name="b"))),
    (Owner, Owner(Pet=Animal(name="a"), since=DAY, photo=b"\xff", more=1)),
    (Pet, DOG),
    (list[Pet], [DOG, Cat(name="a")]),
    (Several[Pet], [DOG]),
]


@pytest.mark.parametrize(("kind", "value"), EQUAL, ids=[str(each[0]) for each in EQUAL])
def test_a_value_arrives_equal(kind, value):
    received = deliver(kind, value)
    assert (type(received), received) == (type(value), value)


def test_unset_fields_stay_unset():
    assert deliver(Patch, Patch(name=None)).model_dump(exclude_unset=True) == {"name": None}


def test_a_generated_default_is_sent():
    class Event(BaseModel):
        id: uuid.UUID = Field(default_factory=uuid.uuid4)
        day: date = Field(default_factory=date.today)
        note: str = ""

    event, (job, _) = Event(), declare(Event)
    assert json.loads(job.payload(event))["item"] == {"id": str(event.id), "day": str(event.day)}


@pytest.mark.parametrize("time", ["2027-03-27T09:00", "2027-10-31T02:30"])
def test_a_zone_becomes_its_offset(time):
    sent = datetime.fromisoformat(time).replace(tzinfo=ZoneInfo("Europe/Berlin"), fold=1)
    received = deliver(datetime, sent)
    assert (received.timestamp(), received.utcoffset()) == (sent.timestamp(), timedelta(hours=1))


@pytest.mark.parametrize(
    ("kind", "value", "expected"),
    [
        (date | None, "2027-01-02", DAY),
        (float, 1, 1.0),
        (list[int], (1, 2), [1, 2]),
        (Animal, {"name": "a"}, Animal(name="a")),
        (Annotated[str, AfterValidator(str.lower)], "A", "a"),
    ],
)
def test_plain_values_are_converted_as_the_annotation_asks(kind, value, expected, caplog):
    assert deliver(kind, value) == expected
    assert caplog.messages == []


def test_a_parameter_without_a_type_gets_json_and_the_sender_warns_once(caplog):
    assert [deliver(Any, {"when": DAY}) for _ in range(2)] == [{"when": "2027-01-02"}] * 2
    assert caplog.messages == ["take: item['when'] is sent as date, but would arrive as str"]


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Login, LOGIN, r"item\.password is a SecretStr.*ctx\.secret"),
        (Any, [LOGIN], r"item\[0\]\.password is a SecretStr.*ctx\.secret"),
        (SecretBytes, SecretBytes(b"hunter2"), r"ctx\.secret"),
        (Animal, DOG, "sent as Dog, but would arrive as Animal"),
        (list[Animal], [DOG], r"item\[0\] is sent as Dog"),
        (Hidden, Hidden(count=7), r"item\.count is excluded"),
        (Doubled, Doubled(count=1), r"item\.count would arrive with another value"),
        (Named, {"name": "a", "age": 1}, "lose some of its keys"),
        (Reading, Reading(value=float("nan")), r"item\.value|Out of range"),
        (float, 2**53 + 1, "sent as int"),
        (Count, -1, "greater than 0"),
        (list[Count], [-1], "greater than 0"),
    ],
)
def test_a_value_that_would_change_is_refused(kind, value, message):
    job, _ = declare(kind)
    with pytest.raises((TypeError, ValueError), match=message) as raised:
        job.payload(value)
    assert "hunter2" not in str(raised.value)


def test_a_recursive_alias_is_treated_as_its_value():
    type Tree[T] = T | list[Tree[T]] | dict[str, Tree[T]]
    tree = [DAY, {"a": [DAY]}]
    assert deliver(Tree[date], tree) == tree
    with pytest.raises(ValueError, match="argument 'item'"):
        deliver(Tree[date], [[1]])


def test_an_alias_declares_a_parameter_like_its_value():
    job, _ = declare(TypeAliasType("Size", Literal["s", "m"]), params=["item"])
    with pytest.raises(ValueError, match="parameter item"):
        job.trigger("xl")


@pytest.mark.parametrize(
    "tree", [["os.system", "a"], ["date", 5], ["date"], 5, None, {"date": 1}], ids=str
)
def test_a_damaged_tagged_value_fails_the_attempt(tree):
    job, _ = declare(date | str)
    with pytest.raises(AttemptFailed) as raised:
        run_handler(job, item=["tocsin.tagged.v1", tree])
    assert raised.value.kind == "arguments-invalid"


async def send_many(cluster, job, value):
    await cluster.client.trigger_many([Trigger(job.name, job.payload(value))])


SENDERS = {
    "trigger": lambda cluster, job, value: job.trigger_async(value),
    "using": lambda cluster, job, value: job.using(cluster.client, delay=1).trigger_async(value),
    "using args": lambda cluster, job, value: job.using(args={"item": value}).trigger_async(),
    "trigger_many": send_many,
}
EITHER = Patch | Cat | Animal


@pytest.mark.parametrize("send", SENDERS.values(), ids=SENDERS)
async def test_every_trigger_delivers_or_refuses(send):
    worker = Worker(app="shop")
    job, received = declare(EITHER, worker, args={"item": Cat(name="default")})
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        with pytest.raises(ValueError, match="sent as Dog"):
            await send(cluster, job, DOG)
        await send(cluster, job, Animal(name="a"))
        await cluster.advance(5)
        assert len(await cluster.runs("take")) == 1
    assert received == [Animal(name="a")]


async def test_stored_args_and_run_handler_deliver_or_refuse():
    worker = Worker(app="shop")
    job, received = declare(EITHER, worker, args={"item": Cat(name="declared")})
    async with Cluster.embedded() as cluster:
        await cluster.serve(worker)
        await worker.sync_async()
        await job.trigger_async()
        await cluster.advance(1)
        await cluster.client.apply_job("b", handler=job, args={"item": Cat(name="applied")})
        await cluster.client.trigger("b")
        await cluster.advance(1)
        with pytest.raises(ValueError, match="sent as Dog"):
            await cluster.client.apply_job("c", handler=job, args={"item": DOG})
    run_handler(job, item=Cat(name="tested"))
    assert received == [Cat(name=name) for name in ("declared", "applied", "tested")]
    with pytest.raises(ValueError, match="sent as Dog"):
        run_handler(job, item=DOG)
    with pytest.raises(ValueError, match=r"args: .*sent as Dog"):
        declare(EITHER, args={"item": DOG})


async def test_args_whose_type_is_defined_later_are_checked_by_the_sync(monkeypatch):
    worker = Worker(app="shop")
    declare("Later", worker, args={"item": DOG})
    monkeypatch.setitem(globals(), "Later", Animal)
    async with Cluster.embedded() as cluster:
        with pytest.raises(SyncError, match="sent as Dog"):
            await worker.sync_async(cluster.client)


async def test_a_secret_is_refused_without_an_annotation():
    with pytest.raises(TypeError, match=r"ctx\.secret"):
        Job.json(login=LOGIN)
    with pytest.raises(TypeError, match=r"ctx\.secret"):
        run_handler(lambda ctx, login: None, login=LOGIN)
    async with Cluster.embedded() as cluster:
        await cluster.client.apply_job("a", handler="a")
        with pytest.raises(TypeError, match=r"ctx\.secret"):
            await cluster.client.trigger("a", args={"login": LOGIN})
        with pytest.raises(TypeError, match=r"ctx\.secret"):
            await cluster.client.trigger_many([Trigger("a", args={"login": LOGIN})])
        assert await cluster.runs("a") == []
    assert Job.json(text="**********") == b'{"text": "**********"}'


def test_a_model_that_json_would_change_causes_a_warning_without_an_annotation(caplog):
    assert json.loads(Job.json(items=[Patch(), ALIASED]))["items"][1]["out"] == 7
    (warning,) = caplog.messages
    assert warning.startswith("Aliased.written would arrive with another value in a @worker.job")


def test_an_option_that_is_passed_as_an_argument_points_to_using():
    job, _ = declare(int)
    with pytest.raises(TypeError, match=r"take\.using\(delay=\.\.\.\)\.trigger"):
        job.trigger(1, delay="1m")

    @Worker().job
    def wait(delay: str): ...

    assert wait.payload(delay="1m") == b'{"delay": "1m"}'


@dataclass(frozen=True)
class Line:
    sku: str
    qty: int = 1


class Photo(BaseModel):
    raw_data: bytes = Field(b"", alias="data")


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        (Line, {"sku": "a", "quantity": 5}, r"item\['quantity'\] would be dropped"),
        (list[Line], [{"sku": "a", "qtty": 5}], r"item\[0\]\['qtty'\]"),
        (set[Line], [{"sku": "a", "qtty": 5}], "'qtty'"),
        (Patch | None, {"mail": "a"}, "'mail'"),
        (Photo, {"raw_data": "a"}, "'raw_data'"),
        (RootModel[list[Patch]], [{"mail": "a"}], "'mail'"),
        (Photo, {"data": b"abc"}, "another value"),
        (bytes, "test", "sent as str"),
        (list[bytes], ["test"], "sent as str"),
        (str, b"abc", "sent as bytes"),
        (dict[str, str | None], {"a": b"abc"}, "sent as bytes"),
    ],
)
def test_keys_and_bytes_that_would_not_arrive_are_refused(kind, value, message):
    with pytest.raises(ValueError, match=message):
        declare(kind)[0].payload(value)


def test_keys_that_a_model_reads_or_chooses_to_ignore_are_accepted(caplog):
    class Migrating(BaseModel):
        quantity: int = 1

        @model_validator(mode="before")
        @classmethod
        def rename(cls, data):
            return {"quantity": data["qty"]}

    class Hook(BaseModel):
        model_config = ConfigDict(extra="ignore")
        id: int

    assert deliver(Aliased, {"written": 7, "in": 8, "b": 9, "outer": [0, {"inner": 6}]}) == ALIASED
    assert deliver(Migrating, {"qty": 5}).quantity == 5
    assert deliver(Doubled, {"count": 1}).count == 2
    assert deliver(Base64Bytes, "YWJj") == b"abc"
    assert caplog.messages == []
    assert deliver(Hook, {"id": 1, "more": 2}) == Hook(id=1)
    assert deliver(dict, {"raw": b"abc"}) == {"raw": "YWJj"}
    assert len(caplog.messages) == 2


def test_repeated_keys_and_the_zone_of_a_time_cause_warnings(caplog):
    query = MultiValueDict({"a": ["1", "2"]})
    assert deliver(dict[str, list[str]], query) == {"a": ["1", "2"]}
    assert deliver(dict, query) == {"a": "2"}
    assert deliver(time, time(9, tzinfo=ZoneInfo("Europe/Berlin"))) == time(9)
    repeated, zone = caplog.messages
    assert "one value of each repeated key" in repeated
    assert "without its time zone" in zone


@pytest.mark.parametrize(
    ("kind", "value", "name"),
    [
        (float, Decimal(1), "Decimal"),
        (list[float], [Decimal(1)], "Decimal"),
        (date, datetime.fromisoformat("2027-01-02T09:00"), "datetime"),
    ],
)
def test_an_error_names_the_type_that_was_passed(kind, value, name):
    with pytest.raises(ValueError, match=f"passed: {name}"):
        declare(kind)[0].payload(value)


class Page(BaseModel, Generic[T]):
    v: T


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Page[int], Page(v=1)),
        (Page, Page[int](v=1)),
        (list[Page[date]], [Page(v=DAY)]),
        (Page[Cat | Animal], Page(v=Animal(name="a"))),
    ],
)
def test_a_generic_model_need_not_name_its_parameters(kind, value, caplog):
    assert deliver(kind, value) == value
    assert not caplog.records


def test_the_fields_of_a_generic_model_are_still_compared():
    with pytest.raises(ValueError, match=r"item\.v is sent as Dog"):
        deliver(Page[Animal], Page(v=DOG))
    assert type(deliver(Page[Any] | Page[int], Page[int](v=1))) is Page[int]


@pytest.mark.parametrize("eq", [False, True])
def test_an_attrs_field_may_change_only_if_equality_ignores_it(eq):
    clock = itertools.count()

    @attrs.define
    class Stamped:
        name: str
        stamp: int = attrs.field(init=False, eq=eq)

        def __attrs_post_init__(self):
            self.stamp = next(clock)

    with pytest.raises(ValueError, match=r"item\.stamp") if eq else contextlib.nullcontext():
        assert deliver(Stamped, Stamped("a")) == Stamped("a")


def test_a_dictionary_may_use_generated_aliases_and_omit_a_list():
    class Order(BaseModel):
        model_config = ConfigDict(alias_generator=to_camel)
        order_id: int
        line_items: list[str] = Field(default_factory=list)

    assert deliver(Order, {"orderId": 1}) == deliver(Order, Order(orderId=1)) == Order(orderId=1)
