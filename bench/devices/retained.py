"""Compare Kittiwake with Mosquitto when clients subscribe to a few of many retained topics.

    uv run python -m bench.devices.retained                            # 2,000 of 24,000 topics
    uv run python -m bench.devices.retained --connection-points 2      # the topics are retained at both

Each scenario runs once to warm up, and then `--runs` times. It ends when every retained message has arrived.

    one_packet      one client subscribes to all its topics in one SUBSCRIBE
    many_packets    one client sends a SUBSCRIBE for each topic
    wildcards       one client subscribes to `home/DEVICE/+` for each device, in one SUBSCRIBE
    devices         each device connects, subscribes to its own retained topic and receives the message
    devices_empty   each device connects and subscribes to a topic that has no retained message

`cpu_ms` is the median CPU time of all of a broker's data-path processes, and `range_ms` its lowest and highest value.
The exit status is 1 if a client received a wrong message.
"""

import argparse
import asyncio
import contextlib
import statistics
import sys
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from actors.broker.listener.open_files import allow_open_files
from bench.common.brokers import command_of, other_broker
from bench.common.environment import environment
from bench.common.machine_lock import run_alone
from bench.common.printing import show
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnackPacket,
    ConnectPacket,
    Packet,
    PubackPacket,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
)
from cluster.mqtt.reader import PacketReader

WAIT_LIMIT_S = 120
CONNECTING_AT_ONCE = 50
PAYLOAD = b'{"name": "a sensor", "state": "ON", "temperature": 21.5, "battery": 97}'


