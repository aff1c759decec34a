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
from datetime import timedelta
from types import SimpleNamespace

import pytest
import standardwebhooks

from tests.support.http_site import Site, reply, self_signed
from tests.support.mailbox import mailbox
from tests.workers.test_notify import EVENT, RUN, SECRET, deliver, failing_worker, sender
from tocsin import AttemptFailed, ConfigError, Context, EventKind, Job, Notify, RetryPolicy
from tocsin.testing import Cluster, run_handler
from tocsin.workers import notify
from tocsin.workers.notify_payload import NotifyPayload, Webhook

pytestmark = [
    pytest.mark.usefixtures("dns"),
    pytest.mark.filterwarnings("ignore:'imghdr' is deprecated"),  # imported by Apprise
]
SIGNING = "whsec_" + base64.b64encode(bytes(range(32))).decode()
TOKEN = "abcdefghijklmnopqrstuvwx"
TEAMS_HOST = "default0123.ab.environment.api.powerplatform.com"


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
    pagers = "events.pagerduty.com", "api.opsgenie.com"
    pem, tls = self_signed(tmp_path, "hooks.slack.com", "discord.com", TEAMS_HOST, *pagers)
    monkeypatch.setenv("REQUESTS_CA_BUNDLE", str(pem))
    with contextlib.closing(Site(tls)) as site:
        found = socket.getaddrinfo("127.0.0.1", site.port)
        monkeypatch.setattr(socket, "getaddrinfo", lambda *a, **k: found)
        yield site


