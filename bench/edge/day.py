"""Replay a day at a gateway, with cuts of its line and kills of its process, and check what arrives upstream.

    uv run python -m bench.edge day

The gateway and the upstream broker are real processes. Sixteen sensors use the SDK, and four use MQTT with QoS 2 and
persistent sessions. The day is compressed in time: the cuts last from a second to four hours of it. Each cut and each
SIGKILL strikes while readings are in flight. The upstream broker is scaled five times, and a second subscriber comes
and goes.

A durable subscriber upstream must receive each wanted reading once, in its sensor's order and with its own time. All
bytes that the gateway has sent are decompressed and searched for what its privacy rules hide.

The exit status is 1 if anything was lost, duplicated, reordered, misdated or leaked.
"""

import argparse
import asyncio
import contextlib
import json
import math
import random
import struct
import tempfile
import time
from pathlib import Path
from typing import Any

from actors.broker.clients.admin_client import admin_of
from actors.broker.edge.control import ask_uplink
from actors.broker.startup.run_files import running_at
from bench.common.brokers import command_process
from bench.common.printing import show
from bench.common.servers import LOOPBACK, unused_port
from bench.edge.device import ExactlyOnceDevice
from bench.edge.sites import Line, until
from cluster import Client, connect
from cluster.client.address import parse_url
from cluster.uplink.settings import OutboxSettings
from cluster.wire.codec import FrameReader, decode_client_frame, encode_frame
from cluster.wire.compression import Decompressor
from cluster.wire.frames import Compressed

DAY_S, LONGEST_CUT_S, USUAL_CUT_S = 86_400, 4 * 3600, 1200
SENSORS, MQTT_SENSORS = 20, 4
SCALINGS = ({"matchers": 2}, {"access_points": 2}, {"exit_points": 2}, {"matchers": 1}, {"access_points": 1})
OWNER, DOOR, LATITUDE, LONGITUDE = "Ana Quintero", "front-door", 40.417231, -3.703712
PRIVACY = {"never": f'kind == "{DOOR}"', "without": ["owner"], "coarsen": [{"place": ["lat", "lon"], "metres": 1000}]}
SECRETS = [
    *(str(one).encode() for one in (OWNER, DOOR, LATITUDE, LONGITUDE)),
    *(struct.pack(">d", one) for one in (LATITUDE, LONGITUDE)),
]
WANTED_FROM = 40
CLOCK_SLACK_S = 0.5


def plain_bytes(captured: bytes) -> bytes:
    """Return what was sent on one connection, followed by its decompressed frames."""
    decompressor = Decompressor()
    frames = map(decode_client_frame, FrameReader(1 << 24).feed(captured))
    inner = (decompressor.decompress(frame, 1 << 24) for frame in frames if isinstance(frame, Compressed))
    return captured + b"".join(map(encode_frame, inner))


