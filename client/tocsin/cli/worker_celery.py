"""`tocsin worker celery`: sends the tasks of jobs that were imported from Celery beat."""

from typing import Any, Literal

import click

from tocsin.cli._files import BadInput
from tocsin.cli._options import Settings, cluster_options, pass_settings
from tocsin.cli._worker_options import (
    check_target,
    max_stuck_option,
    run_worker,
    start_logging,
    worker_options,
)
lazy from tocsin.workers import celery as sender


@click.command(short_help="Send tasks to a Celery application's broker.")
@click.argument("app")
@worker_options("default", "Maximum concurrent sends.")
@max_stuck_option
@cluster_options
@pass_settings
def celery(
    settings: Settings, /, app: str, max_stuck: int | Literal["never"] | None, **options: Any
) -> None:
    """Send the tasks of jobs from `tocsin import celery` until Ctrl-C.

    APP is what you pass to `celery -A`. A run succeeds when its task is sent, and your Celery
    workers run the task. Anyone who can put jobs on this worker's queues can send any task.

    \b
    Examples:
      tocsin worker celery shop
      tocsin worker celery shop.celery:app --queue beat
    """
    try:
        loaded = sender.load_app(app)
        runner = sender.create_celery_worker(
            loaded, settings.target, credentials=settings.credentials, **options
        )
    except (sender.CeleryError, ValueError) as error:
        raise BadInput(str(error)) from error
    start_logging()
    check_target(settings)
    runner.max_stuck = max_stuck
    run_worker(runner)
