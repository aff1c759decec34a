"""The outbox table through Django's ORM, and the databases that have it.

Every query names its database, so that no router can send a read to a replica that lags.
"""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, cast

from django import db
from django.apps import apps
from django.db.models import BooleanField, ExpressionWrapper, Q, QuerySet
from django.db.models.functions import Now

from tocsin.django._testing import is_test
from tocsin.django._worker import project_worker
from tocsin.outbox import Entry, Place
from tocsin.outbox._entries import COLUMNS

if TYPE_CHECKING:
    from tocsin.django.models import Outbox

INSERT_ROWS = 250

_TEST_SUFFIX = " (test)"
_IS_REFUSED = ExpressionWrapper(~Q(error=""), output_field=BooleanField())
_READ_ONLY_STATE = "25006"  # of PostgreSQL
_READ_ONLY_CODES = 1290, 1792  # of MySQL

_with_outbox: set[str] = set()


def _model() -> type[Outbox]:
    """A worker loads this module whether or not Django is set up, and a model needs that."""
    return cast("type[Outbox]", apps.get_model("tocsin", "Outbox"))


def aliases() -> list[str]:
    """The databases that `migrate` gives the table. The first takes the rows of no transaction."""
    if not (apps.models_ready and apps.is_installed("tocsin.django")):
        return []
    found = [
        alias
        for alias, each in db.connections.settings.items()
        if not each["ENGINE"].endswith(".dummy")
        and not each["TEST"]["MIRROR"]
        and db.router.allow_migrate_model(alias, _model())
    ]
    if len(found) < 2:
        return found
    first = db.router.db_for_write(_model())
    return sorted(found, key=lambda alias: alias != first)


def has_outbox(alias: str) -> bool:
    """Whether a database can take rows. A failed insert would abort the caller's transaction."""
    if alias in _with_outbox:
        return True
    allowed = aliases()
    if alias not in allowed or lacks_table(alias):
        return False
    if alias != allowed[0] and _is_replica(alias):
        return False
    _with_outbox.add(alias)
    return True


def lacks_table(alias: str) -> bool:
    """Whether a database needs `migrate`."""
    if alias not in aliases():
        return False
    return _model()._meta.db_table not in db.connections[alias].introspection.table_names()


def _is_replica(alias: str) -> bool:
    """Django's settings need not tell a replica from another database, but a write does."""
    try:
        with db.transaction.atomic(alias):
            _model().objects.using(alias).filter(id=0).update(error="")
    except db.Error as error:
        state = getattr(error.__cause__, "sqlstate", getattr(error.__cause__, "pgcode", None))
        if state == _READ_ONLY_STATE or any(each in error.args for each in _READ_ONLY_CODES):
            return True
        raise
    return False


def missing_table(alias: str) -> str:
    return (
        f"the database {alias} has no outbox, so a crash or an outage can lose its triggers; "
        f"run: manage.py migrate --database {alias}"
    )


def rows(alias: str) -> QuerySet[Outbox]:
    return _model().objects.using(alias).filter(app=_app())


def rows_of_other_apps(alias: str) -> QuerySet[Outbox]:
    """Those of applications that share the database, or of this one's earlier name."""
    return _model().objects.using(alias).exclude(app=_app()).exclude(app__endswith=_TEST_SUFFIX)


def adopt(alias: str, app: str) -> int:
    """Makes another application's rows this one's, and returns how many."""
    return rows_of_other_apps(alias).filter(app=app).update(app=_app())


def _app() -> str:
    """No relay takes a test's rows, even if the test has reached the real database."""
    app = str(project_worker().app)
    return app + _TEST_SUFFIX if is_test() else app


def insert(alias: str, entries: Sequence[Entry]) -> list[Place]:
    """Stores all of the entries or none, in the open transaction if there is one."""
    app = _app()
    made = [_model()(app=app, namespace=namespace_of(each), **each.columns()) for each in entries]
    if db.connections[alias].features.can_return_rows_from_bulk_insert:
        _model().objects.using(alias).bulk_create(made, batch_size=INSERT_ROWS)
    else:  # MySQL returns only the ID of a single row.
        with db.transaction.atomic(alias, savepoint=False):
            for row in made:
                row.save(using=alias)
    return [Place(row.id, row.order_lane, row.timer_lane) for row in made]


def namespace_of(entry: Entry) -> str:
    return entry.job.rpartition("/")[0]


def use_autocommit(alias: str) -> None:
    """For a thread without code of the project, whose writes must commit despite `AUTOCOMMIT`."""
    if not db.connections[alias].settings_dict["AUTOCOMMIT"]:
        db.connections[alias].set_autocommit(True)


@dataclass(frozen=True)
class Store:
    """A `tocsin.outbox.Store` of the application's rows in one database.

    Attributes:
        scope: Selects among those rows, if it is given.
    """

    alias: str
    scope: Q | None = None

    def __str__(self) -> str:
        return f"the outbox of the database {self.alias}"

    def page(self, after_id: int, limit: int) -> list[Place]:
        return _places(self._rows().filter(id__gt=after_id), limit)

    def in_lanes(self, lanes: Collection[int], last_id: int, limit: int) -> list[Place]:
        in_either = Q(order_lane__in=lanes) | Q(timer_lane__in=lanes)
        return _places(self._rows().filter(in_either, id__lte=last_id), limit)

    def load(self, ids: Sequence[int]) -> dict[int, Entry]:
        found = self._rows().filter(id__in=ids).values("id", "create_time", *COLUMNS, now=Now())
        entries = {}
        for row in found:
            values = {name: row[name] for name in COLUMNS}
            values["request"] = bytes(values["request"])
            age = row["now"] - row["create_time"]
            entries[row["id"]] = Entry(**values, age=age.total_seconds())
        return entries

    def settle(self, accepted: Sequence[int], refused: Mapping[int, str]) -> None:
        table = _model().objects.using(self.alias)
        if accepted:
            table.filter(id__in=accepted).delete()
        by_error = defaultdict(list)
        for id, error in refused.items():
            by_error[error].append(id)
        for error, ids in by_error.items():
            table.filter(id__in=ids).exclude(error=error).update(error=error)

    def _rows(self) -> QuerySet[Outbox]:
        return rows(self.alias) if self.scope is None else rows(self.alias).filter(self.scope)


def _places(found: QuerySet[Outbox], limit: int) -> list[Place]:
    values = found.order_by("id").values_list("id", "order_lane", "timer_lane", _IS_REFUSED)
    return list(map(Place._make, values[:limit]))
