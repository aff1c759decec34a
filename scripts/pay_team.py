"""Three days of a payments team, as the data for scripts/dashboard_pictures.py."""

import random
from datetime import UTC, datetime, timedelta

lazy from scripts.dashboard_pictures import SecuredCluster

from tocsin import Calendar, CalendarDates, Context, Job, Notify, Permanent, Snooze, Worker
from tocsin.access import AccessPolicy, NamespacePolicy
from tocsin.workers.notify_payload import NotifyPayload, Webhook

START_MS = int(datetime(2027, 3, 1, 12, 10, tzinfo=UTC).timestamp() * 1_000)
DISMISSED_RUN = "pay/bill/20270302T010000Z"
FAILED_RUN = "pay/bill/20270304T010000Z"
STUCK_RUN = "pay/settle/20270304T080000Z"

CUSTOMERS = ["acme", "globex", "hooli", "initech", "soylent", "stark", "umbrella", "wonka"]
DECLINED = {(2, "soylent"): "account closed", (4, "globex"): "card expired"}  # by day of the month
BOUNCED = "invoice-2041"
JOBS = {
    "bill": {
        "cron": "0 1 * * *",
        "parts": {"listed": True},
        "description": "Charges each customer",
    },
    "report": {"after": "pay/bill"},
    "settle": {"cron": "0 8 * * 1-5", "exclusions": ["pay/bank-holidays"], "latest_only": False},
    "sync-rates": {"cron": "0 * * * *"},
    "import-statements": {"cron": "*/20 6-19 * * *"},
    "expire-quotes": {"cron": "0 * * * *"},
    "match-payouts": {"cron": "0 */2 * * *"},
    "remind": {},
}


class Team:
    def __init__(self, cluster: SecuredCluster) -> None:
        self.cluster, self.client = cluster, cluster.client
        self.admin, self.owner = cluster.token, ""
        self.is_webhook_down = False
        self.random = random.Random(1)  # noqa: S311 - every picture has the same data

    async def work_for_three_days(self) -> None:
        """Leaves a failed customer, a failed reminder, a stuck run and a job without a worker."""
        await self._onboard()
        await self._deploy()
        await self.cluster.advance("2027-03-02T09:20:00Z")
        await self.client.dismiss("pay/bill", run=DISMISSED_RUN, part="soylent", note="They left")
        await self.client.update_job("pay/bill", max_attempts=5)
        await self.cluster.advance("2027-03-03T09:00:00Z")
        await self._set_reminders()
        await self.cluster.advance("2027-03-04T08:45:00Z")
        await self.client.apply_job(
            "pay/export-ledger", handler="export_ledger", cron="0 9 * * *", queue="pay"
        )
        await self.cluster.advance("2027-03-04T09:50:00Z")

    async def break_more(self) -> None:
        """Adds a subscription that cannot deliver, and other teams."""
        self.is_webhook_down = True
        await self.client.trigger("pay/remind", key=BOUNCED + "-2", args={"invoice": BOUNCED})
        self.cluster.token = self.admin
        for name in "data", "growth":
            policy = NamespacePolicy(name, [name], max_jobs=4, max_pending_runs=500)
            await self.client.apply_access(AccessPolicy(namespaces=[policy]))
        for name in "data/extract", "data/load", "data/vacuum", "data/index", "growth/digest":
            queue = name.partition("/")[0]
            await self.client.apply_job(name, handler="shell", cron="0 22 * * *", queue=queue)
        await self.cluster.advance("45m")

    async def _onboard(self) -> None:
        await self.client.apply_access(AccessPolicy(namespaces=[NamespacePolicy("pay", ["pay"])]))
        self.owner = (await self.client.create_token("maria", ["owner:pay"])).secret
        self.cluster.token = self.owner
        expire_time = self.cluster.now + timedelta(days=90)  # The default is from the real clock.
        for name, role in ("deploy", "editor"), ("workers", "worker"):
            await self.client.create_token(f"pay:{name}", [f"{role}:pay"], expire_time=expire_time)

    async def _deploy(self) -> None:
        holidays = [CalendarDates("2027-03-26"), CalendarDates("2027-12-24", "2027-12-26")]
        await self.client.apply_calendar(Calendar(name="pay/bank-holidays", dates=holidays))
        for name, keys in JOBS.items():
            handler = name.replace("-", "_")
            await self.client.apply_job(f"pay/{name}", handler=handler, queue="pay", **keys)
        hook = NotifyPayload(webhook=Webhook(url="https://chat.example.com/hooks/pay"))
        await self.client.apply_job(
            Job(
                name="pay/on-call",
                handler="notify",
                queue="pay",
                payload=hook.to_json_bytes(),
                notify=Notify(["problems"]),
            )
        )
        self.cluster.token = self.admin
        for host in "pay-1", "pay-2":
            await self.cluster.serve(self._worker(host))
        self.cluster.token = self.owner

    async def _set_reminders(self) -> None:
        for number in range(2000, 2060):
            invoice = f"invoice-{number}"
            hours = self.random.triangular(0, 12, 5) + self.random.choice((0, 0, 21))
            delay = timedelta(minutes=int(60 * (7 if invoice == BOUNCED else hours)) + 1)
            await self.client.trigger(
                "pay/remind", key=invoice, delay=delay, args={"invoice": invoice}
            )

    def _worker(self, host: str) -> Worker:
        worker = Worker(worker_id=host, host=host, queues=["pay"], slots=1)
        worker.add_handler("bill", self.bill, parts=lambda ctx: CUSTOMERS)
        for handler in self.remind, self.settle, self.notify:
            worker.add_handler(handler.__name__, handler)
        for name in "report", "sync_rates", "import_statements", "expire_quotes", "match_payouts":
            worker.add_handler(name, self.succeed)
        return worker

    # Handlers

    async def succeed(self, ctx: Context) -> None:
        await self.cluster.sleep(self.random.uniform(0.5, 3))

    async def bill(self, ctx: Context) -> None:
        await self.succeed(ctx)
        if why := DECLINED.get((ctx.nominal_time.day, ctx.part)):
            raise Permanent(why)

    async def remind(self, ctx: Context, invoice: str) -> None:
        if invoice == BOUNCED:
            raise ConnectionError("mx.hooli.example refused the message")

    async def settle(self, ctx: Context) -> None:
        if ctx.run == STUCK_RUN:
            raise Snooze("10m")  # A handler that really hangs makes virtual hours slow.

    async def notify(self, ctx: Context, webhook: dict[str, str]) -> None:
        """Stands in for the sender, and sends nothing."""
        if self.is_webhook_down:
            raise RuntimeError("the webhook answered 404 Not Found")
