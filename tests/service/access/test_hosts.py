"""A host's name belongs to one principal, and its labels and features grant nothing."""

from tests.support.access import Session, end_of, greeting

FEATURES = ["fan-out"]


async def refusal_of(user, queue, **hello):
    session = Session(user.open("Session"))
    await session.send(hello=greeting(queue, **hello))
    return await end_of(session.stream)


async def test_only_its_own_principal_gets_the_runs_of_a_host(teams):
    own, other = await teams.user("worker:red"), await teams.user("worker:red")
    blue = await teams.user("worker:blue")
    await other.work("red", worker_id="other", features=[*FEATURES, "host:web1"])
    await blue.work("blue", host="web1", labels={"role": "web"}, features=FEATURES)
    session = await own.work("red", host="web1", labels={"role": "web"}, features=FEATURES)
    assert await refusal_of(other, "red", host="web1", instance_id="j") == "HOST_TAKEN"
    assert await refusal_of(other, "red", host="a/b", instance_id="j") == "FIELD_INVALID"

    editor = await teams.user("editor:red")
    await editor.create("red/j", queue="red", each_host={"labels": {"role": "web"}})
    parent = await editor.trigger("red/j")
    lease = await session.lease()
    assert (lease.run, lease.attempt) == (f"{parent}@web1", 1)
    assert (await editor.run(parent)).children.count == 1
    assert [host.queue for host in (await editor.call("ListHosts")).hosts] == ["red"]
    first = await teams.root.call("ListHosts", page_size=1)
    second = await teams.root.call("ListHosts", page_size=1, page_token=first.next_page_token)
    assert [host.queue for host in (*first.hosts, *second.hosts)] == ["blue", "red"]
