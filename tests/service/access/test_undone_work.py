"""A team repairs and dismisses only its own work, and the access log has its reasons."""


async def failed_run(teams, name):
    await teams.root.create(name, retry_policy={"max_attempts": 1})
    session = await teams.root.work(name.partition("/")[0])
    run = await teams.root.trigger(name)
    await fail(session)
    return run, session


async def fail(session):
    lease = await session.lease()
    await session.report(items=[{"lease": lease, "error": {"kind": "declined"}}])
    return lease.run


async def test_an_operator_acts_on_the_list_of_its_namespace(teams):
    red = await teams.user("operator:red", name="ann")
    outsiders = await teams.user("viewer:red"), await teams.user("operator:blue")
    run, session = await failed_run(teams, "red/a")
    for outsider in outsiders:
        assert (await outsider.error("RepairUndone", parent="red")).reason == "PERMISSION_DENIED"
        error = await outsider.error("DismissFailures", name="red/a", run=run)
        assert error.reason == "PERMISSION_DENIED"

    assert (await red.call("RepairUndone", parent="red")).plan.run_count == 1
    assert await fail(session) == run
    await red.call("DismissFailures", name="red/a", run=run, note="account closed")
    (seen,) = (await outsiders[0].call("GetRun", name=run)).run.dismissals
    assert (seen.author, seen.note) == ("ann", "account closed")
    assert list((await outsiders[0].call("GetJob", name="red/a")).dismissals) == [seen]
    await red.call("DismissFailures", name="red/a", note="all of it")
    assert (await red.call("RepairUndone", parent="red")).plan.complete

    events = (await teams.root.call("ListAccessEvents")).events
    assert [(e.action, e.target, e.note) for e in events if e.principal == "ann"] == [
        ("RepairUndone", run, ""),
        ("DismissFailures", run, "account closed"),
        ("DismissFailures", "red/a", "all of it"),
    ]


async def test_only_operators_see_the_key_of_a_row(teams):
    await teams.root.create("red/a", retry_policy={"max_attempts": 1})
    session = await teams.root.work("red")
    await teams.root.trigger("red/a", key="trial-7")
    await fail(session)
    for role, key in ("operator", "trial-7"), ("viewer", ""):
        user = await teams.user(f"{role}:red")
        assert [row.key for row in (await user.call("ListUndone", parent="red")).work] == [key]


async def test_only_operators_get_the_errors_and_arguments_of_causes(teams):
    for name in "red/a", "red/b", "blue/idle":
        await teams.root.create(name, retry_policy={"max_attempts": 1})
    session = await teams.root.work("red")
    for name in "red/a", "red/b":
        for number, message in enumerate(["secret 1", "secret 2", "other secret"]):
            await teams.root.trigger(name, key=f"secret-{number}", args='{"to":"secret"}')
            error = {"kind": "declined", "message": message}
            await session.report(items=[{"lease": await session.lease(), "error": error}])

    operator = await teams.user("operator:red", "viewer:blue")
    first = await operator.call("ListUndone", group_above=2, page_size=1)
    second = await operator.call("ListUndone", group_above=2, page_token=first.next_page_token)
    assert [row.job for row in (*first.work, *second.work)] == ["red/a", "red/b"]
    common, rare = second.work[0].by_cause.causes
    assert (common.error, common.run_count, rare.error) == ("secret *", 2, "other secret")
    assert (rare.examples[0].key, rare.examples[0].arguments) == ("secret-2", '{"to":"secret"}')

    viewer = await teams.user("viewer:red", "operator:blue")
    grouped = await viewer.call("ListUndone", group_above=2)
    (cause,) = grouped.work[0].by_cause.causes
    assert (cause.error_kind, cause.run_count) == ("declined", 3)
    assert "secret" not in f"{grouped} {await viewer.call('ListUndone')}"
