"""A real Prometheus scrapes `kittiwake edge`.

It has an MQTT client, a condition, a failing sink, a worker group that reads nothing, and a disconnected uplink.
"""

import asyncio
import socket
import time

import aiomqtt
import pytest

from bench.common.brokers import command_process
from bench.common.process import free_ports
from cluster import connect
from tests.live.prometheus_server import PROGRAM, SCRAPE_S, prometheus
from tests.live.support import EXPRESSIONS, has_data, until
from tests.support.metrics.boards import Window
from tests.support.metrics.queries import selectors
from tests.support.metrics.rules import ALERTS

pytestmark = [pytest.mark.slow, pytest.mark.skipif(PROGRAM is None, reason="Prometheus is not installed")]

BOARDS = ("access", "rules", "edges")
POSITIVE = (
    "access: MQTT connections A",
    "access: MQTT traffic A",
    "access: Unreadable payloads A",
    "rules: Readings processed A",
    "rules: Readings skipped A",
    "rules: Keys A",
    "rules: Sinks that cannot deliver A",
    "rules: Failed attempts A",
    "rules: Backlog A",
    "rules: Age of the backlog A",
    "rules: Members A",
    "edges: Disconnected A",
    "edges: Waiting readings A",
    "edges: Outbox in use A",
    "edges: Readings A",
)
"""The queries that this scenario must raise above 0."""
MAY_BE_EMPTY = ("View changes", "Recoveries", "edges: Readings E")
"""The annotations, and the readings withheld by privacy rules, of which there are none."""


async def watch(directory, server, port, refusing):
    """Publish until all panels have data, and return the time range."""
    start_s = time.time()
    keys = {
        "name": "site",
        "metrics": {"port": port},
        "mqtt": {"port": port + 2},
        "upstream": refusing,
        "outbox": {"send": "all"},
        "conditions": {"warm": "temp is number then when temp > 8 per truck"},
        "sinks": {"chat": {"filter": "condition == 'warm'", "webhook": {"url": f"http://{refusing}/"}}},
    }

    def wrong():
        for where, expr in EXPRESSIONS:
            if where.startswith(BOARDS) and not where.endswith(MAY_BE_EMPTY):
                window = Window(start_s, time.time(), SCRAPE_S, "site")
                series = server.range(window.fill(expr), window.start_s, window.end_s, window.step_s)
                if not has_data(series) or (where in POSITIVE and max(max(one.values) for one in series) <= 0):
                    yield where

    async def publish(device):
        # A rule holds a key only while its alarm is active, and a scrape can miss all the short alarms of truck "a".
        await device.publish("trucks", '{"truck": "b", "temp": 9}', qos=1)
        while True:
            for payload in ('{"truck": "a", "temp": 9}', '{"truck": "a", "temp": 1}', '{"temp": 5}', b"\xff\xfe"):
                await device.publish("trucks", payload, qos=1)
            await asyncio.sleep(0.2)

    async with (
        command_process("edge", str(directory), **keys) as (_, url),
        aiomqtt.Client("127.0.0.1", port + 2) as device,
        connect(url) as member,
        member.subscribe("exists truck", group="billing", durable=True),
    ):
        publishing = asyncio.create_task(publish(device))
        try:
            await asyncio.wait_for(until(lambda: not any(wrong()), "panels without data"), 30)
        except TimeoutError:
            pytest.fail(f"without the expected data: {list(wrong())}")
        finally:
            publishing.cancel()
    return Window(start_s, time.time(), SCRAPE_S, "site")


def test_the_panels_show_devices_rules_sinks_and_the_uplink(tmp_path):
    assert set(POSITIVE) <= dict(EXPRESSIONS).keys()
    port = free_ports(3)
    with socket.socket() as reserved, prometheus(tmp_path / "prometheus", port + 1, port) as server:
        reserved.bind(("127.0.0.1", 0))  # refuses connections
        window = asyncio.run(watch(tmp_path, server, port, f"127.0.0.1:{reserved.getsockname()[1]}"))
        for _, expr in EXPRESSIONS:  # raises if Prometheus rejects a query of any board
            server.range(window.fill(expr), window.start_s, window.end_s, window.step_s)
        for name in {one.name for rule in ALERTS for one in selectors(rule["expr"])}:
            if name.startswith(("kittiwake_sink", "kittiwake_uplink", "kittiwake_outbox")):
                assert has_data(server.range(name, window.start_s, window.end_s, window.step_s)), name
