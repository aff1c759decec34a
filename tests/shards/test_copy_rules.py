"""The entries that copy home's shared state into a shard."""

from msgspec.structs import replace

from tocsin_node.clock import HostClock
from tocsin_node.core import machine, snapshot
from tocsin_node.core.access import (
    Binding,
    BoundRoles,
    NamespacePolicy,
    Principal,
    SignInSession,
    Token,
)
from tocsin_node.core.command import CopyRows, FoundShard, UseSchema, decode, encode
from tocsin_node.core.copies import Copied, Row
from tocsin_node.core.model import ScopeKind
from tocsin_node.core.result import Applied, Rejected
from tocsin_node.core.sharding import Placement, Shard, ShardState
from tocsin_node.core.store.state import State
from tocsin_node.runtime.slicing import TimeSlice
from tocsin_node.service.access.tokens import Verifier
from tocsin_node.shards.copies import editions


def apply(state, command):
    return machine.apply_entry(state, state.index + 1, 1_000, [decode(encode(command))])[0]


def new_shard():
    state = State()
    apply(state, UseSchema(6))
    apply(state, FoundShard(1, 10))
    return state


def new_home():
    home = State()
    home.sharding.put(Shard(1, 10, ShardState.ACTIVE))
    return home


def sha(number):
    return f"{number:016x}" * 4


async def entries(home, shard, version):
    old, new = editions.capture(shard), editions.capture(home)
    batches = await editions.difference(old, new, TimeSlice(HostClock()))
    source = Copied(version=version, newest=version)
    return list(editions.commands(batches, revision=shard.sharding.copied.revision, source=source))


async def copy(home, shard, version):
    for command in await entries(home, shard, version):
        assert isinstance(apply(shard, command), Applied)


async def test_every_table_is_copied_and_survives_a_snapshot():
    home, shard = new_home(), new_shard()
    home.access.enabled = True
    home.sharding.put(Placement("billing", 1, 7))
    for record in (Principal("ci", ("admin",)), Token(sha(1), "ci"), NamespacePolicy("billing")):
        home.access.put(record)
    sign_ins = home.access.sign_ins
    sign_ins.put_binding(Binding("devs", "corp", (("", "dev"),), ("viewer:*",), revision=900))
    bound = (BoundRoles("devs", 900, ("viewer:*",)),)
    sign_ins.put_session(SignInSession(sha(2), "oidc:ann", "Ann", "corp", bound, 0, 9_000))

    await copy(home, shard, 10)
    assert (ScopeKind.NAMESPACE, "billing") in shard.changed_gates
    assert shard.access.changed_index == shard.index
    loaded = snapshot.restore(snapshot.snapshot(shard))
    assert editions.capture(loaded) == editions.capture(home)
    assert loaded.sharding.copied == Copied(1, 10, 10)
    assert Verifier([]).caller(loaded, sha(2), 2_000).roles == ("viewer:*",)

    emptied = new_home()
    emptied.access.enabled = True
    await copy(emptied, shard, 11)
    assert editions.capture(shard) == editions.capture(emptied)
    assert (ScopeKind.NAMESPACE, "billing") in shard.changed_gates
    assert not shard.access.sign_ins.by_principal


async def test_entries_are_bounded_and_no_token_gains_access_between_them():
    home, shard = new_home(), new_shard()
    home.access.put(Principal("promoted", ("monitor",)))
    home.access.put(Principal("demoted", ("admin",)))
    home.access.put(Token(sha(1), "promoted"))
    await copy(home, shard, 10)
    home.access.put(Principal("promoted", ("admin",)))
    home.access.put(Token(sha(1), "promoted", revoked=True))
    home.access.put(Token(sha(2), "demoted"))
    for number in range(1_200):
        home.access.put(Principal(f"p{number}"))
        home.access.put(NamespacePolicy(f"n{number}", ("q" * 60,) * 20))
    home.access.put(Principal("demoted", ("monitor",)))

    commands = await entries(home, shard, 20)
    assert len(commands) > 5
    for command in commands:
        assert shard.sharding.copied.version == 10
        assert len(command.rows) <= editions.ENTRY_ROWS_MAX
        assert len(encode(command)) < 1.1 * editions.ENTRY_BYTES
        assert isinstance(apply(shard, command), Applied)
        callers = [Verifier([]).caller(shard, sha(number), 2_000) for number in (1, 2)]
        assert all(each.roles == ("monitor",) for each in callers if each)
    assert shard.sharding.copied.version == 20
    assert editions.capture(shard) == editions.capture(home)


async def test_a_late_or_older_sender_changes_nothing():
    home, shard = new_home(), new_shard()
    home.access.put(Token(sha(1), "ci"))
    (late,) = await entries(home, shard, 10)
    home.access.put(Token(sha(1), "ci", revoked=True))
    await copy(home, shard, 20)

    unreadable = CopyRows(1, 30, 30, (*late.rows, Row("tokens", "x", b"\xc1")), True)
    for command in (late, replace(late, revision=1), unreadable):
        assert isinstance(apply(shard, command), Rejected)
        assert editions.capture(shard) == editions.capture(home)
    assert isinstance(apply(home, late), Rejected)
