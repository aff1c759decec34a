"""A Django project with a real database, a secured node, a worker, and web processes.

Django's state is global, so tests run their code in a `Web` process. Handlers append their calls to
a file, by which the tests judge.
"""

import contextlib
import json
import signal
import subprocess
import sys
import textwrap

from tests.support import waiting
from tests.support.cluster import running
from tocsin import Client

SETTINGS = """
import json, os

INSTALLED_APPS = ["tocsin.django", "shop"]
TOCSIN = {"app": "shop", "relay_every": "1s", "tz": "Pacific/Auckland"}
SECRET_KEY = "none"
ROOT_URLCONF = "shop.urls"
ALLOWED_HOSTS = ["testserver"]
globals().update(json.loads(os.environ["SITE_SETTINGS"]))
"""
JOBS = """
import datetime, json, os
from django.db import transaction
from tocsin.django import worker

def record(kind, *values):
    with open(os.environ["SITE_CALLS"], "a") as calls:
        calls.write(json.dumps([kind, *values], default=str) + "\\n")

@worker.job
def mail(to: str):
    record("mail", to)
    return to.upper()

@worker.job(params=["account"], concurrency_key="account-{{param.account}}")
def post(account: str, step: int):
    record("post", account, step)

@worker.job
def remind(cart: str):
    record("remind", cart)

@worker.job(params={"day": "today", "before": "yesterday in America/Lima"})
def close(books: str, day: datetime.date, before: datetime.date):
    record("close", books, day, before)

@worker.job
def pay(ctx, to: str):
    record("pay", to, ctx.idempotency_key)

@worker.job(retry_initial="100ms")
def settle(ctx, way: str):
    if way == "atomic":
        with transaction.atomic():
            pay.trigger(way)
    elif way == "bulk":
        pay.trigger_many([{"to": way}, {"to": "other"}])
    else:
        pay.trigger(way)
    if ctx.attempt == 1:
        raise RuntimeError("the first attempt fails")

def place(to):
    with transaction.atomic():
        mail.trigger(f"{to}-undone")
        transaction.set_rollback(True)
    with transaction.atomic():
        mail.trigger(to)

@worker.job(executor="process")
def place_in_process(to: str):
    place(to)

@worker.job
async def remind_from_loop(cart: str):
    remind.using(key=cart, delay=0).trigger(cart)
"""
URLS = """
from django.db import transaction
from django.http import HttpResponse
from django.urls import path
from shop.jobs import mail

def sign_up(request, to):
    run = mail.trigger(to)
    if "decline" in request.GET:
        raise ValueError("the card was declined")
    return HttpResponse(run.wait(60).result_json if "wait" in request.GET else "")

@transaction.non_atomic_requests
async def sign_up_async(request, to):
    run = await mail.trigger_async(to)
    return HttpResponse((await run.wait_async(60)).result_json)

urlpatterns = [path("sync/<to>", sign_up), path("async/<to>", sign_up_async)]
"""
WEB = """
import asyncio, contextlib, datetime, io, json, os, sys, threading, time, traceback
import django, pytest, tocsin
django.setup()
from django import db
from django.db import transaction
from django.db.transaction import TransactionManagementError, atomic
from shop.jobs import *

@contextlib.contextmanager
def rolled_back(using=None):
    with atomic(using):
        yield
        transaction.set_rollback(True, using)

def die_at_commit():
    transaction.on_commit(lambda: os._exit(0))

for line in sys.stdin:
    try:
        with contextlib.redirect_stdout(io.StringIO()) as printed:
            exec(json.loads(line))
        print(json.dumps([printed.getvalue(), ""]), flush=True)
    except BaseException:
        print(json.dumps(["", traceback.format_exc()]), flush=True)
"""


def postgres_database(server, name="postgres", **more):
    engine = "django.db.backends.postgresql"
    return {"ENGINE": engine, "NAME": name, "HOST": str(server.folder), "USER": "tocsin", **more}


class Web:
    """A process of the project that runs the code it is given."""

    def __init__(self, process):
        self.process = process

    def run(self, code):
        """Returns what the code prints, or None if it ends the process."""
        print(json.dumps(textwrap.dedent(code)), file=self.process.stdin, flush=True)
        answer = self.process.stdout.readline()
        if not answer:
            assert self.process.wait(waiting.PATIENCE_S) == 0
            return None
        printed, error = json.loads(answer)
        assert not error, error
        return printed.strip()

    def exit(self):
        self.process.stdin.close()
        assert self.process.wait(waiting.PATIENCE_S) == 0


