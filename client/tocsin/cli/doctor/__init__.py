"""`tocsin doctor`: `_survey` collects facts, and `_checks` turns them into findings."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import asdict

import click

from tocsin.cli import _output
from tocsin.cli._health import EXIT_DEGRADED
from tocsin.cli._options import Settings, global_options, pass_settings
from tocsin.cli.doctor._checks import Finding, Level
from tocsin.cli.doctor._survey import survey_cluster, survey_host


@click.command(short_help="Find common problems and show how to fix them.")
@click.option("--node", metavar="ID", help="Check this host for a stopped node instead.")
@global_options
@pass_settings
@click.pass_context
def doctor(ctx: click.Context, settings: Settings, /, *, node: str | None) -> None:
    """Check names, ports, certificates, quorum, clocks, disks, versions, replicas and blocked jobs.

    Every member is asked directly, so this also works without a leader. On a secured cluster it
    needs the monitor role. Passed checks are summarized; -o wide lists them with their figures.

    Exit code: 0 if there are at most warnings, 8 if a check failed or could not run.

    \b
    Examples:
      tocsin doctor
      tocsin doctor --node n1 -c tocsin/cluster.yaml
    """
    findings = list(survey_host(settings, node) if node else survey_cluster(settings))
    healthy = all(each.level in (Level.OK, Level.WARNING) for each in findings)
    _output.show_object(
        settings,
        lambda: {
            "healthy": healthy,
            "findings": [asdict(each) | {"level": each.level.value} for each in findings],
        },
        name="healthy" if healthy else "unhealthy",
        text=lambda: _print(findings, wide=settings.output == "wide"),
    )
    if not healthy:
        ctx.exit(EXIT_DEGRADED)


def _print(findings: Sequence[Finding], *, wide: bool) -> None:
    for check in dict.fromkeys(each.check for each in findings):
        group = [each for each in findings if each.check == check]
        passed = [each.subject for each in group if each.level is Level.OK]
        if passed and not wide:
            click.echo(f"{Level.OK:8} {check:13} {_output.safe(', '.join(passed))}")
        for each in group:
            if wide or each.level is not Level.OK:
                text = _output.safe(f"{each.subject}: {each.message}")
                click.echo(f"{each.level:8} {check:13} {text}")
            if each.fix:
                click.echo(f"{'':22} fix: {_output.safe(each.fix)}")
