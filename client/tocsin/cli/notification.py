"""`tocsin notification`: send job events to chat, e-mail, a webhook or a command."""

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import click

from tocsin._deploy.stranded import stranded_warnings
from tocsin._deploy.workers import missing_worker
from tocsin._display import summary
from tocsin._losses import Losses, suffix
from tocsin._owner_labels import USER, with_owner
from tocsin._specs import losses
from tocsin._specs.subscription_defaults import (
    ATTEMPT_TIMEOUT,
    ATTEMPTS,
    INITIAL_BACKOFF,
    MAX_BACKOFF,
)
from tocsin._specs.subscription_words import (
    event_names,
    label_words,
    option_words,
    watches_only_alarms,
)
from tocsin._specs.times import shown_instant
from tocsin.cli import _complete, _output, _plan, _problems, _stranded
from tocsin.cli._attempts import FailedAttempts
from tocsin.cli._json import as_json
from tocsin.cli._names import check_namespace
from tocsin.cli._numbers import Whole
from tocsin.cli._options import Settings, global_options, labels_callback, pass_settings
from tocsin.cli._output import Column
from tocsin.cli._runs import exit_code
from tocsin.cli._values import DURATION
from tocsin.errors import ApiError, NotAllowed, NotFound, WaitTimeout
from tocsin.types import Applied, EventKind, Job, Notify, RetryPolicy, Run
from tocsin.types._event_groups import EVENT_GROUPS, IMPLIED_EVENTS
from tocsin.workers.notify_payload import (
    HANDLER,
    QUEUE,
    NotifyPayload,
    NotifyPayloadError,
    Webhook,
)
lazy from tocsin.client import Client

if TYPE_CHECKING:
    _Choice = click.Choice[str]
else:
    _Choice = click.Choice  # not generic in older versions of click

ADMIN_QUEUE = "admin-notifications"
_BY_DEFAULT = click.core.ParameterSource.DEFAULT
TEST_WAIT = timedelta(seconds=30)
_EVENTS = [kind.lower() for kind in EventKind if kind not in IMPLIED_EVENTS][1:]


