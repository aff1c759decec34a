"""No client reaches the cluster of the environment. Both Django's runner and pytest run this."""

import os

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test import SimpleTestCase
from pytest import raises  # noqa: PT013
from shop.apps import connected
from shop.jobs import confirm

from tocsin import AsyncClient, Client
from tocsin.django import client, worker
from tocsin.testing import Cluster

at_import = Client()
async_at_import = AsyncClient()


def refused():
    return raises(ImproperlyConfigured, match="a Django test may not use the project's cluster")


with refused():
    at_import.trigger_many([confirm.prepare(1)])


class Blocking(SimpleTestCase):
    def test_every_kind_of_call_is_refused(self):
        with Client() as new, Client(settings.TOCSIN["endpoints"]) as configured:
            for each in (connected, at_import, new, configured, client):
                with refused():
                    confirm.using(each).trigger(1)
                with refused():
                    each.trigger_many([confirm.prepare(1)])
                with refused():
                    list(each.list_jobs())
                with refused():
                    next(each.watch_runs())
                with refused():
                    each.backup("backup.tocsin")
        with refused():
            worker.sync()
        with refused():
            confirm.get("a")

    def test_a_client_that_names_its_own_cluster_works(self):
        with Client([os.environ["ADDRESS"]], timeout=60) as own:
            assert own.get_job("confirm").name == "default/confirm"


class Async(SimpleTestCase):
    async def test_an_async_client_is_refused(self):
        async with AsyncClient() as new:
            for each in (async_at_import, new):
                with refused():
                    await confirm.using(each).trigger_async(1)

    async def test_only_the_projects_client_follows_the_test_cluster(self):
        async with Cluster.embedded() as cluster:
            await cluster.serve(worker)
            await worker.sync_async()
            with client:
                client.trigger_many([confirm.prepare(1)])
            confirm.using(client).trigger(2)
            assert len(await cluster.runs("confirm")) == 2
            with refused():
                list(at_import.list_runs())
        with refused():
            client.get_job("confirm")
