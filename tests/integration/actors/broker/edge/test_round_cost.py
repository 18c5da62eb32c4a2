"""The fixed cost of one persistent QoS 1 message, in counts that do not depend on the machine. `-s` prints them."""

import asyncio
import socket
import sys
from collections import Counter
from pathlib import Path

import uvloop

import actors
from actors.broker.runtime.timer import Timer
from bench.devices.clients import PersistentClient
from tests.support.brokers.edge import edge_broker
from tests.support.waiting import deadline

SOURCE = tuple(str(Path(actors.__file__).parents[1] / package) for package in ("actors", "cluster"))
COUNTED = {
    "MqttSocket.buffer_updated": "socket reads",
    "ClientSocket.write": "socket writes",
    "LaneProtocol.write": "lane writes",
    "Writer.write": "commits",
    "Shell.post": "posted events",
    "Shell.handle": "events",
    "Shell.end_turn": "turns",
}
LIMITS = {"calls": 420, "events": 9, "turns": 9, "socket reads": 2, "socket writes": 2, "commits": 1, "wake-ups": 5}
"""`wake-ups` are the callbacks of the event loop, and `calls` are those of Python functions on its thread."""


async def connect(broker, client):
    tcp = socket.create_connection(("127.0.0.1", broker.mqtt_port))
    tcp.setblocking(False)
    await exchange(tcp, client.login())
    return tcp


async def exchange(tcp, data):
    tcp.sendall(data)
    return await asyncio.get_running_loop().sock_recv(tcp, 1000)


def stop_ticks(broker):
    for shell in [broker._shell, *broker.supervisor.shells.values()]:
        shell._timer.cancel()
        shell._timer, shell._has_woken = Timer(shell._tick), False


async def least_counts(directory):
    counts, samples = Counter(), []

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_filename.startswith(SOURCE):
            name = frame.f_code.co_qualname
            is_callback = frame.f_back.f_code.co_qualname == "Runner.run" and "get_buffer" not in name
            counts.update(["calls", *filter(None, [COUNTED.get(name), is_callback and "wake-ups"])])

    async with edge_broker(directory) as broker, deadline():
        device, reader = PersistentClient("device"), PersistentClient("reader")
        with await connect(broker, device) as publisher, await connect(broker, reader) as subscriber:
            await exchange(subscriber, reader.subscription(""))
            stop_ticks(broker)
            for _ in range(20):  # the least of these omits first uses, and the timers that remain
                counts.clear()
                sys.setprofile(count)
                try:
                    await exchange(publisher, device.publication(b'{"no2": 41}', 0))
                    packet = await exchange(subscriber, b"")
                    subscriber.sendall(b"\x40\2" + packet[4 + packet[3] :][:2])
                    while counts["socket reads"] < 2:
                        await asyncio.sleep(0.001)
                    await asyncio.sleep(0.001)
                finally:
                    sys.setprofile(None)
                samples.append(counts.copy())
    return min(samples, key=lambda sample: sample["calls"])


def test_a_lone_persistent_message_stays_within_its_counts(tmp_path):
    counts = uvloop.run(least_counts(tmp_path))
    print(dict(counts))
    assert counts["commits"] == 1
    assert not counts - Counter(LIMITS)