class _Events(_Choice):
    """One choice, or several with commas between them."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> str:
        one = super().convert
        return ",".join(one(name.strip(), param, ctx) for name in value.split(","))


@click.group()
@global_options
def notification() -> None:
    """Notify people, a webhook or a command when jobs fail, are blocked or recover.

    A subscription watches some or all jobs in its namespace. Each event creates a run, which
    `tocsin worker notify` signs and delivers at least once. A subscription is itself a job: `tocsin
    job pause`, get, export and apply work on it, and `tocsin run list` shows its deliveries.

    \b
    Examples:
      tocsin notification create ops --webhook https://example.com/hook --secret ops
      tocsin notification create chat --destination team
      tocsin notification create pager --on dead_letter --job report -- /usr/local/bin/page
      tocsin worker notify --secret ops=/etc/tocsin/ops.secret
      tocsin notification test ops
    """


@notification.command(short_help="Create or update a subscription.")
@click.argument("name", shell_complete=_complete.jobs)
@click.argument("command", nargs=-1, metavar="[-- PROGRAM ARG...]")
@click.option(
    "--on",
    "events",
    multiple=True,
    type=_Events([*EVENT_GROUPS, *_EVENTS], case_sensitive=False),
    help="Events to send, separated by commas. problems stands for all but succeeded, "
    "attempt_failed and alarms.  [repeatable; default: problems]",
)
@click.option(
    "--job",
    "jobs",
    multiple=True,
    metavar="JOB",
    shell_complete=_complete.jobs,
    help="Job to watch.  [repeatable; default: all jobs in the subscription's namespace]",
)
@click.option(
    "--label",
    "labels",
    multiple=True,
    metavar="KEY=VALUE",
    callback=labels_callback,
    help="Watch only the jobs that have this label.  [repeatable: all must match]",
)
@click.option(
    "--include-labels", is_flag=True, help="Send the job's labels and description with each event."
)
@click.option(
    "--all-namespaces",
    is_flag=True,
    help="Watch every namespace, including future ones. For an admin, in the namespace admin.",
)
@click.option(
    "--only-with-output", is_flag=True, help="Send succeeded only if the command printed something."
)
@click.option(
    "--include-output",
    is_flag=True,
    help="Send the end of the output with succeeded, for named jobs. Masking can miss a secret.",
)
@click.option(
    "--after-failures",
    type=Whole(1, 10_000),
    metavar="N",
    help="Send one dead_letter per streak, when N runs of a job have failed in a row.  "
    "[default: send every one]",
)
@click.option(
    "--summary",
    type=DURATION,
    metavar="DURATION",
    help="After a message, collect further events for this long and send them as one.  "
    "Needs --destination.",
)
@click.option(
    "--destination",
    metavar="NAME",
    help="Send readable messages to this chat or e-mail destination of the notify worker.",
)
@click.option("--webhook", metavar="URL", help="POST events to this URL.")
@click.option(
    "--url-secret",
    metavar="NAME",
    help="Like --webhook, with the URL in this named secret of the notify worker.",
)
@click.option(
    "--secret",
    metavar="NAME",
    help="Sign events with this named secret of the notify worker.",
)
@click.option(
    "--header",
    "headers",
    multiple=True,
    metavar="NAME=VALUE",
    callback=labels_callback,
    help="Header for --webhook, visible to anyone who can read the subscription.  [repeatable]",
)
@click.option(
    "--secret-header",
    "secret_headers",
    multiple=True,
    metavar="NAME=SECRET",
    callback=labels_callback,
    help="Webhook header whose value is a named secret of the notify worker.  [repeatable]",
)
@click.option("--escape-id", is_flag=True, help="Send dots in the webhook-id header as %2E.")
@click.option(
    "--max-attempts",
    type=Whole(1, 1000),
    default=ATTEMPTS,
    show_default=True,
    help="Delivery attempts per event. The delay between them grows from 5s to 1h.",
)
@click.option(
    "--queue",
    default=QUEUE,
    metavar="NAME",
    shell_complete=_complete.queues,
    help=f"Queue that the notify worker serves.  [default: {QUEUE}, or the namespace's only queue]",
)
@click.option("--update", is_flag=True, help="Replace the subscription if it already exists.")
@click.option("--dry-run", is_flag=True, help="Validate without storing anything.")
@global_options
@pass_settings
def create(settings: Settings, /, *, name: str, **options: Any) -> None:
    """Create a subscription that sends job events to chat, e-mail, a webhook or a command.

    A command receives the event as JSON on stdin. It runs on the notify worker, which must be
    started with --allow-commands.

    \b
    Examples:
      tocsin notification create ops --webhook https://example.com/hook --secret ops
      tocsin notification create chat --destination team-chat --after-failures 1 --summary 5m
      tocsin notification create pay --destination pager --label severity=page --include-labels
      tocsin notification create admin/all --all-namespaces --destination on-call \\
          --on problems,alarm_raised,alarm_cleared
      tocsin notification create admin/alarms --on alarm_raised --destination on-call
      tocsin notification create billing/slow --on alert_raised --on alert_cleared --job report \\
          --webhook https://example.com/hook --header 'X-Team=pay'
      tocsin notification create pager --on dead_letter -- /usr/local/bin/page --team ops
    """
    wanted = with_owner(_definition(name, options), USER)
    dry_run: bool = options["dry_run"]
    with settings.client() as client:
        applied = _store(client, wanted, options)
        stored = applied.job
        verb = "create" if applied.created else "update" if applied.changed else ""
        _stranded.note_stranded(client, [applied], dry_run=dry_run)
        missing = "" if dry_run else missing_worker(client, stored, options=_sender_needs(stored))
        if _selects_nothing(client, stored):
            _output.note(
                f"warning: {stored.name} watches nothing, because no job has its labels; "
                "correct --label, or label the jobs"
            )
    done = f"would {verb}" if dry_run else f"{verb}d"
    sentence = f"{done} {stored.name}" if verb else f"no change to {stored.name}"
    _output.show_object(
        settings,
        lambda: as_json(stored),
        name=stored.name,
        text=lambda: click.echo(f"{sentence}: sends {_events(stored)} for {_watched(stored)}"),
    )
    if options["secret"] and "." in stored.name and not options["escape_id"]:
        _output.note(
            "webhook-id will contain the dots of this name, which Standard Webhooks forbids: "
            "add --escape-id if the receiver rejects them"
        )
    if missing:
        _output.note(missing)


def _store(client: Client, job: Job, options: Mapping[str, Any]) -> Applied:
    """Stores a subscription. If the default queue is refused, it uses the only alternative."""
    try:
        if options["update"]:
            return client.apply_job(job, validate_only=options["dry_run"])
        stored = client.create_job(job, validate_only=options["dry_run"])
    except NotAllowed as error:
        is_chosen = click.get_current_context().get_parameter_source("queue") is not _BY_DEFAULT
        queue = ADMIN_QUEUE if options["all_namespaces"] else error.metadata.get("only_queue")
        if is_chosen or not queue or error.metadata.get("queue") != QUEUE:
            raise
        why = "a team may" if options["all_namespaces"] else "the namespace may not"
        _output.note(f"{why} use the queue {QUEUE}, so this uses {queue}")
        return _store(client, replace(job, queue=queue), options)
    return Applied(job=stored, created=True, changed=True)


def _selects_nothing(client: Client, job: Job) -> bool:
    """Whether it is known that no job in a subscription's scope has its labels."""
    own = job.notify or Notify()
    if not own.labels:
        return False
    parent = "" if own.all_namespaces else job.name.partition("/")[0]
    terms = [f'label.{key}="{value}"' for key, value in own.labels.items()]
    if any(term.count('"') > 2 for term in terms):
        return False  # A filter cannot express it.
    with contextlib.suppress(ApiError), client._optional():
        found = client.list_jobs(parent, " ".join(["subscription=false", *terms]))
        return not any(each.name in own.jobs or not own.jobs for each in found)
    return False