class Day:
    def __init__(self, options: argparse.Namespace, stack: contextlib.AsyncExitStack) -> None:
        self._options, self._stack, self._rng = options, stack, random.Random(options.seed)
        self._city, self._house = (stack.enter_context(tempfile.TemporaryDirectory(prefix="kittiwake-")) for _ in "ab")
        self._ports = {"client_port": {"port": unused_port()}, "mqtt": {"port": unused_port()}}
        self._sensors: list[Client | ExactlyOnceDevice] = []
        self._published: dict[tuple[int, int], tuple[bool, float]] = {}
        """Whether each (sensor, number) must arrive, and when it was published."""
        self._received: list[tuple[dict[str, Any], float]] = []
        self._largest = 0

    async def _start_gateway(self) -> None:
        upstream = {"url": f"kittiwake://{LOOPBACK}:{self._line.port}"}
        outbox = {"grace": OutboxSettings().grace_s * self._options.seconds / DAY_S}  # compressed like the cuts
        sections = {"upstream": upstream, "outbox": outbox, "privacy": PRIVACY, **self._ports}
        command = command_process("edge", self._house, name="house", **sections)
        self._gateway, self._gateway_url = await self._stack.enter_async_context(command)

    async def _start(self) -> None:
        enter = self._stack.enter_async_context
        _, self._url = await enter(command_process(self._options.upstream, self._city, web={"enabled": False}))
        self._line = await enter(Line(parse_url(self._url)[0][1], 50).listening())
        reader = await enter(connect(self._url, client_id="city", durable=True))
        subscription = await reader.subscribe(f"no2 >= {WANTED_FROM}")

        async def read() -> None:
            async for notification in subscription:
                self._received.append((notification.attributes, notification.time))

        self._stack.callback(asyncio.create_task(read()).cancel)
        await self._start_gateway()
        for number in range(MQTT_SENSORS):
            device = ExactlyOnceDevice(f"sensor-{number}")
            self._stack.callback(asyncio.create_task(device.run(self._ports["mqtt"]["port"])).cancel)
            self._sensors.append(device)
        for number in range(MQTT_SENSORS, SENSORS):
            self._sensors.append(await enter(connect(self._gateway_url, client_id=f"sensor-{number}")))

    async def _status(self) -> dict[str, Any]:
        status: dict[str, Any] = (await asyncio.to_thread(ask_uplink, Path(self._house), "status"))["up"]
        self._largest = max(self._largest, status["waiting"])
        return status

    async def _measure(self, day_s: float) -> None:
        """Publish the readings of a part of the day."""
        rng, options, began_s = self._rng, self._options, time.monotonic()
        rounds = math.ceil(day_s / options.interval)
        for step in range(rounds):
            await asyncio.sleep(began_s + step / rounds * day_s * options.seconds / DAY_S - time.monotonic())
            n = len(self._published) // SENSORS
            for number, sensor in enumerate(self._sensors):
                reading: dict[str, Any] = {"sensor": number, "n": n, "no2": rng.randrange(100), "owner": OWNER}
                reading |= {"lat": LATITUDE, "lon": LONGITUDE, "kind": DOOR if rng.random() < 0.1 else "air"}
                self._published[number, n] = reading["no2"] >= WANTED_FROM and reading["kind"] != DOOR, time.time()
                if isinstance(sensor, ExactlyOnceDevice):
                    sensor.publish(f"sensors/{number}", json.dumps(reading).encode())
                else:
                    await sensor.publish(reading, ack="none")

    async def _disturb(self, kind: str, cut_s: float, calm_s: float) -> None:
        line = self._line
        await until(lambda: line.answers >= 3, "the uplink to send")  # after the login and the interest
        await asyncio.sleep(self._rng.uniform(0, calm_s / 2))
        if kind == "cut":
            line.cut()
            await asyncio.sleep(cut_s)
            await self._status()
            line.is_cut = False
        else:
            self._gateway.kill()
            await asyncio.to_thread(self._gateway.wait)
            line.answers = 0
            await self._start_gateway()

    async def _change_upstream(self) -> None:
        """Scale the upstream broker, and subscribe to other readings in between."""
        running = running_at(Path(self._city))
        assert running is not None, "the upstream broker has ended"
        pause_s = self._options.seconds / len(SCALINGS) / 2
        for sizes in SCALINGS:
            async with connect(self._url) as visitor:
                await visitor.subscribe("no2 < 10", policy="drop_oldest")
                await asyncio.sleep(pause_s)
            layers: dict[str, Any] = sizes
            await admin_of(running.run).scale(**layers)
            await asyncio.sleep(pause_s)

    async def run(self) -> dict[str, object]:
        options, rng = self._options, self._rng
        await self._start()
        cuts = [LONGEST_CUT_S, *(USUAL_CUT_S ** rng.random() for _ in range(options.cuts))][: options.cuts]
        faults = [*(("cut", one) for one in cuts), *[("kill", 0.0)] * options.kills]
        rng.shuffle(faults)
        calm_s, scale = max(DAY_S - sum(cuts), DAY_S / 4) / len(faults), options.seconds / DAY_S
        changes = asyncio.create_task(self._change_upstream())
        for kind, cut_s in faults:
            fault = asyncio.create_task(self._disturb(kind, cut_s * scale, calm_s * scale))
            await self._measure(cut_s + calm_s)
            while not (await asyncio.wait([fault], timeout=0.05))[0]:  # a reconnect takes real time
                await self._measure(options.interval)
            fault.result()
        await changes
        ended_s = time.monotonic()
        while (status := await self._status())["taken"] < len(self._published) or status["waiting"] + status[
            "numbered"
        ]:
            if time.monotonic() > ended_s + 30:
                break
            await asyncio.sleep(0.05)
        with contextlib.suppress(TimeoutError):
            await until(lambda: len(self._received) >= sum(owed for owed, _ in self._published.values()), "readings")
        counts = {name: status[name] for name in ("taken", "sent", "unwanted", "withheld", "dropped")}
        return {
            "faults": {"cuts": options.cuts, "kills": options.kills, "scalings": len(SCALINGS)},
            "readings": {"published": len(self._published), **counts, "delivered": len(self._received)},
            "outbox": {"largest": self._largest, "last_drain_s": round(time.monotonic() - ended_s, 2)},
            **self._checked(),
        }

    def _checked(self) -> dict[str, object]:
        keys = [(one["sensor"], one["n"]) for one, _ in self._received]
        last: dict[int, int] = {}
        reordered = 0
        for sensor, n in dict.fromkeys(keys):
            reordered += n < last.get(sensor, 0)
            last[sensor] = n
        owed = {key for key, (is_owed, _) in self._published.items() if is_owed}
        plain = b"".join(plain_bytes(bytes(one)) for one in self._line.captured)
        times = [
            (self._published[key][1], one["edge.time"], at_s)
            for key, (one, at_s) in zip(keys, self._received, strict=True)
        ]
        errors = {
            "lost": len(owed - set(keys)),
            "duplicated": len(keys) - len(set(keys)),
            "reordered": reordered,
            "unexpected": len(set(keys) - owed),
            "misdated": sum(not first - CLOCK_SLACK_S <= own <= at + CLOCK_SLACK_S for first, own, at in times),
            "leaked": sum(map(plain.count, SECRETS)),
            # The search proves nothing unless it can see the readings.
            "not_captured": max(len(owed) - plain.count(b"edge.time"), 0),
        }
        line = {"connections": len(self._line.captured), "sent_bytes": sum(map(len, self._line.captured))}
        return {"line": line, "longest_backfill_s": round(max(at - own for _, own, at in times), 1), "errors": errors}


async def replay(options: argparse.Namespace) -> dict[str, object]:
    async with contextlib.AsyncExitStack() as stack:
        return await Day(options, stack).run()


def main(arguments: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="bench.edge day", description=(__doc__ or "").partition("\n")[0])
    parser.add_argument("--seconds", type=float, default=30, help="the length of the day, without the reconnects")
    parser.add_argument("--interval", type=float, default=60, help="seconds of the day between a sensor's readings")
    parser.add_argument("--cuts", type=int, default=60)
    parser.add_argument("--kills", type=int, default=10)
    parser.add_argument("--upstream", choices=("edge", "up"), default="edge", help="the command that runs upstream")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args(arguments)
    if min(options.seconds, options.interval) <= 0 or options.cuts < 1 or options.kills < 0:
        parser.error("--seconds, --interval and --cuts must be positive, and --kills must not be negative")
    results = asyncio.run(replay(options))
    show(results, as_json=options.json)
    errors = results["errors"]
    assert isinstance(errors, dict)
    return int(any(errors.values()))
