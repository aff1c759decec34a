"""`tocsin namespace usage` and `tocsin queue demand`."""

from datetime import timedelta
from itertools import islice

import click

from tocsin._input.sizes import shown_size
from tocsin._specs.times import shown_duration, shown_elapsed
from tocsin.cli import _complete, _output
from tocsin.cli._json import as_json
from tocsin.cli._numbers import Whole
from tocsin.cli._options import (
    Settings,
    global_options,
    partial_option,
    pass_settings,
    stale_option,
)
from tocsin.cli._output import Column
from tocsin.cli._values import DURATION
from tocsin.usage import NamespaceUsage, ResourceUsage, UsageStatus

LIST_LIMIT = 50
_ALWAYS_SHOWN = {"jobs": "JOBS", "pending_runs": "PENDING"}  # the others need -o wide


@click.command(short_help="Show usage against limits, and how late runs start.")
@click.argument("name", required=False, shell_complete=_complete.limited_namespaces)
@click.option(
    "--limit",
    type=Whole(min=0),
    default=LIST_LIMIT,
    show_default=True,
    help="Maximum namespaces to list; 0 for all.",
)
@stale_option
@partial_option
@global_options
@pass_settings
def usage(settings: Settings, /, *, name: str | None, limit: int, stale: bool) -> None:
    """Show what namespaces use of their quotas and the shared limits, and how late runs start.

    Without NAME, list the namespaces that you may view, those in trouble first. P99 is the 99th
    percentile of the time from due time to start, over the last hour.

    \b
    Examples:
      tocsin namespace usage
      tocsin namespace usage billing
      tocsin namespace usage --limit 0 -o json
    """
    with settings.client() as client:
        if name is not None:
            one = client.get_usage(name.removesuffix("/"), stale_ok=stale)
            _output.show_object(
                settings, lambda: as_json(one), name=one.name, text=lambda: _print_usage(one)
            )
            if not (one.by_name["jobs"].used or one.by_name["calendars"].used):
                _output.note(
                    f"namespace {one.name} has no jobs or calendars; check the name with "
                    "`tocsin namespace usage`"
                )
            return
        found = list(islice(client.list_usage(stale_ok=stale), limit + 1 if limit else None))
    resources = found[0].resources if found else ()
    _output.show_list(
        settings,
        found[: limit or None],
        [
            Column("NAMESPACE", lambda each: each.name),
            Column("STATUS", lambda each: each.status),
            *(
                _column(index, each)
                for index, each in enumerate(resources)
                if each.used is not None
            ),
            Column("RUNNING", _shown_running, right=True, wide=True),
            Column("MAX_PRIORITY", _shown_cap, right=True, wide=True),
            Column("P50", lambda each: _shown_lateness(each, "p50"), right=True, wide=True),
            Column("P99", lambda each: _shown_lateness(each, "p99"), right=True),
            Column("PROBLEM", _shown_problem),
        ],
        to_json=as_json,
        name=lambda each: each.name,
        empty="no namespaces",
    )
    if 0 < limit < len(found):
        _output.note(f"showing the {limit} most urgent namespaces; use --limit 0 to see all")


def _column(index: int, resource: ResourceUsage) -> Column[NamespaceUsage]:
    def cell(namespace: NamespaceUsage) -> str:
        own = namespace.resources[index]
        return _amount(own, own.used) + (f"/{_amount(own, own.quota)}" if own.quota else "")

    title = _ALWAYS_SHOWN.get(resource.name, resource.name.upper())
    return Column(title, cell, right=True, wide=resource.name not in _ALWAYS_SHOWN)


def _print_usage(found: NamespaceUsage) -> None:
    lateness = "no runs started in the last hour"
    if found.lateness is not None:
        parts = [f"{part} {_shown_lateness(found, part)}" for part in ("p50", "p90", "p99", "max")]
        lateness = f"{', '.join(parts)} (runs: {found.lateness.run_count})"
    _output.fields(
        [
            ("namespace", found.name + (" (paused)" if found.paused else "")),
            ("status", [found.status, *found.problems]),
            ("running", _shown_running(found)),
            ("max priority", _shown_cap(found)),
            ("lateness", lateness),
            ("longest wait", shown_elapsed(found.longest_wait)),
        ]
    )
    click.echo()
    _output.table(
        ["RESOURCE", "USED", "QUOTA", "CLUSTER", "LIMIT", "NOTE"],
        [
            [
                each.name,
                _amount(each, each.used),
                _amount(each, each.quota or None),
                _amount(each, each.cluster_used),
                _amount(each, each.cluster_limit or None),
                _note(each),
            ]
            for each in found.resources
            if each.used is not None or each.quota
        ],
        right=[False, True, True, True, True, False],
    )


def _note(resource: ResourceUsage) -> str:
    if resource.status is not UsageStatus.OK:
        return resource.status
    return "per node" if resource.per_node else "evicts" if resource.evicts else ""


def _amount(resource: ResourceUsage, amount: int | None) -> str:
    if amount is None:
        return "-"
    return shown_size(amount) if resource.in_bytes else str(amount)


def _shown_running(found: NamespaceUsage) -> str:
    most = found.max_concurrent_runs
    return f"{found.running_count}/{most}" if most else str(found.running_count)


def _shown_cap(found: NamespaceUsage) -> str:
    return "-" if found.max_priority is None else str(found.max_priority)


def _shown_lateness(found: NamespaceUsage, part: str) -> str:
    return shown_elapsed(getattr(found.lateness, part, None))


def _shown_problem(found: NamespaceUsage) -> str:
    more = f" (+{len(found.problems) - 1})" if len(found.problems) > 1 else ""
    return found.problems[0] + more if found.problems else ""


@click.command(short_help="Show how much work queues have for workers, now and soon.")
@click.argument("name", required=False, shell_complete=_complete.queues)
@click.option(
    "--lookahead",
    type=DURATION,
    default="5m",
    show_default=True,
    help="How far to look ahead, from 1m to 15m.",
)
@stale_option
@global_options
@pass_settings
def demand(settings: Settings, /, *, name: str | None, lookahead: timedelta, stale: bool) -> None:
    """Show how much work queues have for workers, now and soon. Use it to scale workers.

    READY leaves out runs that wait for a pause, a limit, a concurrency key or a delay. UPCOMING
    runs come due within the lookahead, and PEAK is their busiest minute, capped by the limits.

    \b
    Examples:
      tocsin queue demand
      tocsin queue demand billing --lookahead 10m -o json
    """
    with settings.client() as client:
        if name is None:
            found = list(client.list_demand(lookahead=lookahead, stale_ok=stale))
        else:
            found = [client.get_demand(name, lookahead=lookahead, stale_ok=stale)]

    def show_list() -> None:
        _output.show_list(
            settings,
            found,
            [
                Column("QUEUE", lambda each: each.name),
                Column("READY", lambda each: str(each.ready_count), right=True),
                Column("RUNNING", lambda each: str(each.running_count), right=True),
                Column("UPCOMING", lambda each: str(each.upcoming_count), right=True),
                Column("PEAK", lambda each: str(each.upcoming_peak_count), right=True),
            ],
            to_json=as_json,
            name=lambda each: each.name,
            empty="no queue has runs that are ready, running or due within "
            + shown_duration(lookahead),
        )

    if name is None:
        show_list()
    else:
        _output.show_object(settings, lambda: as_json(found[0]), name=name, text=show_list)