def _sender_needs(job: Job) -> str:
    """The options that `tocsin worker notify` needs to deliver this subscription."""
    target = _read(job)
    if target is None:
        return ""
    hook = target.webhook
    if hook is None:
        return " --destinations-dir DIR" if target.destination else " --allow-commands"
    if hook.url_secret or hook.secret_headers:
        return " --secrets-dir DIR"
    return f" --secret {job.name.partition('/')[0]}/{hook.secret}=FILE" if hook.secret else ""


def _definition(name: str, options: Mapping[str, Any]) -> Job:
    named = dict.fromkeys(event for each in options["events"] for event in each.split(","))
    return Job(
        name=f"admin/{name}" if options["all_namespaces"] and "/" not in name else name,
        handler=HANDLER,
        payload=_payload(options).to_json_bytes(),
        queue=options["queue"],
        notify=Notify(
            tuple(named),
            options["jobs"],
            options["after_failures"] or 0,
            options["summary"],
            options["all_namespaces"],
            options["only_with_output"],
            options["include_output"],
            options["labels"],
            options["include_labels"],
        ),
        retry_policy=RetryPolicy(
            max_attempts=options["max_attempts"],
            initial_backoff=INITIAL_BACKOFF,
            max_backoff=MAX_BACKOFF,
        ),
        attempt_timeout=ATTEMPT_TIMEOUT,
    )


