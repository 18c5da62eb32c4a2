"""An output that outgrows its disk leaves space for delivery, and deletes rows only with a retention."""

import asyncio
import random
import shutil

import aiomqtt
import pytest

from cluster import connect
from cluster.errors import RefusedError
from cluster.health.verdict import warnings_in
from cluster.output.disk import LocalDisk
from cluster.output.manifest import read_newest
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation
from tests.support.disks import SmallDisk, tmpfs
from tests.support.sinks import Receiver, running
from tests.support.waiting import deadline, until

MEGABYTES = 16
KEEPS_ALL = {"path": "output", "all": True}
KEEPS_A_WEEK = KEEPS_ALL | {"retention_age_s": "7d"}


@pytest.fixture(params=["simulated", pytest.param("tmpfs", marks=pytest.mark.slow)])
def disk(request, tmp_path, monkeypatch):
    if request.param == "simulated":
        SmallDisk(monkeypatch, tmp_path, MEGABYTES)
        yield tmp_path
    else:
        with tmpfs(tmp_path, MEGABYTES):
            yield tmp_path


def device(broker, **options):
    return aiomqtt.Client("127.0.0.1", int(broker.mqtt_addresses[0].rpartition(":")[2]), **options)


def frame(number):
    """Return 100 kB that cannot be compressed."""
    return b"\xff" + random.Random(number).randbytes(100_000)


async def film(broker, numbers):
    async with device(broker) as camera:
        for number in numbers:
            await camera.publish("cam/1", frame(number), qos=1)


def manifest(folder):
    return read_newest(LocalDisk(folder / "output"), 0)


async def counter(broker, name):
    return sum(row["counters"].get(name, 0) for row in (await broker.admin.status())["members"])


async def is_announced(broker):
    return any("disk space" in one.text for one in warnings_in(await broker.admin.status()))


@conversation
async def test_without_a_retention_nothing_is_deleted_and_delivery_goes_on(disk):
    session = {"identifier": "pager", "clean_session": False}
    async with edge_broker(disk, output=KEEPS_ALL) as broker, deadline():
        async with device(broker, **session) as pager:
            await pager.subscribe("alarms", qos=1)
        await film(broker, range(10))
        assert not await is_announced(broker)
        await film(broker, range(10, 90))
        while not await is_announced(broker):
            await asyncio.sleep(0.05)
        assert not await counter(broker, "output_lost")

        await film(broker, range(90, 200))
        assert shutil.disk_usage(disk).free > 3 << 20
        async with device(broker) as sensor:
            for number in range(50):
                await sensor.publish("alarms", b"%d" % number, qos=1)
        async with device(broker, **session) as pager:
            assert [int((await anext(pager.messages)).payload) for _ in range(50)] == list(range(50))
        while not await counter(broker, "output_lost"):
            await asyncio.sleep(0.05)
    assert (manifest(disk).first, manifest(disk).next >= 90) == (0, True)


@conversation
async def test_with_a_retention_the_oldest_rows_make_way_and_the_gap_is_reported(disk):
    async with edge_broker(disk, output=KEEPS_A_WEEK) as broker, connect(broker.url) as client:
        await film(broker, range(300))
        with pytest.raises(RefusedError, match="deleted by retention"):
            await client.subscribe(since="1h")
        past = [one.content async for one in await client.subscribe(since="1h", before="now", partial=True)]
        assert 30 < len(past) < 160
        assert past == [frame(number) for number in range(300 - len(past), 300)]
        assert shutil.disk_usage(disk).free > 3 << 20
    assert (manifest(disk).next, manifest(disk).lost_us) == (300, 0)


@conversation
async def test_the_rows_that_a_sink_has_yet_to_read_are_spared(disk):
    limits = {"durable": {"queue_messages": 4}, "flow": {"queue_messages": 4}}
    async with Receiver(lambda _: 503) as receiver:
        sinks = {"a": {"filter": "exists n", "webhook": {"url": receiver.url}}}
        async with (
            edge_broker(disk, output=KEEPS_A_WEEK, sinks=sinks, **limits) as broker,
            running(broker, "a"),
            connect(broker.url) as meter,
        ):
            await meter.publish_many({"n": n} for n in range(30))
            await film(broker, range(200))
            await meter.publish_many({"n": n} for n in range(30, 40))  # these may use a part of the reserve
            assert manifest(disk).first == 0
            receiver.respond = lambda _: 200
            await until(lambda: 39 in receiver.numbers)
            assert receiver.numbers == list(range(40))
            await until(lambda: manifest(disk).first > 0)
