"""The web process follows a CA rotation."""

from tests.support.api import free_address
from tocsin_node.security import certs
from tocsin_node.web.backend import Backend
from tocsin_node.web.settings import Settings


async def test_channels_are_replaced_when_the_bundle_changes(tmp_path):
    ca, other = (certs.create(tmp_path / name, name, ["n1"])["n1"].ca for name in "ab")
    settings = Settings(endpoints={"n1": free_address()}, listen="", ca=ca.read_bytes)
    pool = Backend(settings).shards.for_shard(0)
    link = pool._link("n1")
    assert pool._link("n1") is link
    other.replace(ca)
    assert pool._link("n1") is not link
    await pool.close()