def _payload(options: Mapping[str, Any]) -> NotifyPayload:
    if sum(bool(options[key]) for key in ("webhook", "url_secret", "destination", "command")) != 1:
        raise click.UsageError(
            "expected one destination: give --webhook URL, --url-secret NAME, --destination NAME, "
            "or a command after --"
        )
    if options["summary"] is not None and not options["destination"]:
        raise click.UsageError("--summary needs --destination: other receivers get each event")
    keys = ("url_secret", "secret", "headers", "secret_headers", "escape_id")
    hook = {key: options[key] for key in keys if options[key]}
    try:
        if options["webhook"] or options["url_secret"]:
            return NotifyPayload(webhook=Webhook(url=options["webhook"] or "", **hook))
        if hook:
            raise click.UsageError(
                "--escape-id, --secret-header, --secret and --header need --webhook or --url-secret"
            )
        return NotifyPayload(command=options["command"], destination=options["destination"] or "")
    except NotifyPayloadError as error:
        raise click.UsageError(str(error)) from None


@notification.command("list", short_help="List subscriptions.")
@click.argument("namespace", default="", shell_complete=_complete.namespaces)
@global_options
@pass_settings
def list_(settings: Settings, /, *, namespace: str) -> None:
    """List the subscriptions in NAMESPACE (billing or billing/), or in all namespaces.

    FAILED counts notifications that failed permanently. Resend them with `tocsin run retry`.

    \b
    Examples:
      tocsin notification list
      tocsin notification list billing/ -o name
    """
    parent = namespace.removesuffix("/")
    with settings.client() as client:
        found = [job for job in client.list_jobs(parent=parent) if job.notify is not None]
        if parent and not found:
            check_namespace(client, parent, stale=False)
    _output.show_list(
        settings,
        found,
        [
            Column("SUBSCRIPTION", lambda job: job.name + (" (paused)" if job.paused else "")),
            Column("EVENTS", _events),
            Column("JOBS", _watched),
            Column("TO", _target),
            Column("WAITING", lambda job: str(job.active_run_count), right=True),
            Column("FAILED", lambda job: str(job.dead_letter_count), right=True),
            Column("DROPPED", lambda job: str(job.dropped_event_count), right=True),
            Column("QUEUE", lambda job: job.queue, wide=True),
        ],
        to_json=as_json,
        name=lambda job: job.name,
        empty="no subscriptions",
        spare=("JOBS", "DROPPED", "WAITING", "EVENTS"),
    )
    if settings.output in ("table", "wide"):
        _problems.note(found)


@notification.command(short_help="Show a subscription.")
@click.argument("name", shell_complete=_complete.jobs)
@global_options
@pass_settings
def get(settings: Settings, /, *, name: str) -> None:
    """Show a subscription and why its oldest pending notification is waiting.

    \b
    Examples:
      tocsin notification get ops
      tocsin notification get ops -o yaml
    """
    with settings.client() as client:
        found = _subscription(client, name)
    dropped = f"{found.dropped_event_count}"
    if found.last_dropped_event_time is not None:
        dropped += f", the last {shown_instant(found.last_dropped_event_time)}"
    fields = [
        ("subscription", found.name),
        ("events", _events(found)),
        ("jobs", _watched(found)),
        ("to", _target(found)),
        ("queue", found.queue),
        ("state", "paused: it receives no events" if found.paused else "on"),
        ("waiting", str(found.active_run_count)),
        *([("wait reason", found.waits_for)] if found.waits_for else []),
        *_problems.fields(found),
        ("failed", str(found.dead_letter_count)),
        ("dropped", dropped),
    ]
    _output.show_object(
        settings, lambda: as_json(found), name=found.name, text=lambda: _output.fields(fields)
    )


@notification.command(short_help="Delete subscriptions.")
@click.argument("names", nargs=-1, required=True, metavar="NAME...", shell_complete=_complete.jobs)
@click.option(
    "--cancel-waiting",
    is_flag=True,
    help="Cancel pending notifications, which otherwise prevent deletion.",
)
@_plan.keep_history_option
@global_options
@pass_settings
def delete(
    settings: Settings, /, *, names: Sequence[str], cancel_waiting: bool, keep_history: bool | None
) -> None:
    """Delete subscriptions in the order given, stopping at the first error.

    \b
    Examples:
      tocsin notification delete ops
      tocsin notification delete ops --cancel-waiting
    """
    with settings.client() as client:
        lost: dict[str, Losses] = {}
        keeps = keep_history is not False
        for name in names:
            found = _subscription(client, name)
            lost |= losses.of_jobs(client, [found], keep=keeps)
            if keep_history:
                _plan.require_kept_history(client, {found.name: lost[found.name]})
            client.delete_job(
                name,
                cancel_active_runs=cancel_waiting,
                etag=found.etag,
                keep_archived_runs=keeps,
            )
            _output.note(f"deleted {found.name}{suffix(lost[found.name])}")
    _plan.show_deleted(settings, lost)


