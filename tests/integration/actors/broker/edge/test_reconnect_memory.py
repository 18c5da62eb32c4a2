"""The memory of a broker process stays level while a fleet reconnects over TLS and WebSocket. `-s` prints it."""

import asyncio
import contextlib
import socket
import struct
from concurrent.futures import ThreadPoolExecutor

import pytest

from bench.common.brokers import command_process
from bench.common.process import rss_mb
from bench.common.servers import unused_port
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import ConnectPacket, PublishPacket
from tests.support.brokers.listeners import files_of, trusting
from tests.support.brokers.shells import LOOPBACK
from tests.support.mqtt.web_socket import UPGRADE, masked
from tests.support.selection import slow, soak
from tests.support.users.certificates import Authority
from tests.support.waiting import WAIT_LIMIT_S

DEVICES = 500
"""Enough for each connection to outlive the young collections, which would free its cycles."""
SAMPLES = 10
GROWTH_MB = 8
"""The allowed growth after the first sample. It is about 90 bytes for each of 100,000 reconnects."""


class Fleet:
    """Devices that use TLS, WebSocket or both. Every tenth has a persistent session."""

    def __init__(self, plain_port, tls_port, context):
        self._plain_port, self._tls_port, self._context = plain_port, tls_port, context
        context.set_ecdh_curve("prime256v1")  # some systems prefer P-384, which doubles the test's time
        self._sockets: dict[int, socket.socket] = {}

    def reconnect(self, number):
        """Drop the device's connection, log in again, and publish a reading."""
        has_tls, has_web_socket = [(True, False), (False, True), (True, True)][number % 3]
        if number in self._sockets:
            self._sockets[number].close()
        client = socket.create_connection((LOOPBACK, self._tls_port if has_tls else self._plain_port), WAIT_LIMIT_S)
        client.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        # A reset leaves no port in TIME_WAIT.
        client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        if has_tls:
            client = self._context.wrap_socket(client, server_hostname=LOOPBACK)
        self._sockets[number] = client
        if has_web_socket:
            client.sendall(UPGRADE)
            assert client.recv(4096).startswith(b"HTTP/1.1 101")
        login = ConnectPacket(version=4, client_id=f"device-{number}", clean_start=bool(number % 10))
        for packet, reply_end in ((login, b"\0"), (PublishPacket("level", b"1", 1, packet_id=7), b"\x40\2\0\7")):
            client.sendall(masked(encode(packet, 4)) if has_web_socket else encode(packet, 4))
            assert client.recv(4096).endswith(reply_end)

    def close(self):
        for client in self._sockets.values():
            client.close()


@pytest.mark.parametrize("reconnects", [slow(100_000), soak(300_000)])
def test_reconnects_leave_the_memory_level(reconnects, tmp_path):
    authority, plain_port, tls_port = Authority(tmp_path), unused_port(), unused_port()
    files = files_of(authority, "server")
    listener = {"port": tls_port, "tls": {"certificate": files.certificate, "key": files.key}}

    def measure(pid):
        samples_mb = []
        with (
            contextlib.closing(Fleet(plain_port, tls_port, trusting(authority))) as fleet,
            ThreadPoolExecutor(16) as pool,
        ):
            for turn in range(reconnects // DEVICES + 1):  # the first turn only connects
                list(pool.map(fleet.reconnect, range(DEVICES)))
                if turn and not turn * DEVICES % (reconnects // SAMPLES):
                    samples_mb.append(rss_mb(pid))
                    print(f"{turn * DEVICES:,} reconnects: {samples_mb[-1]:.1f} MB")
        return samples_mb

    async def run():
        mqtt = {"port": plain_port, "listeners": [listener]}
        async with command_process("edge", str(tmp_path), mqtt=mqtt) as (process, _):
            return await asyncio.to_thread(measure, process.pid)

    samples_mb = asyncio.run(run())
    assert max(samples_mb) - samples_mb[0] < GROWTH_MB, samples_mb
