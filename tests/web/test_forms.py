"""The forms for jobs and subscriptions, submitted as a browser would."""

# ruff: noqa: S106

import html
import json
import re
from dataclasses import replace
from datetime import timedelta
from html.parser import HTMLParser

import pytest

from tests.support.web_cluster import web_cluster
from tests.test_job_definition import SAMPLES, message_of
from tocsin import After, Cron, Every, Job, Need, Notify, Param
from tocsin._convert.job import from_job
from tocsin._specs.job_fields import FIELDS
from tocsin._specs.job_words import document_of
from tocsin._specs.subscription_words import event_names
from tocsin.types import OverlapPolicy
from tocsin.workers.http_payload import HttpPayload
from tocsin.workers.notify_payload import NotifyPayload, Webhook
from tocsin.workers.shell_payload import ShellPayload
from tocsin_node.web.pages import job_form, subscription_form
from tocsin_node.web.pages.form_fields import rows_of
from tocsin_node.web.pages.rendering import TEMPLATES
from tocsin_node.web.pages.view import View

MARKUP = "<i x='\">{{7*7}}&amp;"
HOURLY = [Cron("0 * * * *")]


class Fields(HTMLParser):
    """What a browser submits for the editor on a page."""

    def __init__(self, page):
        super().__init__()
        self.values, self.open = {}, None
        form = re.search(r'(?s)<form id="editor".*?</form>', page)[0]
        self.feed(re.sub(r"(?s)<template>.*?</template>", "", re.sub("\r\n?", "\n", form)))

    def handle_starttag(self, tag, attrs):
        attrs = dict(attrs)
        if tag == "input" and (
            attrs.get("type") not in ("radio", "checkbox") or "checked" in attrs
        ):
            self.values[attrs["name"]] = attrs["value"].replace("\n", "")
        elif tag in ("textarea", "select"):
            self.open = tag, attrs["name"]
        elif tag == "option" and ("selected" in attrs or self.open[1] not in self.values):
            self.values[self.open[1]] = attrs["value"]

    def handle_data(self, data):
        if self.open and self.open[0] == "textarea":
            self.values[self.open[1]] = data.removeprefix("\n")

    def handle_endtag(self, tag):
        if self.open and tag == self.open[0]:
            self.open = None


class Editor:
    def __init__(self, web, token=None):
        self.web, self.token = web, token

    async def text(self, path, body=None):
        response = await self.web.http(path, body, token=self.token)
        assert response.status == 200, response.content[-1500:]
        return response.content.decode()

    async def form(self, path):
        return Fields(await self.text(path)).values

    async def problems(self, form):
        found = json.loads(await self.text("/editor/review", form))["problems"]
        return {each["field"]: each["message"] for each in found}

    async def save(self, form):
        review = await self.text("/editor/review", form)
        assert not review.startswith("{"), review
        rpc, body = re.search("""data-rpc="(.*?)" data-body='(.*?)'""", review).groups()
        await self.text(f"/v1/{rpc}", json.loads(body))
        return await self.web.client.get_job(form["job"])


@pytest.fixture
async def web(tmp_path):
    async with web_cluster(tmp_path, secured=True) as web:
        await web.client.create_job(Job(name="red/up", handler="h", queue="red", schedules=HOURLY))
        yield web


@pytest.fixture
def editor(web):
    return Editor(web)


def shell(command, **more):
    return {"handler": "shell", "payload": ShellPayload(command=command, **more).to_json_bytes()}


def sender(payload, *events, **options):
    data = payload if isinstance(payload, bytes) else payload.to_json_bytes()
    return {"handler": "notify", "payload": data, "notify": Notify(events, **options)}


