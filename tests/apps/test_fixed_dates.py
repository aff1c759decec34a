"""A sync refuses a date that was read from the clock at import, and accepts one that was chosen."""

import importlib
import sys
from datetime import UTC, datetime

import pytest

from tocsin.errors import SyncError
from tocsin.testing import Cluster

TODAY = datetime.now(UTC).date()
HEAD = """
import dataclasses, datetime as dt, os, time
from datetime import UTC, date, datetime, timedelta
from tocsin import Param, Worker
from . import settings
from .settings import STAMP, day_before

worker = Worker(app="shop")

@dataclasses.dataclass
class Period:
    first: date
    days: int = 1
"""
SETTINGS = """
from datetime import date, timedelta
from time import time as seconds

STAMP = int(seconds())
LAUNCH = date(2020, 2, 29)
CONFIG = {"started": seconds(), "limit": 100}

class Defaults:
    month = date.today().replace(day=1)
    size = 5

def day_before(count=1):
    day = date.today()
    return day - timedelta(days=count)

def today():
    return LAUNCH

def limit():
    print("loaded at", seconds())
    return 100
"""
FROM_THE_CLOCK = [
    "date.today()",
    "date.today().isoformat()",
    "str(dt.date.today() - timedelta(days=30))",
    "datetime.now(UTC)",
    "datetime.now().strftime('%d %b %y')",
    "f'exports/{datetime.now():%Y/%m}.csv'",
    "date.today().year",
    "time.strftime('%m')",
    "date.fromtimestamp(time.time() - 9e6)",
    "{'range': [date(2020, 1, 1), day_before(7)]}",
    "[str(day_before(each)) for each in (8, 9)]",
    "Period(day_before(7))",
    "STAMP",
    "settings.CONFIG['started']",
    "settings.Defaults.month",
    "__import__('datetime').datetime.now(UTC).date()",
    "os.environ['DEPLOY_DAY']",
]
CHOSEN = [
    "date(2020, 2, 29)",
    f"date({TODAY.year}, {TODAY.month}, {TODAY.day})",
    f"'exports/{TODAY}.csv'",
    f"date.fromisoformat('{TODAY}')",
    f"datetime.strptime('{TODAY:%d/%m/%Y}', '%d/%m/%Y')",
    f"datetime.strptime('{TODAY:%-d %B %Y}', '%d %B %Y').date()",
    f"datetime.strptime('{TODAY:%-m/%-d/%y}', '%m/%d/%y').date()",
    f"date(*({TODAY.year}, {TODAY.month}, {TODAY.day}))",
    "settings.LAUNCH",
    "settings.today()",
    "settings.limit()",
    "settings.CONFIG['limit']",
    "settings.CONFIG.get('limit', 5)",
    "settings.Defaults().size",
    "Period(first=date.today(), days=3).days",
    "time.strftime('%Y', time.gmtime(0))",
    "timedelta(days=1)",
]
IN_ARGS = "@worker.job(cron='0 1 * * *', args={{'size': 10, 'day': {}}})\ndef a(size, day): ..."
IN_SIGNATURE = "@worker.job(every='1d')\ndef a(ctx, size=10, day={}): ..."
PLACES = [
    IN_ARGS,
    IN_SIGNATURE,
    "@worker.job(every='1d')\nasync def a(*, day={}): ...",
    "DAY = {}\n@worker.job(every='1d', args=dict(day=DAY))\ndef a(day): ...",
    "ARGS = {{}}\nARGS['day'] = {}\ndef a(day): ...\nworker.job(every='1d', args=ARGS)(a)",
    "OPTIONS = {{'every': '1d', 'args': {{'day': {}}}}}\n@worker.job(**OPTIONS)\ndef a(day): ...",
    "def add():\n size, day = 1, {}\n @worker.job(every='1d')\n def a(day=day): ...\nadd()",
    "@worker.job(params={{'day': {}}})\ndef a(day): ...",
    "@worker.job(params=[Param('day', default={})])\ndef a(day): ...",
    "@worker.job(params=['day'])\ndef a(day: date = {}): ...",
    "DAYS = [str({})]\n@worker.job(every='1d', parts=DAYS)\ndef a(): ...",
]


