"""Subscribers that do not read their sockets while their connection point leaves, as if their network had stalled."""

import contextlib
import json
import socket
from pathlib import Path

from actors.broker.listener.client_socket import UNREAD_BYTES
from cluster.client import connect
from cluster.client.link import Link
from cluster.mqtt.packets import Properties, TopicRequest
from tests.support.mqtt.device import Device
from tests.support.waiting import deadline

PADDING = "x" * 10_000
BACKLOG = 280
"""Fills the window of `flow.flight_bytes`. The broker writes the rest at once when the client has moved."""


async def _publish(publisher, count, first):
    await publisher.publish_many({"topic": "t", "n": n, "padding": PADDING} for n in range(first, first + count))


@contextlib.asynccontextmanager
async def blocked_sdk_subscriber(url, publisher, monkeypatch, **options):
    """Give a subscriber a backlog, and stop reading its old socket when it begins to move.

    Yields a function that reads on, and checks that the whole backlog arrives.
    """
    part, blocked = Link.part, []

    def block(link):
        part(link)
        if link._listener is client._connection:
            link._transport.pause_reading()
            blocked.append(link)

    async def read_on():
        (link,) = blocked
        link._transport.resume_reading()
        await _publish(publisher, 1, BACKLOG)  # arrives on the new connection, so a loss needs no timeout
        numbers = []
        async with deadline():
            while BACKLOG not in numbers:
                numbers += [one.attributes["n"] for one in await stream.take()]
        assert numbers == list(range(BACKLOG + 1))

    async with connect(url, client_id="blocked", **options) as client:
        _shrink(client._connection._channel.link._transport)
        monkeypatch.setattr(Link, "part", block)
        stream = await client.subscribe("exists n")
        for first in range(0, BACKLOG, 10):  # several frames, so that the client grants credit before the last one
            await _publish(publisher, 10, first)
        yield read_on


@contextlib.asynccontextmanager
async def blocked_device(port, publisher, *, persistent):
    """Publish to an MQTT subscriber with QoS 0 until the broker has bytes that its socket does not take.

    They stay below UNREAD_BYTES, because the move of a client that is reported as full would not begin.
    Yields a function that reads on, and checks that everything arrives on the same connection.
    """
    session = {"clean_start": False, "properties": Properties(session_expiry_interval=600)} if persistent else {}
    device, count = await Device().connect(port, "blocked-device", **session), 0
    await device.subscribe(TopicRequest("t", 0))
    _shrink(device._writer.transport)
    async with deadline():
        while count * len(PADDING) - _written_bytes(device) < UNREAD_BYTES // 3:
            await _publish(publisher, 8, count)
            count += 8

    async def read_on():
        await _publish(publisher, 1, count)
        for n in range(count + 1):
            assert json.loads((await device.message())[1])["n"] == n

    try:
        yield read_on
    finally:
        device.drop()


def _written_bytes(device):
    """Return what has left the broker's process: the kernel's queues at both ends, and the device's buffer."""
    port = f":{device._writer.get_extra_info('sockname')[1]:04X}"
    rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines() if port in line)
    queues = (row[4].split(":") for row in rows if row[1].endswith(port) or row[2].endswith(port))
    return len(device._reader._buffer) + sum(int(sent, 16) + int(received, 16) for sent, received in queues)


def _shrink(transport):
    transport.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
