"""Standard Webhooks, secret URLs, and chat and e-mail destinations, against loopback servers."""

import base64
import contextlib
import email
import email.policy
import json
import logging
import socket
import sys
from dataclasses import replace
from types import SimpleNamespace

import pytest
import standardwebhooks

from tests.support.http_site import Site, reply, self_signed
from tests.support.mailbox import mailbox
from tests.workers.test_notify import EVENT, SECRET, deliver
from tocsin import AttemptFailed, ConfigError
from tocsin.workers import notify
from tocsin.workers.notify_payload import NotifyPayload, Webhook

pytestmark = [
    pytest.mark.usefixtures("dns"),
    pytest.mark.filterwarnings("ignore:'imghdr' is deprecated"),  # imported by Apprise
]
SIGNING = "whsec_" + base64.b64encode(bytes(range(32))).decode()
TOKEN = "abcdefghijklmnopqrstuvwx"


@pytest.fixture
def store(tmp_path):
    (tmp_path / "team").mkdir()

    def write(**values):
        for name, value in values.items():
            (tmp_path / "team" / name).write_text(f"{value}\n")
        return tmp_path

    return write


def failure(payload, **options):
    with pytest.raises(AttemptFailed) as caught:
        deliver(payload, **options)
    return caught.value


@pytest.mark.parametrize(("escape", "name"), [(False, "ops.eu"), (True, "ops%2Eeu")])
def test_the_reference_library_verifies_a_delivery(site, store, monkeypatch, escape, name):
    monkeypatch.setitem(deliver.__globals__, "RUN", "team/ops.eu/event-7-1")
    hook = {"url": site.url, "secret": "key", "escape_id": escape}
    deliver({"webhook": hook}, secrets_dir=store(key=SIGNING))
    ((_, _, headers, body),) = site.requests
    assert standardwebhooks.Webhook(SIGNING).verify(body, headers)["event"] == "dead_letter"
    assert headers["webhook-id"] == f"team/{name}/event-7-1#1"


def test_a_text_secret_verifies_as_its_base64(site):
    deliver({"webhook": {"url": site.url, "secret": "key"}}, secrets={"team/key": SECRET})
    ((_, _, headers, body),) = site.requests
    verifier = standardwebhooks.Webhook("whsec_" + base64.b64encode(SECRET.encode()).decode())
    assert verifier.verify(body, headers)["job"] == "team/report"


def test_410_is_not_retried_and_errors_name_only_the_host(site):
    site.default = reply(410)
    failed = failure({"webhook": {"url": f"{site.url}/{TOKEN}"}})
    assert (str(failed), failed.retryable) == (f"POST {site.url} returned 410 Gone", False)


def test_a_secret_url_and_header_are_used_but_never_reported(site, store):
    folder = store(url=f"{site.url}/hooks/{TOKEN}", key="header-value")
    payload = {"webhook": {"url_secret": "url", "secret_headers": {"X-Key": "key"}}}
    assert TOKEN not in json.dumps(deliver(payload, secrets_dir=folder))
    ((_, path, headers, _),) = site.requests
    assert (path, headers["X-Key"]) == (f"/hooks/{TOKEN}", "header-value")
    site.default = reply(404, f"no hook {TOKEN}".encode())
    assert str(failure(payload, secrets_dir=folder)).endswith("no hook ***")
    assert failure(payload, secrets_dir=folder, policy=None).kind == "address-refused"
    failed = failure(payload, secrets_dir=store(url=TOKEN))
    assert (failed.kind, TOKEN in str(failed)) == ("secret-invalid", False)


def test_a_fixed_signing_secret_cannot_be_sent_as_a_header(site):
    payload = {"webhook": {"url": site.url, "secret_headers": {"X-Key": "key"}}}
    assert failure(payload, secrets={"key": SECRET}).kind == "secret-missing"


