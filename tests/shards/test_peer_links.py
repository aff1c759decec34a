"""Which process of another shard carries a call or a stream."""

import asyncio
from unittest import mock

import pytest

from tests.support.leader import virtual
from tocsin_node.admission import RequestError
from tocsin_node.api import peer_links
from tocsin_node.api.peer_links import PeerLinks
from tocsin_node.api.peers import GrpcPeers
from tocsin_node.service.methods import METHODS, PATH_PREFIX

ADDRESSES = {"n1": "own:1", "n2": "other:1"}
SESSION = METHODS[PATH_PREFIX + "WorkerService/Session"]
PARK = METHODS[PATH_PREFIX + "WorkerService/Park"]


def peers_of_n1(own_answer):
    """Another host's process answers a ping at once. `own_answer` pings this host's."""

    async def answers(address):
        return await own_answer() if address == "own:1" else True

    forwarder = mock.Mock(channel=lambda address: address)
    peers = GrpcPeers(mock.Mock(), forwarder, mock.Mock())
    peers.links = PeerLinks("n1", forwarder, lambda shard: ADDRESSES, lambda: 0)
    peers.links._answers = answers
    return peers


async def busy():
    await asyncio.sleep(2 * peer_links.PREFER_OWN_S)
    return True


async def dead():
    return False


async def frozen():
    await asyncio.Event().wait()


@pytest.mark.parametrize(
    ("own_answer", "address"), [(busy, "own:1"), (dead, "other:1"), (frozen, "other:1")]
)
@virtual
async def test_a_stream_leaves_this_host_only_if_its_process_has_failed(own_answer, address):
    peers = peers_of_n1(own_answer)
    assert await peers.connect(1, 10, SESSION) == address
    peers.links.close()


@virtual
async def test_a_standby_never_leaves_this_host():
    peers = peers_of_n1(dead)
    peers._leadership.node_id = "n1"
    peers.addresses = lambda shard: ADDRESSES
    with pytest.raises(RequestError, match="its process on n1 does not answer"):
        await peers.connect(1, 10, PARK)
    peers.links.close()


@virtual
async def test_a_call_does_not_wait_for_this_hosts_process():
    peers = peers_of_n1(frozen)
    assert await peers.links.choose(1, set()) == ("n2", "other:1")
    peers.links.close()
