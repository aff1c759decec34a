"""A trigger's key is input, so a viewer can neither read it nor search for it."""


async def test_only_operators_see_keys(teams):
    await (await teams.user("editor:red")).create("red/a")
    operator = await teams.user("operator:red")
    viewer = await teams.user("viewer:red", "operator:blue")
    name = await operator.trigger("red/a", key="secret")
    for user, key in (operator, "secret"), (viewer, ""):
        assert (await user.run(name)).key == key
        for term in "key=secret", "text=secret":
            assert len((await user.call("ListRuns", filter=term)).runs) == bool(key)
    for error in (
        await viewer.error("ListRuns", parent="red/a", filter="key=secret"),
        await viewer.error("GetByKey", name="red/a", key="secret"),
        await operator.error("TriggerJob", name="red/a", key="secret", args='{"a": 1}'),
    ):
        assert error.reason == "PERMISSION_DENIED"
    both = {"key": "k", "keep_existing": True, "keep_unfinished": True}
    keyless = {"keep_existing": True}, {"keep_unfinished": True}
    for fields in {"key": ""}, {"key": "k" * 257}, *keyless, both:
        assert (
            await operator.error("TriggerJob", name="red/a", **fields)
        ).reason == "FIELD_INVALID"
    assert await operator.trigger("red/a", key="secret", keep_unfinished=True) == name
    await operator.call("CancelByKey", name="red/a", keys=["secret"])
    log = str(await teams.root.call("ListAccessEvents"))
    assert (log.count(name), "secret" in log) == (2, False)