SERVICES = {
    "slack": (f"https://hooks.slack.com/services/T0000000/B0000000/{TOKEN}", "attachments"),
    "discord": (f"https://discord.com/api/webhooks/1234567890/{TOKEN}", "content"),
    "teams": (
        f"https://{TEAMS_HOST}:443/powerautomate/automations/direct/workflows/abc/triggers/manual"
        f"/paths/invoke?api-version=1&sp=%2Ftriggers%2Fmanual%2Frun&sv=1.0&sig={TOKEN}",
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


@pytest.mark.parametrize(
    ("url", "key", "option"),
    [(f"pagerduty://a@{TOKEN}", "dedup_key", "dedup"), (f"opsgenie://{TOKEN}", "alias", "alias")],
)
def test_a_pager_gets_one_key_for_all_failures_of_a_job(chat, store, url, key, option):
    chat.default = reply(202, b'{"requestId": "1"}')
    events = [
        EVENT,
        replace(EVENT, run="team/report/later"),
        replace(EVENT, job="team/other"),
        replace(EVENT, events=(EVENT, replace(EVENT, job="team/third"))),
    ]
    for event in events:
        deliver({"destination": "pager"}, event, destinations_dir=store(pager=url))
    deliver({"destination": "pager"}, EVENT, destinations_dir=store(pager=f"{url}?{option}=own"))
    keys = [json.loads(body).get(key) for _, _, _, body in chat.requests]
    assert keys == ["failing:team/report", "failing:team/report", "failing:team/other", None, "own"]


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


def json_url(site):
    return f"json://127.0.0.1:{site.port}/hook"


@pytest.mark.parametrize("url", [url for url, _ in SERVICES.values()], ids=SERVICES)
def test_a_message_keeps_the_last_lines_and_fits_the_service(chat, store, url):
    lines = [f"\x1b[32mcopied\x1b[0m table {n}" for n in range(400)]
    output = "\n".join(["exit code 1", *lines, "10%\r100%", "FATAL: disk full"])
    event = replace(EVENT, error_message=output)
    deliver({"destination": "chat"}, event, destinations_dir=store(chat=url))
    ((_, _, _, body),) = chat.requests
    assert rb"copied table 399\n100%\nFATAL: disk full" in body
    assert b"[32m" not in body
    assert len(json.loads(body).get("content", "")) <= 2_000


@pytest.mark.parametrize("url", [url for url, _ in SERVICES.values()], ids=SERVICES)
def test_output_cannot_link_or_leave_its_code_block(chat, store, url):
    hostile = "[a](https://x.example) <https://x.example|a> www.x.example ``` <users/all> @ann"
    event = replace(EVENT, error_kind=hostile, error_message=hostile + "\x1b]8;;x\x07")
    folder = store(chat=url)
    deliver({"destination": "chat"}, event, destinations_dir=folder, dashboard_url="https://d")
    text = chat.requests[0][3].decode().replace("\\\\", "")
    for active in ("](", "://x", "<https", "www.", "<users", "@ann", "\\u001b", "\\u0007"):
        assert active not in text
    assert text.count("```") == (2 if "discord" in url else 0)
    assert f"Dashboard: https://d/runs/{EVENT.run}" in text


def test_html_email_escapes_output(store):
    with mailbox() as (url, received):
        folder = store(mail=f"{url}?from=a@example.com&to=b@example.com&format=html")
        event = replace(EVENT, error_message="<script>x</script>")
        deliver({"destination": "mail"}, event, destinations_dir=folder)
    message = email.message_from_bytes(received[0].content, policy=email.policy.default)
    assert "&lt;script&gt;" in message.get_body(("html",)).get_content()


def test_webhooks_and_commands_get_the_link_outside_the_body(site):
    event = replace(EVENT, dashboard_url="https://n1:8443")
    link = f"https://n1:8443/runs/{EVENT.run}"
    deliver({"webhook": {"url": site.url}}, event)
    ((_, _, headers, body),) = site.requests
    assert (headers["Link"], b"n1:8443" in body) == (f'<{link}>; rel="alternate"', False)
    command = ["sh", "-c", f'test "$TOCSIN_EVENT_URL" = {link}']
    assert deliver({"command": command}, event, allow_commands=True)["exit_code"] == 0


@pytest.mark.parametrize("url", ["d.example", "javascript:x", "https://a b", "http://" + "a" * 200])
def test_an_invalid_dashboard_url_is_refused(url):
    with pytest.raises(ValueError, match="dashboard URL"):
        sender(dashboard_url=url)


@pytest.mark.parametrize("url", [url for url, _ in SERVICES.values()], ids=SERVICES)
def test_retry_after_holds_back_every_message_to_a_destination(chat, store, url):
    chat.default = reply(429, **{"Retry-After": "900"})
    handler = sender(destinations_dir=store(chat=url))._handlers["notify"].function

    def attempt(ctx: Context):
        return handler(ctx, b'{"destination": "chat"}')

    for _ in range(2):
        with pytest.raises(AttemptFailed) as caught:
            run_handler(attempt, run=RUN, event=EVENT)
        assert (caught.value.kind, caught.value.retryable) == ("rate-limited", True)
        assert caught.value.retry_after > timedelta(seconds=800)
        assert TOKEN not in str(caught.value)
    assert len(chat.requests) == 1


def subscription(**notify):
    return Job(
        name="team/chat",
        handler="notify",
        queue="notifications",
        payload=b'{"destination": "chat"}',
        notify=Notify(**notify),
        retry_policy=RetryPolicy(max_attempts=3),
    )


async def test_a_refused_recipient_does_not_repeat_the_mail_to_the_others(store):
    refused = {"left@example.com"}
    with mailbox(refused) as (url, received):
        folder = store(chat=f"{url}?from=a@example.com&to=ops@example.com,left@example.com")
        async with Cluster.embedded() as c:
            await c.serve(sender(destinations_dir=folder))
            await c.client.apply_job(subscription())
            name = (await c.client.trigger("team/chat")).name
            await c.advance("1s")
            (attempt,) = (await c.client.get_run(name)).attempts
            refused.clear()
            await c.advance("1m")
            assert (await c.client.get_run(name)).state == "SUCCEEDED"
    assert [each.rcpt_tos for each in received] == [["ops@example.com"], ["left@example.com"]]
    assert "left@example.com" in attempt.error.message
    assert "550" in attempt.error.message


def test_a_refused_copy_is_not_retried(store):
    with mailbox({"left@example.com"}) as (url, received):
        folder = store(mail=f"{url}?from=a@example.com&to=ops@example.com&cc=left@example.com")
        assert not failure({"destination": "mail"}, destinations_dir=folder).retryable
    assert len(received) == 1


@pytest.mark.parametrize("login", ["u:hunter/two", "u:hunter#two", "u:hunter@two", "u@x:hunter"])
def test_an_unencoded_password_is_reported(store, login):
    folder = store(mail=f"mailtos://{login}@127.0.0.1?from=a@example.com&to=b@example.com")
    failed = failure({"destination": "mail"}, destinations_dir=folder)
    assert (failed.kind, "percent-encode" in str(failed)) == ("secret-invalid", True)
    assert "hunter" not in str(failed)


def test_a_mail_failure_gives_its_cause(store):
    query = "?from=a@example.com&to=b@example.com"
    with mailbox() as (url, _):
        folder = store(mail=url.replace("mailto://", "mailtos://u:hunter%2F2@") + query)
        failed = failure({"destination": "mail"}, destinations_dir=folder)
    assert "STARTTLS" in str(failed)
    assert "hunter" not in str(failed)
    folder = store(mail=url + query)  # the server has stopped
    assert "refused" in str(failure({"destination": "mail"}, destinations_dir=folder))


async def test_a_storm_arrives_as_one_message_and_a_summary_despite_failures(site, store):
    async with Cluster.embedded(nodes=3) as c:
        worker, _ = failing_worker()
        await c.serve(worker)
        await c.serve(sender(destinations_dir=store(chat=json_url(site))))
        await c.client.apply_job(subscription(after_failures=1, summary=timedelta(minutes=5)))
        once = RetryPolicy(max_attempts=1)
        for n in (*range(20), 0, 1):
            await c.client.apply_job(Job(name=f"team/j{n}", handler="report", retry_policy=once))
            await c.client.trigger(f"team/j{n}")
            await c.advance("1s")
        assert len(site.requests) == 1
        await c.kill_leader()
        site.default = reply(500)
        await c.advance("5m")
        site.default = reply(200)
        await c.advance("10m")
    first, refused, *_, summary = (json.loads(each[3]) for each in site.requests)
    assert first["title"] == "Job team/j0 failed"
    assert refused == summary
    assert summary["title"] == "19 events (dead letter: 19)"
    assert summary["message"].splitlines()[2:] == [
        f"Job team/j{n} failed: broken" for n in range(1, 20)
    ]


async def test_a_summary_keeps_the_error_of_a_job_that_was_paused_for_it(site, store):
    async with Cluster.embedded() as c:
        worker, _ = failing_worker()
        await c.serve(worker)
        await c.serve(sender(destinations_dir=store(chat=json_url(site))))
        await c.client.apply_job(subscription(summary=timedelta(minutes=5)))
        once = RetryPolicy(max_attempts=1)
        for name, most in ("team/first", 0), ("team/j", 1):
            await c.client.apply_job(
                Job(name=name, handler="report", retry_policy=once, pause_after_failures=most)
            )
            await c.client.trigger(name)
            await c.advance("1s")
        await c.advance("5m")
    assert json.loads(site.requests[-1][3])["message"].splitlines()[-1] == (
        "Job team/j was paused after repeated failures [2 events]: broken"
    )


async def test_a_node_that_stays_down_is_reported_once_over_a_change_of_leader(site, store):
    async def wait_two_minutes():
        for _ in range(6):  # the leader looks once in each step
            await c.advance("20s")

    async with Cluster.embedded(nodes=3) as c:
        await c.serve(sender(destinations_dir=store(chat=json_url(site)), dashboard_url="http://d"))
        await c.client.apply_job(subscription(events=["ALARM_RAISED", "ALARM_CLEARED"]))
        restarted = await c.kill_leader()
        await c.advance("10s")
        await c.start_node(restarted)
        await c.advance("1m")
        assert site.requests == []
        down = await c.kill_leader()
        await wait_two_minutes()
        await c.start_node(down)
        await c.advance("10s")
        await c.start_node(await c.kill_leader())
        await wait_two_minutes()
    raised, cleared = (json.loads(each[3]) for each in site.requests)
    assert raised["title"] == "Cluster alarm (nodes) raised"
    assert raised["message"].splitlines()[1:] == [
        "Dashboard: http://d/cluster",
        "Details: tocsin cluster status",
        f"node {down} is not connected to the leader",
    ]
    assert cleared["title"] == "Cluster alarm (nodes) cleared"


def test_an_event_without_an_attempt_keeps_its_description(site, store):
    event = replace(EVENT, kind=EventKind.OVERDUE, attempt=0, error_kind="", error_message="late")
    deliver({"webhook": {"url": site.url}}, event)
    deliver({"destination": "chat"}, event, destinations_dir=store(chat=json_url(site)))
    hook, chat = (json.loads(each[3]) for each in site.requests)
    assert hook["error"] == {"kind": "overdue", "message": "late"}
    assert (chat["title"], chat["message"][-5:]) == ("Job team/report is overdue", "\nlate")
