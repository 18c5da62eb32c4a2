"""The check for a free port finds a server, and never looks like one itself."""

import socket

import pytest

from actors.broker.startup import obstacles


@pytest.mark.parametrize(("server_host", "probed_host"), [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "0.0.0.0")])
def test_a_port_is_probed_without_listening(monkeypatch, server_host, probed_host):
    with socket.create_server((server_host, 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(socket.socket, "listen", lambda *_: pytest.fail("a client could connect now"))
        assert isinstance(obstacles._is_free(probed_host, port), OSError)
    assert obstacles._is_free(probed_host, port) is None