class Client:
    """An MQTT 3.1.1 client with a clean session."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer
        self._packets = PacketReader(1 << 24, version=4)
        self.topics: list[str] = []
        """The topics of the received messages."""

    @classmethod
    async def connect(cls, port: int, name: str) -> Client:
        client = cls(*await asyncio.open_connection("127.0.0.1", port))
        await client.request([ConnectPacket(version=4, client_id=name)], ConnackPacket, 1)
        return client

    async def request(self, packets: Sequence[Packet], reply: type, replies: int, messages: int = 0) -> None:
        """Send packets, and wait for that many replies and messages. Raises TimeoutError or ConnectionError."""
        self.writer.write(b"".join(encode(packet, 4) for packet in packets))
        async with asyncio.timeout(WAIT_LIMIT_S):
            while replies or len(self.topics) < messages:
                data = await self._reader.read(1 << 16)
                if not data:
                    raise ConnectionError("the broker has closed the connection")
                for packet in self._packets.feed(data):
                    replies -= isinstance(packet, reply)
                    if isinstance(packet, PublishPacket):
                        self.topics.append(packet.topic)

    async def subscribe(self, groups: Sequence[Sequence[str]], messages: int) -> None:
        """Send one SUBSCRIBE for each group of topic filters."""
        packets = [
            SubscribePacket(number % 65535 + 1, tuple(TopicRequest(one, 0) for one in group))
            for number, group in enumerate(groups)
        ]
        await self.request(packets, SubackPacket, len(packets), messages)


def _cpu_ms(pids: Sequence[int]) -> float:
    """Return the processes' CPU time from the scheduler's counters, which are finer than the 10 ms of `stat`."""
    total_ns = 0
    for path in (path for pid in pids for path in Path(f"/proc/{pid}/task").glob("*/schedstat")):
        with contextlib.suppress(OSError):  # the thread has exited
            total_ns += int(path.read_text().split()[0])
    return total_ns / 1e6


async def _retain(ports: Sequence[int], topics: Sequence[str]) -> None:
    for number, port in enumerate(ports):
        gateway, own = await Client.connect(port, f"gateway{number}"), topics[number :: len(ports)]
        packets = [PublishPacket(topic, PAYLOAD, 0, True) for topic in own]
        await gateway.request([*packets, PublishPacket("done", b"", 1, packet_id=1)], PubackPacket, 1)
        gateway.writer.close()


async def _one_client(port: int, groups: Sequence[Sequence[str]], messages: int) -> list[Client]:
    client = await Client.connect(port, "server")
    await client.subscribe(groups, messages)
    return [client]


async def _devices(port: int, topics: Sequence[str], messages_each: int) -> list[Client]:
    async def device(topic: str) -> Client:
        client = await Client.connect(port, topic)
        await client.subscribe([[topic]], messages_each)
        return client

    clients = []
    for first in range(0, len(topics), CONNECTING_AT_ONCE):
        clients += await asyncio.gather(*map(device, topics[first : first + CONNECTING_AT_ONCE]))
    return clients


async def measure_broker(
    ports: Sequence[int], pids: Sequence[int], options: argparse.Namespace, all_pids: Sequence[int] = ()
) -> dict[str, Any]:
    """Measure each scenario's CPU time in the processes `pids`, and as "all_cpu_ms" in `all_pids`."""
    topics = [f"home/d{number}/state" for number in range(options.retained)]
    await _retain(ports, topics)
    wanted = topics[:: options.retained // options.subscriptions][: options.subscriptions]
    port, count = ports[0], len(wanted)
    scenarios: dict[str, Callable[[], Awaitable[list[Client]]]] = {
        "one_packet": partial(_one_client, port, [wanted], count),
        "many_packets": partial(_one_client, port, [[topic] for topic in wanted], count),
        "wildcards": partial(_one_client, port, [[topic.replace("state", "+") for topic in wanted]], count),
        "devices": partial(_devices, port, topics[: options.devices], 1),
        "devices_empty": partial(_devices, port, [f"cmd/{number}" for number in range(options.devices)], 0),
    }
    expected = {"devices": topics[: options.devices], "devices_empty": []}
    results = {}
    for name, scenario in scenarios.items():
        if name in expected and not options.devices:
            continue
        used, used_by_all, wrong = [], [], 0
        for _ in range(1 + options.runs):
            all_before, before = _cpu_ms(all_pids), _cpu_ms(pids)
            clients = await scenario()
            used.append(round(_cpu_ms(pids) - before, 1))
            used_by_all.append(round(_cpu_ms(all_pids) - all_before, 1))
            wrong += sorted(topic for one in clients for topic in one.topics) != sorted(expected.get(name, wanted))
            for client in clients:
                client.writer.close()
            await _until_idle(pids)
        del used[0]
        results[name] = {"cpu_ms": statistics.median(used), "range_ms": [min(used), max(used)], "wrong": wrong}
        if all_pids:
            results[name]["all_cpu_ms"] = statistics.median(used_by_all[1:])
    return results


async def _until_idle(pids: Sequence[int]) -> None:
    """Wait until the broker has removed the closed sessions, so that the next run does not pay for them."""
    for _ in range(50):
        before = _cpu_ms(pids)
        await asyncio.sleep(0.1)
        if _cpu_ms(pids) - before < 10:
            return


@contextlib.asynccontextmanager
async def _kittiwake(directory: str, connection_points: int) -> AsyncIterator[tuple[list[int], list[int]]]:
    """Run Kittiwake, and yield its MQTT ports and the pids of its slices."""
    from actors.launch import launch
    from bench.common.load import PATIENT
    from cluster.config import ClientPort, Config, Layers, MqttSettings, ProcessSettings

    config = Config(
        name="retained",
        data_directory=directory,
        client_port=ClientPort(port=0, shared=False),
        mqtt=MqttSettings(port=0),
        layers=Layers(connection_points=connection_points),
        timing=PATIENT,
        # As the cluster starts by default, but a split would start processes that are not measured.
        processes=ProcessSettings(placement="shared" if connection_points == 1 else "separate"),
    )
    async with launch(config) as broker:
        ports = [int(address.rpartition(":")[2]) for address in broker.mqtt_addresses]
        yield ports, list({row["pid"] for row in (await broker.status())["members"]})


async def measure(options: argparse.Namespace, directory: str) -> dict[str, dict[str, Any]]:
    found = {}
    if command_of("mosquitto") is None:
        print("bench.devices.retained: mosquitto is not installed; skipping it")
    else:
        async with other_broker("mosquitto", directory) as other:
            found["mosquitto"] = await measure_broker([other.port], other.pids, options)
    async with _kittiwake(directory, options.connection_points) as (ports, pids):
        found["kittiwake"] = await measure_broker(ports, pids, options)
    for name, theirs in found.get("mosquitto", {}).items():
        own = found["kittiwake"][name]
        own["times_mosquitto"] = round(own["cpu_ms"] / theirs["cpu_ms"], 1) if theirs["cpu_ms"] else None
    return found


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.devices.retained", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--retained", type=int, default=24_000, help="number of retained topics")
    parser.add_argument("--subscriptions", type=int, default=2000, help="topics that one client subscribes to")
    parser.add_argument("--devices", type=int, default=0, help="devices that each subscribe to one topic")
    parser.add_argument("--connection-points", type=int, default=1, help="Kittiwake's connection points")
    parser.add_argument("--runs", type=int, default=3, help="measured runs of each scenario")
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.subscriptions, options.connection_points, options.runs, options.devices + 1) <= 0:
        parser.error("every number must be positive")
    if max(options.subscriptions, options.devices) > options.retained:
        parser.error("--subscriptions and --devices must not exceed --retained")
    allow_open_files()
    with tempfile.TemporaryDirectory(prefix="kittiwake-retained-") as directory, contextlib.redirect_stdout(sys.stderr):
        found = asyncio.run(measure(options, directory))
    rows = {f"{broker} {name}": one for broker, results in found.items() for name, one in results.items()}
    show((found if options.json else rows) | {"environment": environment()}, as_json=options.json)
    return int(any(one["wrong"] for one in found["kittiwake"].values()))


if __name__ == "__main__":
    sys.exit(run_alone(main))