HOOK = Webhook(
    url="https://a.example/x?a=1&b=2",
    secret="s",
    headers={"X-A": MARKUP.replace("{{", "")},
    secret_headers={"Authorization": "token"},
    timeout_s=9,
    escape_id=True,
)
AWKWARD = [
    {"payload": b"\xff\x00", "content_type": "application/octet-stream"},
    {"schedules": [Cron("0 1 * * *", time_zone="Europe/Berlin"), Every("1h")]},
    {"schedules": [Every("90s")], "exclusions": ["a/x", "a/y"], "description": " a: b "},
    {"description": " "},
    {"description": MARKUP, "params": [Param("a", default=MARKUP, description=MARKUP)]},
    shell("\n a\r\nb\n\n"),
    shell("\n a\n", env={"A": "1\n2\n\n"}),
    {"parts": ["2024"], "max_parallel": 1},
    {"each_host": True},
    {"parts": ["_list"], "tolerate": 3},
    shell("bill", parts_command="./customers | sort") | {"parts": ["_list"], "max_parallel": 2},
    {"parts": ["_list"], "min_parts": 5},
    shell("bill", parts_command="a\nb\n") | {"parts": ["_list"]},
    {
        "handler": "http",
        "payload": HttpPayload(
            url="https://a.example/", parts_url="https://a.example/x"
        ).to_json_bytes(),
        "parts": ["_list"],
    },
    {"params": [Param("a", default=""), Param("b"), Param("c", default="007"), Param("d", "date")]},
    {"params": [Param("a", default=False), Param("b", default=1.0, minimum=0, maximum=1e16)]},
    {"params": [Param("a", default="null", choices=["null", "true", "1.10"])]},
    *({"params": [Param("a", default=text)]} for text in (" x", "x\ny", "\x1b")),
    *({"params": [Param("a", choices=[text, "b"])]} for text in ("", "x,y", "x ")),
    sender(NotifyPayload(webhook=HOOK), "DEAD_LETTER", jobs=["a/x", "a/y"], after_failures=2),
    sender(NotifyPayload(webhook=Webhook(url_secret="u")), "ALARM_RAISED"),
    sender(b'{ "destination":\r\n"chat" }', "RECOVERED", summary=timedelta(minutes=5)),
    sender(NotifyPayload(command=["/bin/page", "a b", "", "it's"]), "BLOCKED"),
    sender(NotifyPayload(command=["sh", "-c", "a\nb"]), "OVERDUE"),
    {"notify": Notify(["ALERT_CLEARED", "ALERT_RAISED", "DEAD_LETTER", "RECOVERED"])},
]


@pytest.mark.parametrize(
    "job",
    [Job(**{"name": "a/b", "handler": "h", **fields}) for fields in AWKWARD]
    + [from_job(message_of(fields)) for fields in SAMPLES.values()],
)
def test_an_untouched_form_changes_nothing(job):
    if job.notify is not None and not job.notify.events:  # The cluster fills them in.
        job = replace(job, notify=replace(job.notify, events=["RECOVERED"]))
    document = document_of(job)
    if job.notify is None:
        module, template, form = job_form, "editor", job_form.form_of(document)
    else:
        module, template = subscription_form, "subscription_editor"
        form = subscription_form.form_of(document, job)
    view = View.__new__(View)
    view.has = lambda *_: True
    page = TEMPLATES.get_template(f"{template}.html")
    values = {"view": view, "form": form, "rows": lambda key: rows_of(form, key), "etag": 0}
    values |= {"events": subscription_form.EVENTS, "alarms": [], "warnings": []}
    values["stored_digest"] = ""
    text = "".join(page.blocks["content"](page.new_context(values)))
    assert "<i x" not in text
    assert document_of(module.draft_of(Fields(text).values).read()[0].job) == document


def test_a_job_with_needs_keeps_an_overlap_policy_that_is_the_clusters_default():
    usual = Job(name="a/b", handler="h", overlap_policy=OverlapPolicy.ALLOW)
    job = replace(usual, schedules=HOURLY, needs=[Need("a/up")])
    assert document_of(job, usual)["overlap"] == "allow"


