"""Subscriptions with `since` on a real cluster and Parquet files, while processes are killed and layers scale."""

import asyncio
import itertools
from collections import defaultdict

import aiomqtt
import pytest
from msgspec.structs import replace

from actors.launch import launch
from bench.common.process import free_ports
from cluster import connect
from cluster.config import config_from
from cluster.output.reader import open_log
from tests.live.output_support import pytestmark, rows_in  # noqa: F401
from tests.live.recovery_support import strike
from tests.support.processes import PATIENT
from tests.support.waiting import WAIT_LIMIT_S

SENSORS, DEVICES = 4, 6


class Story:
    """SDK sensors and MQTT devices that count upwards, and subscribers that join while they do."""

    def __init__(self):
        self.is_over = False
        self.acknowledged = {}
        self.received = {}

    async def sensor(self, name, url):
        async with connect(url, client_id=name) as client:
            for first in itertools.count(0, 10):
                await client.publish_many({"from": name, "n": n} for n in range(first, first + 10))
                self.acknowledged[name] = first + 10
                if self.is_over:
                    return
                await asyncio.sleep(0.03)

    async def device(self, name, port):
        async with aiomqtt.Client("127.0.0.1", port, identifier=name, timeout=WAIT_LIMIT_S) as client:
            for n in itertools.count():
                await client.publish("d", f'{{"from": "{name}", "n": {n}}}', qos=1)
                self.acknowledged[name] = n + 1
                if self.is_over:
                    return
                await asyncio.sleep(0.02)

    async def subscriber(self, name, url, durable):
        received = self.received[name] = defaultdict(list)
        async with connect(url, client_id=name, durable=durable) as client:
            async for one in await client.subscribe("exists n", since="1h"):
                if one.attributes["from"] == "end":
                    return
                received[one.attributes["from"]].append(one.attributes["n"])

    async def progress(self):
        """Wait until a device has published some more."""
        goal = self.acknowledged.get("d0", 0) + 5
        while self.acknowledged.get("d0", 0) < goal:
            await asyncio.sleep(0.01)


@pytest.mark.slow
def test_late_subscribers_get_everything_once_and_in_order(tmp_path):
    port = free_ports(2)
    settings = {
        "name": "past",
        "data_directory": str(tmp_path),
        "client_port": {"port": 0, "shared": False},  # the devices do not reconnect, so they must avoid slot 1
        "mqtt": {"port": port},
        "metrics": {"enabled": False},
        "layers": {"connection_points": 2, "matchers": 2, "exit_points": 2},
        "flow": {"queue_messages": 200},
        "durable": {"queue_messages": 200},
        "output": {"path": "output", "all": True, "segment_age_s": 0.2, "grace_s": 0},
    }

    async def run():
        async with launch(replace(config_from(settings), timing=PATIENT)) as broker, asyncio.TaskGroup() as tasks:
            story, urls = Story(), broker.endpoints
            publishers = [tasks.create_task(story.sensor(f"s{at}", urls[at % 2])) for at in range(SENSORS)]
            publishers += [tasks.create_task(story.device(f"d{at}", port)) for at in range(DEVICES)]
            faults = (
                lambda: broker.admin.scale(exit_points=3),
                lambda: strike(broker, "exit_point", 0),
                lambda: strike(broker, "connection_point", 1),
                lambda: broker.admin.scale(exit_points=1),
                lambda: strike(broker, "matcher", 1),
                lambda: strike(broker, "exit_point", 0),
            )
            for step, fault in enumerate(faults):
                await story.progress()
                for at, url in enumerate(urls):
                    tasks.create_task(story.subscriber(f"late-{step}-{at}", url, durable=(step + at) % 2 == 0))
                await story.progress()
                await fault()
            await story.progress()
            story.is_over = True
            await asyncio.gather(*publishers)
            async with connect(urls[0]) as client:
                await client.publish({"from": "end", "n": 0})
        return story

    story = asyncio.run(asyncio.wait_for(run(), 2 * WAIT_LIMIT_S))
    expected = {name: list(range(count)) for name, count in story.acknowledged.items()}
    assert len(story.received) == 12
    for name, received in story.received.items():
        assert received == expected, name
    assert len(rows_in(tmp_path / "output")) == sum(story.acknowledged.values()) + 1
    segments = open_log(tmp_path / "output").segments()
    assert len(segments) < 50, "segments were merged meanwhile"
