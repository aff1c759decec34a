"""One view, which does what a sign-up of the drill's plan says."""

import json
import os
import signal
import threading
import time
from datetime import UTC, datetime

from django.db import transaction
from django.db.models import F
from django.http import HttpResponse
from django.urls import path

from club import jobs
from club.models import Account, Step


def sign_up(request):
    plan = json.loads(request.body)
    if plan["death"] == "any time":
        threading.Timer(plan["death_after_s"], die).start()
    if plan["outside"]:
        jobs.welcome.trigger(plan["outside"])
    with transaction.atomic():
        Account.objects.filter(pk=plan["account"]).update(signup_count=F("signup_count") + 1)
        if plan["death"] == "after the commit":
            transaction.on_commit(die)
        run_block(plan["block"])
    if plan["death"]:
        die()  # A later death would hit another request.
    return HttpResponse()


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def run_block(block):
    for item in block["items"]:
        if "items" in item:
            with transaction.atomic():
                run_block(item)
        else:
            run_step(**item)
    if block["rolls_back"]:
        transaction.set_rollback(True)


def run_step(name, kind, key, ahead_s):
    now = time.time()
    due = now + ahead_s
    timer = getattr(jobs, key.partition("-")[0], None)
    if kind == "welcome":
        jobs.welcome.trigger(name)
    elif kind == "post":
        jobs.post.trigger(key, name)
    elif kind == "set":
        timer.using(key=key, at=datetime.fromtimestamp(due, UTC)).trigger(name)
    else:
        timer.cancel(key)
    Step.objects.create(name=name, kind=kind, key=key, call_time=now, due_time=due)


urlpatterns = [path("", sign_up)]