async def test_dependencies_parameters_and_parts_need_no_yaml(editor):
    form = await editor.form("/jobs/new?namespace=red")
    form |= {"job": "red/report", "command": "true", "split": "parts", "parts": "eu, us"}
    form |= {"needs.4.job": "up", "needs.4.match": "day", "needs.4.offset": "-1d"}
    form |= {"needs.5.job": "", "needs_timeout": "2h", "tolerate": "1", "host_wait": "5m"}
    form |= {"params.7.name": "pages", "params.7.type": "integer", "params.7.default": "2"}
    form |= {"params.7.choices": "1, 2", "params.7.maximum": "9"}
    job = await editor.save(form)
    assert job.needs == (Need("red/up", match="day", offset=timedelta(days=-1)),)
    assert job.params == (Param("pages", default=2, choices=[1, 2], maximum=9),)
    assert (job.parts, job.tolerate, job.needs_timeout) == (("eu", "us"), 1, timedelta(hours=2))

    form = await editor.form("/jobs/red/report/edit")
    assert "more" not in form  # The overlap policy that needs imply is not written.
    assert "Nothing has changed" in await editor.text("/editor/review", form)
    form = {key: text for key, text in form.items() if not key.startswith("needs.")}
    form |= {"after.1.job": "up", "after.1.condition": "failure"}
    edited = await editor.save(form | {"split": "each_host", "each_host": "role=web"})
    assert (edited.needs, edited.after) == ((), (After("red/up", "FAILURE"),))
    assert (edited.each_host, edited.params) == ({"role": "web"}, job.params)


async def test_the_problems_of_every_stage_are_found_at_once(editor):
    form = await editor.form("/jobs/new?namespace=red")
    form |= {"cron": "61 * * * *", "max_attempts": "many", "attempt_timeout": "99d"}
    form |= {"queue": "blue", "exclude": "absent", "split": "parts", "parts": "a, a"}
    form |= {"needs.0.job": "up", "needs.0.offset": "soon", "needs.3.job": "absent"}
    form |= {"after.1.job": "No Name", "more": "labels: {}\njitter: 9d"}
    form |= {"params.2.name": "n", "params.2.type": "integer", "params.2.default": "x"}
    form |= {"params.5.name": "m", "params.5.required": "true"}
    expected = {
        "job": "enter a name",
        "command": "enter a value",
        "cron": "61",
        "max_attempts": "got 'many', expected a whole number from 1 to 1000",
        "attempt_timeout": "99d",
        "queue": "not granted to namespace red",
        "exclude": "red/absent",
        "parts": "each name once",
        "needs.0.offset": "soon",
        "needs.3.job": "red/absent, which does not exist",
        "after.1.job": "No Name",
        "params.2.default": "expected an integer",
        "params.5.name": "needs a default",
        "more": "line 2: jitter: got 9d",
    }
    problems = await editor.problems(form)
    assert problems.keys() == expected.keys(), problems
    for field, words in expected.items():
        assert words in problems[field]
        assert not re.search(r"job\.\w|\[\d\]|named-yet", problems[field])
    assert "schedules[" not in await editor.text("/editor/preview", form | {"more": ""})


async def test_a_mistake_is_saved_only_if_it_is_intended(editor):
    form = await editor.form("/jobs/new?namespace=red") | {"job": "red/new", "command": "# x"}
    assert "tocsin.intended=empty-command" in (await editor.problems(form))["command"]
    saved = await editor.save(form | {"more": "labels: {tocsin.intended: empty-command}"})
    assert saved.name == "red/new"


async def test_each_problem_is_at_its_field(editor):
    form = await editor.form("/jobs/new?namespace=red") | {"job": "red/new", "command": "true"}
    for field, changes in [
        ("job", {"job": "red/up"}),
        ("job", {"job": "Red/new"}),
        ("tz", {"tz": "Mars/Olympus"}),
        ("every", {"when": "every", "every": "1ms"}),
        ("at", {"when": "at", "at": "soon"}),
        ("url", {"what": "url", "url": "ftp://a.example"}),
        ("handler", {"what": "handler", "handler": "a b"}),
        ("needs", {"when": "", "needs.0.job": "up"}),
        ("needs.0.job", {"needs.0.job": "", "needs.0.offset": "1h"}),
        ("needs.0.offset", {"needs.0.job": "up", "needs.0.offset": "99d"}),
        ("after.0.job", {"after.0.job": "new"}),
        ("params.1.name", {"params.0.name": "a", "params.1.name": "a"}),
        ("params.0.name", {"params.0.name": "Not a name"}),
        ("tolerate", {"split": "parts", "parts": "2", "tolerate": "2"}),
        ("each_host", {"split": "each_host", "each_host": "role"}),
        ("queue", {"more": "queue: red"}),
        ("more", {"more": "colour: red"}),
    ]:
        assert list(await editor.problems(form | changes)) == [field], changes


