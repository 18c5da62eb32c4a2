"""The packets that wait for the login or for flow control are limited in bytes, not only in number."""

from __future__ import annotations

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from cluster.wire.frames import Acknowledged
from tests.unit.mqtt.test_refusals import connected, welcome

READ_BYTES = 1 << 16
LARGE = encode(PublishPacket("t", b"x" * 2_000_000), 5)


def read_until_paused(connection, data):
    """Pass the data to the connection as a socket would, and return how many bytes it accepted."""
    at = 0
    while at < len(data) and not connection.is_behind:
        connection.received(data[at : at + READ_BYTES], 1)
        at += READ_BYTES
    return at


def test_little_is_read_before_the_login_completes():
    connection = connected(ConnectPacket(version=5, client_id="a"))
    at = read_until_paused(connection, LARGE * 5)
    assert at < 400_000
    connection.handle_frame(welcome())
    assert read_until_paused(connection, LARGE[at:]) >= len(LARGE) - at


def test_a_publisher_without_credit_is_paused_after_few_large_packets():
    connection = connected(ConnectPacket(version=5, client_id="a"))
    connection.handle_frame(welcome())
    assert read_until_paused(connection, LARGE * 20) < 5 * len(LARGE)
    published = [frame for frame in connection.take()[0] if hasattr(frame, "first_sequence")]
    connection.handle_frame(Acknowledged(len(published), 100, 1 << 30, []))
    assert not connection.is_behind
