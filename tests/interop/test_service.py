"""`startWorker` inside a service: its process, its logs and its credential file."""

import asyncio
import contextlib
import json
import os
import re
import socket
import subprocess
from dataclasses import replace

import pytest

from tests.support.javascript import PATIENCE_S, SOURCE, needs_node, next_event, program, unpack
from tests.support.web_cluster import web_cluster
from tocsin._transport import credentials
from tocsin._transport.cluster_file import endpoints
from tocsin.access import AccessPolicy, Principal

pytestmark = needs_node

# It reports what the worker has changed, and stops the worker when its input ends.
SERVICE = r"""
const { once } = require('node:events');
const { startWorker } = require('tocsin-worker');
const print = (event) => console.log(JSON.stringify(event));
const hooks = () => [process.stdout.write, process.stderr.write, console.log,
  process.exitCode, process.exit,
  ...['SIGTERM', 'SIGINT', 'unhandledRejection', 'uncaughtException', 'uncaughtExceptionMonitor']
    .map((name) => process.listenerCount(name))];
const before = hooks();
const isUntouched = () => hooks().every((each, at) => each === before[at]);
const handlers = {
  say({ text }, { log }) { print({ printed: true }); log(text); return isUntouched(); },
  count({ lines }, { log }) { for (let n = 0; n < lines; n++) log(String(n).padEnd(999, '.')); },
  fail(_, { log }) { log('before'); throw new Error('broken'); },
  unreadable() { throw { get message() { throw new Error('no'); } }; },
  wait: (_, { signal }) => once(process.stdin, 'data', { signal }),
};
const worker = startWorker({ handlers, onEvent: print, ...JSON.parse(process.argv[2]) });
process.stdin.resume().on('end', async () => {
  await worker.stop({ drainTimeoutMs: 0 });
  print({ untouched: isUntouched() });
});
"""


class Service:
    def __init__(self, web):
        self.web = web
        self.file = web.folder / "worker.cred"
        self.process = self.lines = self.issued = None
        self.queue = "default"  # that its token may serve

    async def issue_token(self, **fields):
        self.issued = await self.web.client.create_token("js", [f"worker:{self.queue}"])
        admin = credentials.read(self.web.cluster.admin_file)
        content = replace(admin, token=self.issued.secret, **fields)
        credentials.write(self.file, content, replace=True)

    async def start(self, handler, **args):
        await self.web.client.apply_job(handler=handler, args=args, max_attempts=1, lease="10s")
        run = await self.web.client.trigger(handler)
        assert await self.event("started") == run.name
        return run

    async def event(self, kind):
        return await next_event(self.lines, kind)

    async def log(self, run):
        return (await self.web.read(run.name, follow=True)).decode()

    async def stop(self):
        """Checks that the process ends by itself, and as it began. Returns its last events."""
        self.process.stdin.close()
        events = [line async for line in self.lines]
        assert (events[-1], await self.process.wait()) == ({"untouched": True}, 0)
        return events


@contextlib.asynccontextmanager
async def serving(folder, *, secured=False, web=True, env=(), queue="default", **options):
    unpack(folder)
    (folder / "service.cjs").write_text(SERVICE)
    async with asyncio.timeout(PATIENCE_S), web_cluster(folder, secured=secured, web=web) as found:
        service = Service(found)
        service.queue = queue
        if secured:
            await service.issue_token()
            options["credentials"] = str(service.file)
        else:
            options["endpoints"] = list(dict(endpoints(str(found.config.path)).api).values())
        variables = {"PATH": os.environ["PATH"], **dict(env)}
        async with program(variables, folder / "service.cjs", json.dumps(options)) as started:
            service.process, service.lines = started
            await service.event("leader")
            yield service


def evaluate(folder, code):
    command = ["node", "--print", code]
    env = {"PATH": os.environ["PATH"]}
    return subprocess.run(
        command, cwd=folder, env=env, capture_output=True, text=True, timeout=60, check=False
    )


def counted(lines):
    return "".join(f"{number:.<999}\n" for number in range(lines))


async def test_a_worker_leaves_the_process_alone(tmp_path):
    async with serving(tmp_path) as service:
        run = await service.start("say", text="100% é")
        assert (await run.wait(check=True)).result_json is True
        assert await service.log(run) == "100% é\n"
        assert (await (await service.start("unreadable")).wait()).state == "FAILED"
        waiting = await service.start("wait")
        await service.stop()
        assert (await waiting.wait()).attempts[0].error.kind == "draining"


async def test_a_worker_gets_and_keeps_the_only_queue_of_its_credential(tmp_path):
    async with serving(tmp_path, secured=True, queue="red") as service:
        admin = service.web.client
        await admin.apply_job("red/say", handler="say", queue="red", args={"text": ""})
        both = Principal("js", ["worker:red", "worker:blue"])
        await admin.apply_access(AccessPolicy(principals=[both]))
        await service.event("leader")
        run = await admin.trigger("red/say")
        assert await service.event("started") == run.name


async def test_the_hint_for_a_missing_log_names_the_option(tmp_path):
    async with serving(tmp_path) as service:
        await (await service.start("count", lines=0)).wait(check=True)
        code, output, errors = await service.web.shell("tocsin logs count")
    assert (code, output) == (0, b"")
    assert re.search(rb"(?m)^  JavaScript: .*captureOutput", errors)