@notification.command(short_help="Send a test event, and wait until it is delivered.")
@click.argument("name", shell_complete=_complete.jobs)
@click.option(
    "--wait-timeout",
    type=DURATION,
    default=TEST_WAIT,
    metavar="DURATION",
    help="How long to wait for delivery.  [default: 30s]",
)
@global_options
@pass_settings
@click.pass_context
def test(ctx: click.Context, settings: Settings, /, *, name: str, wait_timeout: timedelta) -> None:
    """Send a `test` event through the normal delivery path.

    Exits with 10 if delivery failed permanently, or 12 if it is still pending, and prints the
    reason.

    \b
    Examples:
      tocsin notification test ops
      tocsin notification test ops --wait-timeout 5m
    """
    with settings.client() as client:
        found = _subscription(client, name)
        if missing := missing_worker(client, found, options=_sender_needs(found)):
            _output.note(missing)
        for warning in stranded_warnings(found):
            _output.note(f"warning: {warning}")
        started = client.trigger(name, ignore_pause=True)
        limit_s = wait_timeout.total_seconds()
        try:
            run = client.wait_run(started.name, limit_s, progress=FailedAttempts().note)
        except WaitTimeout:
            run = client.get_run(started.name)
    _output.show_object(
        settings,
        lambda: as_json(run),
        name=run.name,
        text=lambda: click.echo(_delivery_summary(run)),
    )
    ctx.exit(exit_code(run))


def _delivery_summary(run: Run) -> str:
    error = next((each.error for each in reversed(run.attempts) if each.error), None)
    why = f": {summary(error.message) or error.kind}" if error else ""
    if not run.state.is_final:
        return _output.safe(
            f"{run.name} is not delivered yet, {run.state_reason or 'pending'}{why}"
        )
    if exit_code(run) == 0:
        return f"{run.name} was delivered at attempt {run.attempt_count}"
    return _output.safe(f"{run.name} was not delivered, {run.state_reason}{why}")


def _subscription(client: Client, name: str) -> Job:
    found = client.get_job(name)
    if found.notify is None:
        raise NotFound(f"job {found.name} is not a subscription", reason="JOB_NOT_FOUND")
    return found


def _events(job: Job) -> str:
    assert job.notify is not None, "it is a subscription"
    kinds, options = ",".join(event_names(job.notify)), option_words(job.notify)
    return f"{kinds} ({options})" if options else kinds


def _watched(job: Job) -> str:
    assert job.notify is not None, "it is a subscription"
    if watches_only_alarms(job.notify):
        return "the cluster"
    scope = "all namespaces" if job.notify.all_namespaces else f"{job.name.partition('/')[0]}/"
    return (",".join(job.notify.jobs) or scope) + label_words(job.notify)


def _target(job: Job) -> str:
    if job.handler != HANDLER:
        return f"handler {job.handler}"
    payload = _read(job)
    if payload is None:
        return "(invalid payload)"
    if payload.webhook is not None:
        return payload.webhook.url or f"URL in secret {payload.webhook.url_secret}"
    return " ".join(payload.command) or f"destination {payload.destination}"


def _read(job: Job) -> NotifyPayload | None:
    """A subscription's destination. None for a custom handler or an invalid payload."""
    try:
        return NotifyPayload.from_json_bytes(job.payload) if job.handler == HANDLER else None
    except NotifyPayloadError, TypeError:
        return None
