"""Readable notifications for chat and e-mail, sent through Apprise.

The worker's owner writes each destination's URL, so the address policy does not apply to it.
"""

from __future__ import annotations

import logging
import re
from datetime import UTC
from pathlib import Path
from typing import Any

from tocsin.context import Context
from tocsin.errors import AttemptFailed, ConfigError
from tocsin.types import EventKind
from tocsin.worker._secrets import Masker, Secrets, namespace_of, url_parts
from tocsin.workers._blocking import call_until_stopped

TIMEOUT_S = 60.0
# The end of the title, and Apprise's notification type.
_EVENTS = {
    EventKind.ATTEMPT_FAILED: ("failed and will be retried", "warning"),
    EventKind.DEAD_LETTER: ("failed", "failure"),
    EventKind.RECOVERED: ("recovered", "success"),
    EventKind.ALERT_RAISED: ("has not succeeded in time", "failure"),
    EventKind.ALERT_CLEARED: ("succeeded, and its alert is cleared", "success"),
}
_MENTION = re.compile(r"@(?=everyone|here|channel)|<@|<!(?=[a-z])")


class Destinations:
    """A directory with one Apprise URL in each file `<namespace>/<name>`.

    It is separate from the secrets directory, whose values a job can send anywhere as a header.

    Raises:
        ConfigError: Apprise is not installed.
    """

    def __init__(self, directory: str | Path) -> None:
        try:
            import apprise  # noqa: PLC0415 - an optional dependency
        except ImportError:
            raise ConfigError(
                "destinations need Apprise: install Tocsin with the extra `notify`"
            ) from None
        self._apprise = apprise
        self._urls = Secrets(directory)
        # Its log can quote URLs. Failures are masked and reported with the attempt instead.
        logging.getLogger("apprise").propagate = False

    def send(self, context: Context, name: str) -> dict[str, Any]:
        """Sends the attempt's event. Raises a retryable AttemptFailed."""
        url = self._urls.get(namespace_of(context), name).strip()
        asset = self._apprise.AppriseAsset(
            app_id="Tocsin", app_desc="Tocsin", app_url="", image_url_mask="", image_url_logo=""
        )
        sender = self._apprise.Apprise(asset=asset)
        # With several URLs, each retry for one would repeat the message to the others.
        if "\n" in url or not sender.add(url) or len(sender) != 1:
            raise AttemptFailed(
                f"destination {name!r} must contain exactly one valid Apprise URL",
                kind="secret-invalid",
            )
        title, body, severity = message_of(context)

        def deliver() -> str | None:
            with sender.notify(
                body, title, severity, body_format="text", log_level=logging.WARNING
            ) as result:
                return None if result else " ".join(entry.message for entry in result.logs())

        try:
            problem = call_until_stopped(context, deliver, TIMEOUT_S)
        except TimeoutError:
            problem = f"no response within {TIMEOUT_S:g} s"
        if problem is not None:
            reason = Masker(url_parts(url)).mask(problem) or "the service gave no reason"
            raise AttemptFailed(f"destination {name!r}: {reason}", kind="delivery-failed")
        return {"destination": name}


def message_of(context: Context) -> tuple[str, str, str]:
    """The title, plain text and severity of an attempt's event."""
    event = context.event
    if event is None:
        return "Test notification", f"Subscription {context.job} is working.", "info"
    summary, severity = _EVENTS.get(event.kind, ("reported an event", "info"))
    lines = [f"Time: {event.time.astimezone(UTC):%Y-%m-%d %H:%M:%S} UTC"]
    if event.attempt:
        lines.append(f"Attempt: {event.attempt} of {event.max_attempts}")
    command = f"run get {event.run}" if event.run else f"job get {event.job}"
    lines.append(f"Details: tocsin {command}")
    if event.error_kind:
        lines += [f"Error: {event.error_kind}", event.error_message]
    # A zero-width space keeps a job's output from mentioning people in a chat.
    body = _MENTION.sub("\\g<0>\u200b", "\n".join(lines))
    return f"Job {event.job} {summary}", body, severity
