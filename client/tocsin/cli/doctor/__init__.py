"""`tocsin doctor`: `_survey` and `_work` collect facts, which `_checks` and `_jobs` report."""

import contextlib
import shlex
from collections import Counter
from collections.abc import Sequence
from dataclasses import asdict

import click

from tocsin.cli import _output
from tocsin.cli._health import EXIT_DEGRADED
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli.doctor._checks import Finding, Level
from tocsin.cli.doctor._survey import survey_cluster, survey_host
from tocsin.cli.doctor._work import survey_work
from tocsin.errors import TocsinError

# These checks can report each of thousands of queues or workers, so only the first few are printed.
FLEET_CHECKS = "queues", "workers", "hosts", "redundancy", "secrets"
SHOWN_MAX = 10


@click.command(
    short_help="Find common problems and show how to fix them.",
    context_settings={"allow_extra_args": True},  # for a better error about a team's name
)
@click.option("--node", metavar="ID", help="Check this host for a stopped node instead.")
@click.option(
    "--team", is_flag=True, help="Check only the jobs, queues and workers that you may view."
)
@click.option(
    "--search", default="", metavar="TEXT", help="Show all findings with this text, and no others."
)
@global_options
@pass_settings
@click.pass_context
def doctor(
    ctx: click.Context, settings: Settings, /, *, node: str | None, team: bool, search: str
) -> None:
    """Check names, ports, certificates, quorum, clocks, disks, versions, replicas and jobs.

    Every member is asked directly, so this also works without a leader. On a secured cluster it
    needs the monitor role. Passed checks are summarized; -o wide lists them with their figures.
    It also lists all findings about queues, workers and hosts, instead of ten of each.

    With --team, the nodes are not checked, and the viewer role of a namespace is enough.
    A job that is undone, blocked or overdue then fails a check, if its problem is urgent.

    Exit code: 0 if there are at most notes and warnings, 8 if a check failed or could not run.

    \b
    Examples:
      tocsin doctor
      tocsin doctor --team
      tocsin doctor --node n1 -c tocsin/cluster.yaml
    """
    names = [name.removesuffix("/") for name in ctx.args]
    if names and not (team and names == [_own_namespace(settings)]):
        namespace = shlex.quote(names[0] + "/")
        raise click.UsageError(
            "doctor takes no name: --team checks every namespace that your credential may view. "
            f"For the findings about one, run: tocsin doctor --team --search {namespace}"
        )
    if team and node:
        raise click.UsageError("--team and --node cannot be used together")
    if team:
        findings = list(survey_work(settings, for_team=True))
    else:
        findings = list(survey_host(settings, node) if node else survey_cluster(settings))
    failures = _failures(findings)
    healthy = not failures
    findings = [
        each
        for each in findings
        if search.casefold() in f"{each.check} {each.subject}: {each.message}".casefold()
    ]
    _output.show_object(
        settings,
        lambda: _as_json(findings, healthy=healthy),
        name="healthy" if healthy else "unhealthy",
        text=lambda: _print(findings, wide=settings.output == "wide" or bool(search)),
    )
    if not findings:
        _output.note("nothing matches")
    if hidden := failures - _failures(findings):
        _output.note(f"note: --search hides checks that failed or could not run: {hidden}")
    if not healthy:
        ctx.exit(EXIT_DEGRADED)


def _as_json(findings: Sequence[Finding], *, healthy: bool) -> dict[str, object]:
    """Notes have their own list, because programs may take an unknown level for a failure."""
    rows = [asdict(each) | {"level": each.level.value} for each in findings]
    return {
        "healthy": healthy,
        "findings": [row for row in rows if row["level"] != Level.NOTE],
        "notes": [row for row in rows if row["level"] == Level.NOTE],
    }


def _own_namespace(settings: Settings) -> str:
    """Empty if the credential has none, or the cluster cannot be asked."""
    with contextlib.suppress(TocsinError), settings.client() as client:
        return client._own_namespace()
    return ""


def _failures(findings: Sequence[Finding]) -> int:
    return sum(each.level in (Level.FAILED, Level.SKIPPED) for each in findings)


def _print(findings: Sequence[Finding], *, wide: bool) -> None:
    for check in dict.fromkeys(each.check for each in findings):
        group = [each for each in findings if each.check == check]
        passed = [each.subject for each in group if each.level is Level.OK]
        shows_figures = wide or check == "archive"  # which also passes if it is off
        if passed and not shows_figures:
            click.echo(f"{Level.OK:8} {check:13} {_output.safe(', '.join(passed))}")
        rest: list[Finding] = []
        if check in FLEET_CHECKS and len(group) > SHOWN_MAX and not wide:
            group.sort(key=lambda each: each.level is not Level.FAILED)
            group, rest = group[:SHOWN_MAX], group[SHOWN_MAX:]
        for each in group:
            if shows_figures or each.level is not Level.OK:
                text = _output.safe(f"{each.subject}: {each.message}")
                click.echo(f"{each.level:8} {check:13} {text}")
            if each.fix:
                click.echo(f"{'':22} fix: {_output.safe(each.fix)}")
        for level, count in Counter(each.level for each in rest).items():
            click.echo(f"{level:8} {check:13} and {count} more; --search {check} lists all")