class Site:
    """The project belongs to the team `shop`, and its worker has only a worker's credential."""

    def __init__(self, folder, cluster, admin, settings):
        self.folder, self.cluster, self.admin, self.settings = folder, cluster, admin, settings
        self.scratch = cluster.scratch
        self.credential = "shop-editor"  # of web processes and commands
        self.log = folder / "web.log"
        self._calls = folder / "calls"
        self._calls.touch()
        (folder / "shop").mkdir()
        files = {"settings": SETTINGS, "shop/__init__": "", "shop/jobs": JOBS, "shop/urls": URLS}
        for name, text in files.items():
            (folder / f"{name}.py").write_text(text)

    def environment(self, credential=None, **settings):
        inherited = self.scratch.client_environment().get("PYTHONPATH", "")
        return {
            "DJANGO_SETTINGS_MODULE": "settings",
            "PYTHONPATH": f"{self.folder}:{inherited}",
            "PYTHONDONTWRITEBYTECODE": "1",
            "SITE_CALLS": str(self._calls),
            "SITE_SETTINGS": json.dumps(self.settings | settings),
            "TOCSIN_CREDENTIALS": str(self.folder / f"{credential or self.credential}.cred"),
        }

    def tocsin(self, *arguments):
        done = self.cluster.tocsin(*arguments)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def manage(self, *arguments, code=0, **options):
        done = subprocess.run(
            [sys.executable, "-m", "django", *arguments],
            env=self.scratch.client_environment() | self.environment(**options),
            capture_output=True,
            text=True,
            timeout=waiting.PATIENCE_S,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout + done.stderr

    @contextlib.contextmanager
    def web(self, **options):
        with (
            self.log.open("a") as log,
            subprocess.Popen(
                [sys.executable, "-c", WEB],
                env=self.scratch.client_environment() | self.environment(**options),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            ) as process,
        ):
            try:
                yield Web(process)
            finally:
                process.kill()

    def start_worker(self, *arguments, credential="shop-worker", **settings):
        self.scratch.environment["worker"] = self.environment(credential, **settings)
        self.scratch.start("worker", ["-m", "django", "tocsin_worker", *arguments])

    @contextlib.contextmanager
    def frozen(self, process):
        self.scratch.signal(process, signal.SIGSTOP)
        try:
            yield
        finally:
            self.scratch.signal(process, signal.SIGCONT)

    @contextlib.contextmanager
    def paused_relay(self):
        self.admin.pause_job("shop/shop-outbox")
        try:
            self.until(lambda: not list(self.admin.list_runs("shop/shop-outbox", "state=LEASED")))
            yield
        finally:
            self.admin.resume_job("shop/shop-outbox")

    def calls(self, kind, prefix=""):
        """The arguments of a handler's calls, if the first starts with the prefix."""
        every = map(json.loads, self._calls.read_text().splitlines())
        found = [rest for name, *rest in every if name == kind and rest[0].startswith(prefix)]
        return [each[0] if len(each) == 1 else each for each in found]

    def finished(self, kind, prefix, count):
        """The calls, once there are that many and the job has no more runs that are due."""
        self.until(lambda: len(self.calls(kind, prefix)) >= count, f"{count} calls of {kind}")

        def is_idle():
            job = self.admin.get_job(f"shop/{kind}")
            return job.active_run_count == job.deferred_run_count

        self.until(is_idle)
        return self.calls(kind, prefix)

    def until(self, condition, what=""):
        def logs():
            web = self.log.read_text()[-3_000:] if self.log.exists() else ""
            return f"{self.scratch.tail('worker', 40)}\n{web}\n{self._calls.read_text()[-1_000:]}"

        return waiting.until(condition, what, logs=logs)


@contextlib.contextmanager
def running_site(folder, databases, **settings):
    """Yields a site that is neither migrated nor synced, and has no worker yet."""
    with (
        running(folder / "cluster", 1, secured=True) as cluster,
        Client(credentials=cluster.scratch.credentials, timeout=waiting.PATIENCE_S) as admin,
    ):
        list(admin.list_jobs())  # There is a leader.
        site = Site(folder, cluster, admin, {"DATABASES": databases, **settings})
        site.tocsin("access", "onboard", "shop", "--dir", str(folder))
        yield site