async def test_a_log_has_captured_output_and_errors_but_no_token(tmp_path):
    async with serving(tmp_path, secured=True, captureOutput=True) as service:
        said = await service.start("say", text=f"token {service.issued.secret}")
        assert await service.event("printed")
        failed = await service.start("fail")
        await service.stop()
        assert await service.log(said) == '{"printed":true}\ntoken ***\n'
        assert (await service.log(failed)).startswith("before\nError: broken\n    at fail")


async def test_a_log_that_outgrows_its_buffer_loses_only_its_middle(tmp_path):
    async with serving(tmp_path) as service:
        assert await service.log(await service.start("count", lines=1000)) == counted(1000)
        log = await service.log(await service.start("count", lines=10_000))
    head, missing, tail = re.split(r"\n?\[\.\.\. ([\d,]+) bytes missing \.\.\.\]\n", log)
    whole = counted(10_000)
    assert head == whole[: 2 * 1024**2]
    assert tail == whole[len(head) + int(missing.replace(",", "")) :]
    assert 2_000_000 < len(tail) <= 2 * 1024**2


def test_the_logs_of_a_worker_share_a_bound():
    code = """
    const { RunLog } = require('./run-log.js');
    const usage = { blockCount: 0 };
    const logs = Array.from({ length: 20 }, () => new RunLog({}, usage, (data) => data));
    for (const log of logs) log.write(Buffer.alloc(5e6));
    const kibibytes = 4 * usage.blockCount;
    for (const log of logs) log.discard();
    `${kibibytes} ${usage.blockCount}`
    """
    assert evaluate(SOURCE, code).stdout == f"{64 * 1024 + 4 * 12} 0\n"


async def test_a_log_is_kept_until_it_is_stored(tmp_path):
    async with serving(tmp_path) as service:
        await service.web.stop_web("n1")
        run = await (await service.start("say", text="kept")).wait(check=True)
        assert (await service.event("warning")).startswith("run logs are delayed")
        await service.web.start_web("n1")
        await service.stop()
        assert await service.log(run) == "kept\n"


@pytest.mark.parametrize("secured", [False, True])
async def test_a_log_that_the_api_does_not_take_goes_to_a_web_port(tmp_path, monkeypatch, secured):
    monkeypatch.setattr("tocsin_node.service.run_logs._writable_rows", lambda *_: {})
    async with serving(tmp_path, secured=secured) as service:
        assert await service.log(await service.start("count", lines=1200)) == counted(1200)


async def test_a_cluster_without_log_stores_causes_no_warning(tmp_path):
    async with serving(tmp_path, web=False) as service:
        await (await service.start("say", text="nowhere")).wait(check=True)
        assert [each for each in await service.stop() if "warning" in each] == []


async def test_a_credential_that_arrives_after_the_revocation_saves_the_attempt(tmp_path):
    async with serving(tmp_path, secured=True) as service:
        run = await service.start("wait")
        await service.web.client.revoke_token(service.issued.token.id)
        for problem, text in {
            "invalid JSON": service.issued.secret,
            "token: expected": "null",
            "ca: expected": '{"token": "a"}',
            "is larger than": " " * 2**21,
        }.items():
            (tmp_path / "new").write_text(text)
            (tmp_path / "new").rename(service.file)
            warning = await service.event("warning")
            assert problem in warning
            assert "tocsin_" not in warning
        await service.issue_token()
        await service.event("leader")
        service.process.stdin.write(b"go\n")
        await run.wait(check=True)


async def test_a_refused_worker_stops_its_handlers_but_not_the_service(tmp_path):
    async with serving(tmp_path, secured=True) as service:
        run = await service.start("wait")
        await service.web.client.revoke_token(service.issued.token.id)
        seen = {}
        while not {"error", "failed"} <= seen.keys():
            seen |= await anext(service.lines)
        assert "UNAUTHENTICATED" in seen["error"]
        assert (seen["failed"], seen["kind"]) == (run.name, "lease-lost")
        await service.stop()


async def test_the_server_name_of_a_credential_is_verified(tmp_path):
    async with serving(tmp_path, secured=True) as service:
        old = service.issued.token.id
        await service.issue_token(server_name="other.invalid")
        await service.web.client.revoke_token(old)
        assert "other.invalid" in await service.event("warning")


async def test_a_web_proxy_is_ignored(tmp_path):
    with socket.socket() as proxy:
        proxy.bind(("127.0.0.1", 0))  # It refuses connections.
        env = {"https_proxy": f"http://127.0.0.1:{proxy.getsockname()[1]}"}
        async with serving(tmp_path, secured=True, env=env) as service:
            assert await service.log(await service.start("say", text="direct")) == "direct\n"


@pytest.mark.parametrize(
    ("option", "message"),
    [
        ("queue: 'a'", "unknown option queue"),
        ("queues: 'a'", "queues: expected an array"),
        ("handlers: {}", "handlers: expected an object"),
        ("endpoints: []", "give endpoints or credentials"),
        ("drainTimeoutMs: '20s'", "drainTimeoutMs: expected a number"),
        ("credentials: 'absent.cred'", "absent.cred: ENOENT"),
        ("credentials: JSON.stringify({ token: 'a' })", "not its content"),
    ],
)
def test_a_bad_option_throws(tmp_path, option, message):
    unpack(tmp_path)
    with socket.socket() as node:
        node.bind(("127.0.0.1", 0))
        valid = f"handlers: {{ a() {{}} }}, endpoints: ['127.0.0.1:{node.getsockname()[1]}']"
        call = f"require('tocsin-worker').startWorker({{ {valid}, {option} }})"
        assert message in evaluate(tmp_path, f"try {{ {call} }} catch (e) {{ e.message }}").stdout