def test_with_authentication_a_fixed_secret_needs_a_namespace(monkeypatch):
    monkeypatch.setattr(notify, "resolve", lambda *_: SimpleNamespace(credentials=object()))
    notify.create_notify_worker(secrets={"team/key": SECRET})
    with pytest.raises(ValueError, match="NAMESPACE/key"):
        notify.create_notify_worker(secrets={"key": SECRET})


def test_a_command_gets_only_the_variables_that_the_sender_passes_on(monkeypatch):
    monkeypatch.setenv("PAGER_TEAM", "ops")
    payload = {"command": ["printenv", "PAGER_TEAM"]}
    assert failure(payload, allow_commands=True).kind == "exit-code-1"
    assert deliver(payload, allow_commands=True, pass_env=["PAGER_*"])["exit_code"] == 0


def test_new_keys_are_omitted_at_their_defaults():
    payload = NotifyPayload(webhook=Webhook(url="http://x"))
    assert payload.to_json_bytes() == b'{"webhook": {"url": "http://x"}}'


@pytest.fixture
def chat(tmp_path, monkeypatch, dns):
    """An HTTPS server that every host name and port leads to."""
    pem, tls = self_signed(tmp_path, "hooks.slack.com", "discord.com", "prod-1.logic.azure.com")
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(pem))
    with contextlib.closing(Site(tls)) as site:
        found = socket.getaddrinfo("127.0.0.1", site.port)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *a, **k: found)
        yield site


SERVICES = {
    "slack": (f"https://hooks.slack.com/services/T0000000/B0000000/{TOKEN}", "attachments"),
    "discord": (f"https://discord.com/api/webhooks/1234567890/{TOKEN}", "content"),
    "teams": (
        f"https://prod-1.logic.azure.com:443/workflows/abc/triggers/manual/paths/invoke?sig={TOKEN}",
        "attachments",
    ),
}


@pytest.mark.parametrize(("url", "key"), SERVICES.values(), ids=SERVICES)
def test_chat_services_get_a_readable_message(chat, store, caplog, url, key):
    caplog.set_level(logging.INFO)
    event = replace(EVENT, error_message="disk full @everyone <!channel> <@123>")
    folder = store(chat=url)
    assert deliver({"destination": "chat"}, event, destinations_dir=folder) == {
        "destination": "chat"
    }
    ((_, path, _, body),) = chat.requests
    text = json.dumps(json.loads(body)[key])
    assert TOKEN in path
    for part in ("Job team/report failed", "3 of 3", "disk full", EVENT.run):
        assert part in text
    for mention in ("@everyone", "<!channel>", "<@123>"):
        assert mention not in text

    chat.default = reply(400, TOKEN.encode())
    failed = failure({"destination": "chat"}, destinations_dir=folder)
    assert (failed.kind, failed.retryable, "400" in str(failed)) == ("delivery-failed", True, True)
    assert TOKEN not in str(failed) + caplog.text


def test_email(store):
    with mailbox() as (url, received):
        folder = store(mail=f"{url}?from=tocsin@example.com&to=ops@example.com")
        for event in (replace(EVENT, error_message="<b>café</b>"), None):
            deliver({"destination": "mail"}, event, destinations_dir=folder)
    failed, test = (
        email.message_from_bytes(e.content, policy=email.policy.default) for e in received
    )
    assert received[0].rcpt_tos == ["ops@example.com"]
    assert (failed["Subject"], test["Subject"]) == ("Job team/report failed", "Test notification")
    assert failed.get_content_type() == "text/plain"
    assert "<b>café</b>" in failed.get_content()


def test_an_unusable_destination_is_reported(store, monkeypatch):
    payload = {"destination": "chat"}
    assert "--destinations-dir" in str(failure(payload))
    assert failure(payload, destinations_dir=store()).kind == "secret-missing"
    for url in (TOKEN, "json://a.example json://b.example"):
        assert failure(payload, destinations_dir=store(chat=url)).kind == "secret-invalid"
    monkeypatch.setitem(sys.modules, "apprise", None)
    with pytest.raises(ConfigError, match="extra `notify`"):
        deliver(payload, destinations_dir=store())
