"""The lease under which a source follows its interest, and the blocking source."""

import asyncio
import sys

import pytest

from cluster.client import Interest, connect, connect_sync
from cluster.client.core.sources import Sources
from cluster.wire.codec import decode_client_frame
from cluster.wire.frames import Advertise, InterestChanged, InterestHeard, LeaseRenewed, RenewLease
from tests.support.brokers.edge import edge_broker
from tests.support.conversation import conversation

NO = InterestChanged(0, 1, known=True, wanted=False)


class Sensor(Sources):
    def __init__(self):
        super().__init__()
        self.now_s = 100.0
        self.clock = lambda: self.now_s
        self.connected()
        self.advertise(Advertise(0, "exists no2", lease_ms=30_000))

    def sent(self):
        return [decode_client_frame(frame[4:]) for frame in self.take()]


def test_the_lease_runs_from_when_the_renewal_was_sent():
    sensor = Sensor()
    sensor.received(NO)
    assert sensor.renew() == 10
    sensor.now_s = 110
    assert (sensor.renew(), sensor.sent()[-1]) == (20, RenewLease())
    sensor.now_s = 135
    assert sensor.interest(0) is None
    sensor.received(LeaseRenewed())
    assert sensor.interest(0) == NO
    sensor.now_s = 140
    assert sensor.interest(0) is None


def test_a_wanted_source_needs_no_lease_and_confirms_wider_interest():
    sensor = Sensor()
    sensor.received(yes := InterestChanged(0, 1, known=True, round=7))
    sensor.now_s = 1000
    assert (sensor.renew(), sensor.interest(0), sensor.sent()[1:]) == (None, yes, [InterestHeard(0, 7)])


def test_an_answer_ends_with_its_announcement_or_its_connection():
    sensor = Sensor()
    sensor.received(NO)
    sensor.disconnected()
    assert sensor.interest(0) is None
    sensor.connected()
    assert [frame.generation for frame in sensor.sent()] == [2]
    sensor.advertise(Advertise(0, "exists o3"))
    sensor.received(NO)
    assert sensor.interest(0) is None


@conversation
async def test_the_blocking_source(tmp_path):
    def program(url):
        with connect_sync(url) as sensor, connect_sync(url) as viewer, sensor.advertise(station=1, no2=float) as source:
            changes = iter(source)
            assert next(changes) == Interest(wanted=False, known=True)
            with pytest.raises(TimeoutError):
                source.until_wanted(0.01)
            assert (source.publish(no2=1), source.withheld) == (None, 1)
            subscription = viewer.subscribe("station == 1")
            subscription.awake()
            assert next(changes).wanted
            source.publish(no2=2)
            assert subscription.get(10).attributes == {"station": 1, "no2": 2}
            source.move(station=2)
            assert not source.wanted
        assert (list(changes), source.closed, source.wanted) == ([], True, True)

    async with edge_broker(tmp_path) as broker:
        await asyncio.to_thread(program, broker.url)


@pytest.mark.full
@conversation
async def test_sub_wakes_a_source_unless_it_is_asked_not_to(tmp_path):
    async with edge_broker(tmp_path) as broker, connect(broker.url) as sensor:
        for station, options in enumerate([(), ("--no-wake",)]):
            command = ["sub", f"station == {station}", "--url", broker.url, "--limit", "1", *options]
            pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.PIPE}
            process = await asyncio.create_subprocess_exec(sys.executable, "-m", "actors.cli", *command, **pipes)
            assert await process.stderr.readline() == b"subscribed\n"
            source = await sensor.advertise(station=station)
            await source.publish(valid_for=1)
            await process.communicate()
            assert source.wanted == (not options)
