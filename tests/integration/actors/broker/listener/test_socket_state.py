"""What the kernel reports about a login that has waited."""

import select
import socket
import time

import pytest

from actors.broker.listener.socket_state import JIFFY_MS, has_unread, waited


@pytest.mark.parametrize("rest", [b"", b"PUBLISH"])
def test_a_client_has_left_only_if_all_its_bytes_are_read(rest):
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as client:
        client.sendall(b"CONNECT" + rest)
        time.sleep(5 * JIFFY_MS / 1000)
        with server.accept()[0] as accepted:
            accepted.recv(7, socket.MSG_WAITALL)
            assert (waited(accepted)[1], has_unread(accepted)) == (False, bool(rest))
            client.close()
            select.select([accepted], [], [])
            waited_us, has_left = waited(accepted)
            assert (bool(waited_us), has_left, has_unread(accepted)) == (True, not rest, True)
