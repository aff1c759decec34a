import socket

import pytest

from tocsin_node.runtime import ports


def test_a_port_is_not_offered_again_before_its_node_binds_it(monkeypatch):
    (port,) = ports.free_ports(1)
    monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
    with pytest.raises(OSError, match="no free port"):
        ports.free_ports(1)
    with socket.create_server(("127.0.0.1", port)) as server:
        assert server.getsockname()[1] == port


def test_a_port_with_a_listener_is_not_offered(monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(ports, "PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="no free port"):
            ports.free_ports(1)
