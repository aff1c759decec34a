"""Sentry, OpenTelemetry and structlog see the same from a handler as from a plain thread.

These libraries patch the process, so each case has its own. Nothing is sent over the network.
"""

import asyncio
import json
import sys

import pytest

pytestmark = pytest.mark.slow

PROGRAM = """
import asyncio, json, logging, sys, threading, types
import sentry_sdk, structlog
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider, export
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.integrations.threading import ThreadingIntegration
from tocsin import Worker
from tocsin.worker._attempts._attempt import Attempt

address, how, config = sys.argv[1:]


def note(observer, seen):
    with open("seen.jsonl", "a") as file:
        file.write(json.dumps([observer, seen]) + "\\n")


class Transport(sentry_sdk.Transport):
    # Like the real one, it delivers later than it accepts.
    events = []

    def capture_envelope(self, envelope):
        self.events += filter(None, [envelope.get_event()])

    def flush(self, *args, **kwargs):
        while self.events:
            event = self.events.pop(0)
            crumbs = event["breadcrumbs"]["values"]
            note("sentry", {
                "message": event["logentry"]["formatted"],
                "errors": [each["type"] for each in event.get("exception", {}).get("values", [])],
                "extra": sorted(event["extra"]),
                "tags": event.get("tags"),
                "crumbs": [each["message"] for each in crumbs if each["category"] == "shop"],
            })


class Spans(export.SpanExporter):
    def export(self, spans):
        for span in spans:
            if span.instrumentation_scope.name == "shop":
                note("span", [span.name, dict(span.attributes)])


def keep(logger, method, event):
    shown = {key: str(value).partition(" at 0x")[0] for key, value in event.items()}
    note("structlog", {key: text for key, text in shown.items() if key[0] != "_"})
    return event["event"]


sentry_sdk.init(
    transport=Transport(),
    default_integrations=False,
    integrations=[LoggingIntegration(event_level=logging.ERROR), ThreadingIntegration()],
)
provider = TracerProvider()
provider.add_span_processor(export.BatchSpanProcessor(Spans(), schedule_delay_millis=600_000))
trace.set_tracer_provider(provider)
merge = structlog.contextvars.merge_contextvars
if config == "stdlib":
    formatter = structlog.stdlib.ProcessorFormatter
    output = logging.StreamHandler(sys.stdout)
    output.setFormatter(formatter(keep, foreign_pre_chain=[structlog.stdlib.ExtraAdder()]))
    logging.getLogger("shop").addHandler(output)
    logging.getLogger("shop").setLevel("INFO")
    factory = structlog.stdlib.LoggerFactory()
    structlog.configure([merge, formatter.wrap_for_formatter], logger_factory=factory)
else:
    structlog.configure([merge, keep])
sentry_sdk.set_tag("service", "shop")


def work(ctx):
    name, log = ctx.run[-1], logging.getLogger("shop")
    sentry_sdk.set_tag(name, "yes")
    structlog.contextvars.bind_contextvars(**{name: "yes"})
    with trace.get_tracer("shop").start_as_current_span("charge", attributes={"run": name}):
        log.info("<info>")
        log.warning("<warning>")
        structlog.get_logger("shop").info("<structured>", order=7)
        try:
            raise OSError
        except OSError:
            log.exception("<error %s>", name, extra={"order": 7})


async def work_async(ctx):
    work(ctx)


if __name__ == "__main__":
    run_log = []
    if how == "alone":
        for name in "xy":
            thread = threading.Thread(target=work, args=[types.SimpleNamespace(run=name)])
            thread.start()
            thread.join()
    else:
        Attempt.log = lambda self, data, **options: run_log.append(data.decode())
        worker = Worker([address], max_runs=2)
        executor = "process" if how == "process" else "thread"
        worker.add_handler("work", work_async if how == "async" else work, executor=executor)
        asyncio.run(worker.serve()) if how == "serve" else worker.run()
    sentry_sdk.flush()
    provider.force_flush()
    note("run log", "".join(run_log))
"""


@pytest.fixture
def observe(kit, tmp_path):
    """Calls the handler twice. Returns what the observers saw, the output and the run logs."""
    (tmp_path / "program.py").write_text(PROGRAM)

    async def run(how, config):
        node, seen = await kit.node(), tmp_path / "seen.jsonl"
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "program.py", node.address, how, config),
            cwd=tmp_path,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
        )
        try:
            async with asyncio.timeout(120):
                if how != "alone":
                    stream = await node.accept()
                    await stream.frame("hello")
                    stream.welcome()
                    for name in ("a/job/x", "a/job/y"):
                        stream.assign(kit.item(name, 1))
                        stream.acknowledge((await stream.report(name, 1)).lease)
                output, _ = await child.communicate()
        finally:
            if child.returncode is None:
                child.kill()
                await child.wait()
        assert child.returncode == 0, output
        *lines, run_log = seen.read_text().splitlines()
        seen.unlink()
        return sorted(lines), output.decode(), json.loads(run_log)[1]

    return run


@pytest.mark.parametrize(
    "case", ["run none", "run stdlib", "serve none", "async none", "process none"]
)
async def test_observers_see_what_they_see_without_the_worker(observe, case):
    how, config = case.split()
    expected, _, _ = await observe("alone", config)
    observers = [json.loads(line)[0] for line in expected]
    assert (observers.count("sentry"), observers.count("span")) == (2, 2)
    assert observers.count("structlog") == (8 if config == "stdlib" else 2)

    seen, output, run_log = await observe(how, config)
    assert seen == expected
    for text in ("<warning>", "<structured>"):
        assert (output.count(text), run_log.count(text)) == (2, 2), (output, run_log)
