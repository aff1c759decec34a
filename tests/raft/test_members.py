from tocsin_node.raft.configuration import Configuration
from tocsin_node.raft.members import Members


def test_local_addresses_override_replicated_ones():
    members = Members.from_addresses("n1", {"n1": "a:1"}, {"n2": {"raft": "b:1", "api": "b:2"}})
    api = members.addresses("api")
    replicated = Configuration(
        {node: {"raft": f"{node}:1", "api": f"{node}:2"} for node in ("n1", "n2", "n3")}, index=5
    )
    members.use(replicated)
    assert [members[node].address for node in members] == ["a:1", "b:1", "n3:1"]
    assert api == {"n1": "n1:2", "n2": "b:2", "n3": "n3:2"}
    members.use(replicated.without("n2"))
    assert list(api) == ["n1", "n3"]