async def test_the_form_offers_the_queues_of_the_namespace(web):
    await web.teams.policy("ops", ["batch", "ops-notifications", "slow"])
    for token in (None, (await web.teams.user("editor:ops", "editor:red")).secret):
        editor = Editor(web, token)
        assert (await editor.form("/jobs/new?namespace=ops"))["queue"] == "batch"
        new = await editor.form("/subscriptions/new?namespace=ops")
        assert new["queue"] == "ops-notifications"
        offered = json.loads(await editor.text("/editor/choices", {"job": "ops/"}))
        assert offered["granted"] == ["batch", "ops-notifications", "slow"]
        offered = json.loads(await editor.text("/editor/choices", {"job": "red/"}))
        assert (offered["default"], offered["jobs"]) == ("red", ["red/up"])
    for name in ("blue/", "/", "Not a name/"):
        offered = json.loads(await editor.text("/editor/choices", {"job": name}))
        assert (offered["granted"], offered["jobs"]) == (None, [])


async def test_successes_and_their_output_are_sent_only_on_request(editor):
    form = await editor.form("/subscriptions/new?namespace=red")
    boxes = ("on_succeeded", "notify_only_with_output", "notify_include_output")
    assert not any(map(form.get, boxes))
    form |= {"job": "red/mail", "destination": "mail", "watch": "notify_job", "notify_job": "up"}
    job = await editor.save(form | dict.fromkeys(boxes, "true"))
    assert (job.notify.only_with_output, job.notify.include_output) == (True, True)
    form = await editor.form("/jobs/red/mail/edit")
    assert all(map(form.get, boxes))
    assert "Nothing has changed" in await editor.text("/editor/review", form)
    job = await editor.save(form | {"on_succeeded": ""})  # The other two boxes are then hidden.
    assert (job.notify.only_with_output, job.notify.include_output) == (False, False)


async def test_a_subscription_selects_and_includes_labels(editor):
    form = await editor.form("/subscriptions/new?namespace=red")
    form |= {"job": "red/mail", "destination": "mail", "notify_include_labels": "true"}
    job = await editor.save(
        form | {"notify_labels.0.name": "owner", "notify_labels.0.value": "<b>"}
    )
    assert (dict(job.notify.labels), job.notify.include_labels) == ({"owner": "<b>"}, True)
    form = await editor.form("/jobs/red/mail/edit")
    assert "Nothing has changed" in await editor.text("/editor/review", form)
    assert "with owner=&lt;b&gt;" in await editor.text("/subscriptions")


async def test_a_subscription_is_created_and_edited(editor):
    form = await editor.form("/subscriptions/new?namespace=red")
    form |= {"job": "red/chat", "destination": "chat", "notify_summary": "5m"}
    job = await editor.save(form | {"watch": "notify_job", "notify_job": "up"})
    assert NotifyPayload.from_json_bytes(job.payload) == NotifyPayload(destination="chat")
    assert (job.notify.jobs, job.notify.summary) == (("red/up",), timedelta(minutes=5))
    assert {"dead_letter", "blocked", "unblocked"} <= set(event_names(job.notify))
    assert job.retry_policy.max_attempts == 40

    form = await editor.form("/jobs/red/chat/edit")
    assert "Nothing has changed" in await editor.text("/editor/review", form)
    edited = await editor.save(form | {"to": "url", "url": "https://a.example", "watch": ""})
    assert NotifyPayload.from_json_bytes(edited.payload).webhook == Webhook(url="https://a.example")
    assert (edited.notify, edited.retry_policy) == (Notify(job.notify.events), job.retry_policy)