@pytest.fixture
def load(tmp_path, monkeypatch):
    (package := tmp_path / "dated_shop").mkdir()
    (package / "settings.py").write_text(SETTINGS)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("DEPLOY_DAY", f"{datetime.now(UTC):%Y%m%d}")
    names = []

    def load(source):
        names.append(f"jobs{len(names)}")
        (package / f"{names[-1]}.py").write_text(HEAD + source)
        importlib.invalidate_caches()
        return importlib.import_module(f"dated_shop.{names[-1]}").worker

    yield load
    for name in [name for name in sys.modules if name.startswith("dated_shop")]:
        del sys.modules[name]


@pytest.fixture
def client():
    with Cluster.embedded(nodes=1) as cluster, cluster.sync_client() as client:
        yield client


@pytest.fixture
def is_refused(load, client):
    def is_refused(source):
        try:
            report = load(source).sync(client, dry_run=True)
        except SyncError as error:
            if "tocsin.intended=fixed-date" not in str(error):
                raise
            return True
        return "clock" in str(report) and "warned"

    return is_refused


@pytest.mark.parametrize("place", [IN_ARGS, IN_SIGNATURE], ids=["args", "signature"])
def test_the_source_of_a_date_decides(is_refused, place):
    found = {each: is_refused(place.format(each)) for each in FROM_THE_CLOCK + CHOSEN}
    assert found == dict.fromkeys(FROM_THE_CLOCK, True) | dict.fromkeys(CHOSEN, False)


def test_a_date_is_found_wherever_it_is_given(is_refused):
    found = {place: is_refused(place.format("day_before(40)")) for place in PLACES}
    assert found == dict.fromkeys(PLACES, True)
    found = {place: is_refused(place.format(CHOSEN[1])) for place in PLACES}
    assert found == dict.fromkeys(PLACES, False)


def test_a_date_that_no_scheduled_run_gets_passes(is_refused):
    sources = [
        "@worker.job(every='1d', params={'day': 'today'})\ndef a(day=date.today()): ...",
        "@worker.job(every='1d', args={'day': '2020-01-01'})\ndef a(day=date.today()): ...",
        "@worker.job(every='1d')\ndef a(clock=time.time, day=lambda: date.today()): ...",
        "@worker.job(args={'day': date.today()})\ndef a(day): ...",
        "@worker.job(every='1d', labels={'tocsin.intended': 'fixed-date'})\ndef a(day=STAMP): ...",
    ]
    assert list(filter(is_refused, sources)) == []


def test_only_a_stored_argument_makes_the_refusal_a_warning(load, client, is_refused):
    load(IN_ARGS.format("None")).sync(client)
    assert is_refused(IN_ARGS.format("date.today()")) is True
    load(IN_ARGS.format("'2020-01-01'")).sync(client)
    assert is_refused(IN_ARGS.format("date.today()")) == "warned"

    load(IN_SIGNATURE.format("date(2020, 1, 1)")).sync(client)
    assert is_refused(IN_SIGNATURE.format("date.today()")) is True
    client.pause_queue("default", kind="NAMESPACE")
    assert is_refused(IN_SIGNATURE.format("date.today()")) == "warned"


def test_a_copy_is_refused_only_at_import(load):
    declared = "@worker.job\ndef a(day): ...\n"
    copy = "a.as_job('b', every='1d', args={'day': day_before(9)})"
    with pytest.raises(ValueError, match=r"args\.day: .* does not change tomorrow"):
        load(declared + copy)
    load(f"{declared}def subscribe():\n    return {copy}\nassert subscribe().payload")


@pytest.mark.parametrize(
    ("value", "advice"),
    [
        ("date.today()", 'use params={"when": "today"}'),
        ("str(day_before())", 'use params={"when": "yesterday"}'),
        ("day_before(7)", "compute when from it"),
        ("date.today().year", "compute when from it"),
        ("f'exports/{date.today()}.csv'", "compute when from it"),
    ],
)
def test_the_advice_keeps_the_meaning_of_the_value(load, client, value, advice):
    with pytest.raises(SyncError, match=advice):
        load(f"@worker.job(every='1d')\ndef a(when={value}): ...").sync(client, dry_run=True)
