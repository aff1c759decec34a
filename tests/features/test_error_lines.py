"""The line that names an error reaches every view, however long the stack below it is.

The files in data/crashes are the output of programs on OpenJDK 17.0.15 and Go 1.26.3.
"""

from pathlib import Path

import pytest

from tocsin import Worker
from tocsin._display import last_line
from tocsin.errors import Permanent
from tocsin.workers._messages import Style, message_of
from tocsin.workers.shell import create_shell_worker

CRASHES = Path(__file__).parent.parent / "data" / "crashes"
LINES = {
    "java-uncaught": "java.lang.IllegalStateException: wrong password",
    "java-caused": "Caused by: java.lang.IllegalStateException: wrong password",
    "java-custom": "com.example.stock.Sync$Refused: no such table",
    "java-stripped": 'java.lang.NumberFormatException: For input string: "ten"',
    "go-panic": "panic: assignment to entry in nil map",
    "go-run": "panic: runtime error: invalid memory address or nil pointer dereference",
    "go-deadlock": "fatal error: all goroutines are asleep - deadlock!",
}


def output(name):
    return (CRASHES / f"{name}.txt").read_text()


@pytest.mark.parametrize("name", LINES)
def test_the_line_above_a_stack_names_the_error(name):
    assert last_line(f"exit code 1\nError: retrying\n{output(name)}") == LINES[name]
    assert last_line(f"{output(name)}disk full") == "disk full"


@pytest.mark.parametrize("parts", [0, 2])
async def test_alerts_and_summaries_have_the_line_of_any_worker(team, parts):
    async def crash(ctx):
        raise Permanent(output(ctx.job.removeprefix("default/")))

    worker = Worker()
    worker.add_handler("crash", crash)
    await team.cluster.serve(worker)
    team.tocsin("job create each --handler work --notify-on dead_letter")
    team.tocsin("job create digest --handler work --notify-on dead_letter --notify-summary 1m")
    for name, line in LINES.items():
        await team.client.apply_job(name, handler="crash", parts=parts)
        await team.run(name)
        assert line in message_of(team.events[-1], "", Style(500))[1]
    await team.cluster.advance(60)
    summary = message_of(team.events[-1], "", Style(2_000))[1]
    for name in list(LINES)[1:]:
        assert f"Job default/{name} failed: {LINES[name]}" in summary


@pytest.mark.slow
@pytest.mark.parametrize("name", ["java-uncaught", "go-deadlock"])
async def test_a_command_keeps_the_line_between_a_long_log_and_a_long_stack(team, tmp_path, name):
    frames = "".join(output(name).splitlines(keepends=True)[-2:])
    (tmp_path / "out").write_text("copied a row\n" * 20_000 + output(name) + frames * 500)
    await team.cluster.serve(create_shell_worker())
    team.tocsin("job create each --handler work --notify-on dead_letter")
    team.tocsin(f"job create sync --command 'cat {tmp_path}/out; exit 2' --max-attempts 1")
    await team.run("sync")
    (event,) = team.events
    assert event.error_message.count(LINES[name]) == 1
    assert LINES[name] in team.tocsin("job get sync").stdout
