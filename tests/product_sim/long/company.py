"""The jobs of two teams. Each job follows those that it depends on."""

from datetime import timedelta

from tests.product_sim import site
from tests.product_sim.long.schedules import ZONE
from tocsin import Cron, Job, Need, RetryPolicy

# A year of hourly runs would take minutes. The clocks change on 28 March and 31 October.
HOURLY = ("0 * 28 3 *", "0 * 31 10 *", "0 * 9 2,7 *")
# The days of the main pipeline: daily in some months, or once or twice a week.
DAYS = ("* 1,2,3 *", "* 9,10,11 *", "* * 3,7", "* * 7")
TRIGGERED = "bravo/mail"  # it has no scheduled times


def jobs(rng):
    days, hourly = rng.choice(DAYS), rng.choice(HOURLY)
    same_day = {"match": "day", "offset": timedelta(0)}
    day_before = {"match": "day", "offset": timedelta(days=-1)}
    extract, report, pairing = rng.choice(
        (("0 1", "0 2", {}), ("0 2", "0 2", {}), ("30 23", "0 0", same_day))
    )
    found = [
        _job(rng, "alpha/extract", f"{extract} {days}"),
        _job(rng, "alpha/load", after=["alpha/extract"]),
        _job(rng, "alpha/report", f"{report} {days}", _need(rng, "alpha/extract", **pairing)),
        _job(rng, "bravo/invoice", "0 6 1 * *", _need(rng, "alpha/extract", **day_before)),
        _job(rng, "bravo/tax", "0 7 1 1,4,7,10 *", parts=rng.choice((0, 3))),
        _job(
            rng, "bravo/close", "0 8 2 1 *", _need(rng, rng.choice(("bravo/invoice", "bravo/tax")))
        ),
        _job(rng, "bravo/ingest", hourly),
        _job(rng, "bravo/rollup", hourly, _need(rng, "bravo/ingest")),
        _job(rng, TRIGGERED),
    ]
    return {job.name: job for job in found}


def _need(rng, name, **options):
    return Need(
        name,
        if_skipped=rng.choice(("wait", "ignore")),
        on_failure=rng.choice(("wait", "wait", "fail")),
        **options,
    )


def _job(rng, name, cron="", need=None, **fields):
    if cron:
        fields["schedules"] = [Cron(cron, ZONE)]
        fields["misfire_policy"] = rng.choice(("ALL", "ALL", "LATEST", "SKIP"))
        fields["overlap_policy"] = rng.choice(
            ("QUEUE_ALL", "ALLOW", "QUEUE_ONE")[: 2 if need else 3]
        )
    if need:
        fields["needs"] = [need]
        fields["needs_timeout"] = timedelta(hours=rng.choice((1, 24, 24, 31 * 24)))
        fields["parts"] = 3 if name == "bravo/invoice" and rng.random() < 0.5 else 0
    return Job(
        name=name,
        handler="one",
        queue=site.team_of(name),
        keep_runs=rng.choice((0, 0, 2, 1_000)),
        retry_policy=RetryPolicy(max_attempts=rng.choice((1, 1, 1, 3))),
        **fields,
    )