async def test_an_edit_keeps_a_subscriptions_events_and_other_settings(web, editor):
    fields = sender(NotifyPayload(webhook=HOOK))
    fields["notify"] = Notify(["alert_cleared", "alert_raised", "dead_letter", "recovered"])
    job = await web.client.create_job(Job(name="red/hook", queue="red", priority=8, **fields))
    form = await editor.form("/jobs/red/hook/edit")
    assert "on_overdue" in form
    assert "on_blocked" not in form
    edited = await editor.save(form | {"secret": "other"})
    assert NotifyPayload.from_json_bytes(edited.payload).webhook == replace(HOOK, secret="other")
    assert (edited.notify, edited.priority) == (job.notify, 8)
    review = await editor.text("/editor/review", form | {"on_overdue": "", "on_auto_paused": ""})
    assert "also sends Overdue run and Automatic pause" in html.unescape(review)


def test_the_form_offers_every_event_that_a_job_file_can_name():
    (field,) = (each for each in FIELDS if each.key == "notify_on")
    assert subscription_form.EVENTS.keys() == set(field.kind.names)


async def test_an_address_in_place_of_a_destination_gets_advice(editor):
    form = await editor.form("/subscriptions/new?namespace=red")
    problems = await editor.problems(form | {"job": "red/mail", "destination": "ops@example.com"})
    assert "enter the name of a destination" in problems["destination"]


async def test_the_problems_of_a_subscription_are_at_their_fields(web):
    editor = Editor(web, (await web.teams.user("editor:red")).secret)
    page = await editor.text("/subscriptions/new")
    assert "All namespaces" not in page
    assert "on_alarm_raised" not in page
    form = {key: text for key, text in Fields(page).values.items() if not key.startswith("on_")}
    form |= {"job": "red/hook", "to": "url", "url": "nowhere", "secret": "a b", "queue": "blue"}
    form |= {"watch": "notify_job", "notify_job": "blue/x", "notify_after_failures": "0"}
    form |= {"headers.0.name": "webhook-id", "headers.0.value": "1"}
    assert (await editor.problems(form)).keys() == {
        *("url", "secret", "headers", "queue"),
        *("notify_on", "notify_job", "notify_after_failures"),
    }


async def test_the_review_warns_of_a_subscription_that_watches_nothing(editor):
    form = await editor.form("/subscriptions/new?namespace=red")
    form |= {"job": "red/chat", "destination": "chat"}
    assert "watches nothing" not in await editor.text("/editor/review", form)
    review = await editor.text("/editor/review", form | {"watch": "notify_job", "notify_job": "x"})
    assert "it watches nothing, because there is no job red/x" in review
    await editor.web.client.delete_job("red/up")
    review = await editor.text("/editor/review", form)
    assert "it watches nothing, because namespace red has no jobs" in review


async def test_an_admin_subscribes_to_all_namespaces(web, editor):
    assert 'value="notify_all_namespaces"' in await editor.text("/subscriptions/new")
    form = await editor.form("/subscriptions/new")
    form |= {"job": "admin/all", "destination": "chat", "watch": "notify_all_namespaces"}
    assert (await editor.problems(form | {"queue": "red"})).keys() == {"queue"}
    assert (await editor.save(form | {"queue": "notifications"})).notify.all_namespaces
    form = await editor.form("/jobs/admin/all/edit")
    assert "Nothing has changed" in await editor.text("/editor/review", form)

    form = await editor.form("/subscriptions/new?namespace=red")
    form |= {"job": "red/chat", "destination": "chat"}
    reserved = (await editor.problems(form | {"queue": "notifications"}))["queue"]
    assert "reserved" in reserved
    assert "access grant" not in reserved
    assert "access grant" in (await editor.problems(form | {"queue": "other"}))["queue"]


async def test_the_editor_says_that_a_past_one_off_job_runs_now(editor):
    form = await editor.form("/jobs/new")
    form |= {
        "job": "red/once",
        "queue": "red",
        "command": "true",
        "when": "at",
        "at": "2020-01-01T09:00",
    }
    assert "will run as soon as you create it" in await editor.text("/editor/preview", form)
    review = await editor.text("/editor/review", form)
    assert "has passed, so red/once will run now" in review
    assert ">Create and run now</button>" in review
    later = form | {"at": "2040-01-01T09:00"}
    for path in "/editor/preview", "/editor/review":
        assert "has passed" not in await editor.text(path, later)
