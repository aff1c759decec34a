"""The payload of the handler `notify`: where a subscription's notifications go.

    {"webhook": {"url": "https://example.com/hook", "secret": "ops", "headers": {}, "timeout_s": 9}}
    {"webhook": {"url_secret": "hook-url", "secret_headers": {"Authorization": "hook-token"}}}
    {"destination": "team-chat"}
    {"command": ["/usr/local/bin/page", "--team", "ops"]}

`secret` names a secret of the notify worker. Only that worker and the receiver know its value.
"""

import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from tocsin import _secret_names as secrets
from tocsin.workers._payload_error import PayloadError
from tocsin.workers.http_payload import HttpPayload, HttpPayloadError

HANDLER = "notify"
QUEUE = "notifications"
ARGUMENTS_MAX = 64
ARGUMENT_CHARS_MAX = 4_096
TIMEOUT_S = 30.0
SECRET_NAME = secrets.SECRET_NAME
_SIGNED_HEADERS = "webhook-"


class NotifyPayloadError(PayloadError):
    """A subscription's payload is invalid. The message names the field and what was expected."""


@dataclass(frozen=True, kw_only=True)
class Webhook:
    """A URL that notifications are posted to.

    Attributes:
        headers: sent beside the sender's own. Whoever may read the job sees them.
        secret: name of the sender's secret that signs them; empty: they are not signed.
        timeout_s: for the whole request.
        url_secret: name of the secret that holds the URL, instead of `url`.
        secret_headers: by header, the name of the secret that holds its value.
        escape_id: whether dots in `webhook-id`, which Standard Webhooks forbids, become `%2E`.

    Raises:
        NotifyPayloadError: a field is invalid.
    """

    url: str = ""
    headers: Mapping[str, str] = field(default_factory=dict)
    secret: str = ""
    timeout_s: float = TIMEOUT_S
    url_secret: str = ""
    secret_headers: Mapping[str, str] = field(default_factory=dict)
    escape_id: bool = False

    def __post_init__(self) -> None:
        _check_name("webhook.secret", self.secret)
        _check_name("webhook.url_secret", self.url_secret)
        if (self.url == "") == (self.url_secret == ""):
            raise NotifyPayloadError("expected exactly one of url and url_secret", "webhook.url")
        if not isinstance(self.escape_id, bool):
            raise NotifyPayloadError("expected true or false", "webhook.escape_id")
        try:
            HttpPayload(
                url="https://secret.invalid" if self.url_secret else self.url,
                headers=self.headers,
                secret_headers=self.secret_headers,
                timeout_s=self.timeout_s,
            )
        except HttpPayloadError as error:
            raise NotifyPayloadError(error.problem, f"webhook.{error.field}") from None
        for name in (*self.headers, *self.secret_headers):
            if name.lower().startswith(_SIGNED_HEADERS):
                raise NotifyPayloadError(f"{name} is reserved for the sender", "webhook.headers")
        if "content-type" in map(str.lower, self.secret_headers):
            raise NotifyPayloadError("Content-Type cannot be a secret", "webhook.secret_headers")
        for where, text in (("url", self.url), *self.headers.items()):
            if "{{" in text:
                raise NotifyPayloadError("placeholders are not supported here", f"webhook.{where}")


@dataclass(frozen=True, kw_only=True)
class NotifyPayload:
    """Where the notifications of a subscription go: a webhook, a command or a destination."""

    webhook: Webhook | None = None
    command: Sequence[str] = ()
    destination: str = ""

    def __post_init__(self) -> None:
        _check_name("destination", self.destination)
        if sum(map(bool, (self.webhook, self.command, self.destination))) != 1:
            raise NotifyPayloadError("expected exactly one of webhook, command and destination")
        if isinstance(self.command, str) or not isinstance(self.command, Sequence):
            raise NotifyPayloadError("expected a list of a program and its arguments", "command")
        if len(self.command) > ARGUMENTS_MAX:
            raise NotifyPayloadError(f"expected at most {ARGUMENTS_MAX} items", "command")
        for number, part in enumerate(self.command):
            if not isinstance(part, str) or "\0" in part or len(part) > ARGUMENT_CHARS_MAX:
                raise NotifyPayloadError(
                    f"expected text of at most {ARGUMENT_CHARS_MAX} characters",
                    f"command[{number}]",
                )
        if self.command and not self.command[0]:
            raise NotifyPayloadError("expected a program", "command[0]")

    def to_json_bytes(self) -> bytes:
        """Encodes the payload. Equal payloads give equal bytes."""
        value: dict[str, Any] = {}
        if self.destination:
            value["destination"] = self.destination
        elif self.webhook is None:
            value["command"] = list(self.command)
        else:
            # Defaults are omitted, because older workers reject unknown keys.
            value["webhook"] = {
                key: dict(part) if isinstance(part, Mapping) else part
                for key, part in vars(self.webhook).items()
                if (part != TIMEOUT_S if key == "timeout_s" else part)
            }
        return json.dumps(value, ensure_ascii=False, sort_keys=True).encode()

    @classmethod
    def from_json_bytes(cls, data: bytes) -> NotifyPayload:
        """Reads a payload. Raises NotifyPayloadError."""
        try:
            value = json.loads(data)
        except (ValueError, RecursionError) as error:
            raise NotifyPayloadError(f"the payload is not JSON: {error}") from None
        _check_keys("", value, cls)
        hook = value.get("webhook")
        if hook is not None:
            _check_keys("webhook", hook, Webhook)
            hook = Webhook(**hook)
        return cls(
            webhook=hook, command=value.get("command", ()), destination=value.get("destination", "")
        )


def _check_name(where: str, name: object) -> None:
    if name != "" and not secrets.is_secret_name(name):
        raise NotifyPayloadError(f"expected {secrets.NAME_RULE}", where)


def _check_keys(where: str, value: Any, kind: type[NotifyPayload | Webhook]) -> None:
    known = kind.__dataclass_fields__
    if not isinstance(value, dict):
        raise NotifyPayloadError(f"expected an object with {', '.join(known)}", where)
    for name in value:
        if name not in known:
            raise NotifyPayloadError(
                f"unknown field {name!r}; valid fields: {', '.join(known)}", where
            )
