"""`job trigger` warns if the job reads a scheduled time, which a triggered run lacks."""

from tests.support import team as teams
from tocsin import Worker

team = teams.team


async def test_only_a_job_that_reads_its_scheduled_time_gets_the_warning(team):
    daily = "--cron '0 1 * * *'"
    options = {
        "command": f"{daily} --command 'ls exports/$TOCSIN_NOMINAL_TIME'",
        "period": f"{daily} --command 'echo $TOCSIN_COVERS_FROM'",
        "request": f"{daily} --url 'http://127.0.0.1:1/?at={{{{nominal_time}}}}'",
        "follower": "--after command --command 'echo $TOCSIN_NOMINAL_TIME'",
        "plain": f"{daily} --command 'echo $TOCSIN_DUE_TIME'",
        "dated": f"{daily} --command true --param day=today",
    }
    for name, own in options.items():
        team.tocsin(f"job create {name} {own} --queue unserved")
    worker = Worker(app="shop")

    @worker.job(cron="0 1 * * *")
    def function(ctx):
        return ctx.nominal_time.isoformat()

    await worker.sync_async(team.client)
    printed = {name: team.tocsin(f"job trigger {name}").stderr for name in (*options, "function")}
    warned = [name for name, text in printed.items() if "has no scheduled time" in text]
    assert warned == ["command", "period", "request", "follower", "function"]
    assert "tocsin job backfill default/command --from TIME --to TIME" in printed["command"]
