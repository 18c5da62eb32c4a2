"""Messages with local times get their true times in the night when daylight saving time ends."""

import json
import random
import time
from contextlib import asynccontextmanager
from datetime import datetime
from zoneinfo import ZoneInfo

import aiomqtt
import pytest

from cluster.config import config_from
from cluster.helpers.repeated_hour import messages
from cluster.mqtt.packets import PublishPacket
from cluster.payloads.reader import PayloadReader
from cluster.payloads.rules import PayloadRule
from cluster.testing import LocalCluster
from tests.support.conversation import conversation
from tests.support.mqtt.device import Device
from tests.support.web.http_api import api_of, set_users

CHANGE_S = 1_792_890_000  # 25 October 2026, 01:00 UTC
MINUTE, HOUR = 60, 3600
LATER_S = CHANGE_S + 86_400
RULE = {"topic": "m/{meter}", "timezone": "Europe/Madrid"}
STEPS = [MINUTE, 15 * MINUTE, 30 * MINUTE, HOUR]


def local(at_s):
    return datetime.fromtimestamp(at_s, ZoneInfo("Europe/Madrid")).strftime("%Y-%m-%dT%H:%M:%S")


def night(step_s):
    return list(range(CHANGE_S - 2 * HOUR, CHANGE_S + 2 * HOUR, step_s))


def counter(at_s):
    return {"time": local(at_s), "kwh": at_s / 1000}


def constant(at_s):
    return {"time": local(at_s), "wh": 25}


class Broker:
    def __init__(self, rule=RULE):
        self.now_s = 0
        self.reader = PayloadReader((PayloadRule(**rule),), clock=lambda: self.now_s)

    def times(self, payload, now_s, topic="m/a"):
        """Return the times of a message's readings. Each message has a new connection."""
        self.now_s = now_s
        return [one["time"] for one in self.reader.for_client().readings(topic, json.dumps(payload).encode())]


@pytest.mark.parametrize("clock_error_s", [0, -20 * MINUTE, 20 * MINUTE])
@pytest.mark.parametrize("step_s", STEPS)
def test_live_readings_and_their_retransmissions(step_s, clock_error_s):
    broker = Broker()
    for at in night(step_s):
        for delay_s in (1, 20):
            assert broker.times(constant(at), at - clock_error_s + delay_s) == [at]


def test_without_a_previous_time_the_arrival_decides():
    for at in night(5 * MINUTE):
        assert Broker().times(counter(at), at + 1) == Broker().times(counter(at), at + 25 * MINUTE) == [at]


@pytest.mark.parametrize("reading", [counter, constant])
@pytest.mark.parametrize("step_s", STEPS)
@pytest.mark.parametrize("seed", range(8))
def test_the_backlog_of_any_outage(seed, step_s, reading):
    rng, broker, times = random.Random(seed), Broker(), night(step_s)
    down_s, up_s = sorted(rng.sample([*times[1:], LATER_S], 2))
    for at in times:
        assert broker.times(reading(at), up_s if down_s <= at < up_s else at + 1) == [at], (down_s, up_s)


def test_a_device_without_a_backlog_resumes_in_the_second_pass():
    broker = Broker()
    for at in night(15 * MINUTE):
        if not CHANGE_S - 50 * MINUTE < at < CHANGE_S + 30 * MINUTE:
            assert broker.times(counter(at), at + 1) == [at]


def test_a_device_that_reports_on_change_is_live_in_the_second_pass():
    broker = Broker()
    for at in (CHANGE_S - 2 * HOUR, CHANGE_S - 70 * MINUTE, CHANGE_S + 30 * MINUTE):
        assert broker.times(counter(at), at + 1) == [at]


@pytest.mark.parametrize("step_s", STEPS)
@pytest.mark.parametrize("down_s", [CHANGE_S - 90 * MINUTE, CHANGE_S - HOUR])
def test_a_backlog_may_arrive_exactly_an_hour_after_one_of_its_readings(down_s, step_s):
    broker = Broker()
    for at in night(step_s):
        assert broker.times(counter(at), CHANGE_S + 1 if down_s <= at < CHANGE_S else at + 1) == [at]


def test_a_backlog_may_follow_the_live_readings():
    broker, times = Broker(), night(15 * MINUTE)
    for at in times[:6] + times[-2:] + times[6:-2]:
        assert broker.times(counter(at), at + 1 if at in times[:6] else times[-1]) == [at]


@pytest.mark.parametrize("repeated", [1, 2, 3, 8])
def test_a_late_retransmission_gets_the_same_time(repeated):
    times = night(15 * MINUTE)
    for sent in range(repeated, len(times)):
        broker = Broker()
        for at in times[:sent] + times[sent - repeated :]:
            assert broker.times(counter(at), LATER_S) == [at]


@pytest.mark.parametrize("step_s", STEPS)
@pytest.mark.parametrize("order", [1, -1])
def test_a_batch_in_either_order_may_be_sent_twice(order, step_s):
    broker, times = Broker(), night(step_s)[::order]
    for _ in range(2):
        assert broker.times(list(map(counter, times)), LATER_S) == times


@pytest.mark.parametrize("step_s", [15 * MINUTE, HOUR])
def test_devices_and_quantities_may_share_a_topic(step_s):
    broker = Broker({"topic": "m/+", "timezone": "Europe/Madrid"})
    for number, at in enumerate(night(step_s)):
        for device in (7, 8):
            for reading in (counter, constant):
                assert broker.times(reading(at) | {"id": number, "meter_id": device}, LATER_S) == [at]


def test_a_live_meter_may_stamp_the_end_of_either_pass_as_the_end_of_the_hour():
    broker = Broker()
    for at in night(15 * MINUTE):
        assert broker.times(counter(at) | {"time": local(at + HOUR * (at == CHANGE_S))}, at + 1) == [at]


def test_a_time_with_a_zone_and_a_unix_time_stay():
    first_s = CHANGE_S - 30 * MINUTE
    for written in (first_s, "2026-10-25T02:30:00+02:00"):
        assert Broker().times({"time": written, "kwh": 1}, first_s + HOUR) == [first_s]


def test_a_preset():
    broker = Broker({"preset": "tasmota", "timezone": "Europe/Madrid"})
    for at in night(15 * MINUTE):
        assert broker.times({"Time": local(at), "ENERGY": {"Total": at}}, LATER_S, "tele/plug/SENSOR") == [at]


def test_reading_a_message_again_keeps_its_passes_and_no_other_time():
    reader, times = Broker().reader, night(30 * MINUTE)
    message = "m/a", json.dumps(list(map(counter, times))).encode(), None, "", {}
    assert [one["time"] for one in reader.readings_again(*message, [{"time": at} for at in times])] == times
    assert reader.readings_again(*message, [{"time": 5}] * len(times)) == reader.readings_again(*message)


def test_memory_is_bounded_and_freed(monkeypatch):
    monkeypatch.setattr(messages, "SERIES_MAX", 10)
    broker = Broker()
    for device in range(30):
        assert broker.times(counter(CHANGE_S), CHANGE_S, f"m/{device}") == [CHANGE_S]
    assert len(broker.reader._passes) == 10
    broker.times(counter(CHANGE_S + 8 * 86_400), CHANGE_S + 8 * 86_400)
    assert len(broker.reader._passes) == 0


@asynccontextmanager
async def mqtt_broker():
    """Yield the MQTT port of a cluster, and a subscription to all readings."""
    async with (
        LocalCluster(config=config_from({"mqtt": {"payloads": [RULE]}})) as cluster,
        cluster.connect("w") as watcher,
    ):
        try:
            yield await cluster.listen_mqtt(), await watcher.subscribe("exists kwh")
        finally:
            await Device.close_all()


@conversation
async def test_a_backlog_over_mqtt_with_a_reconnect():
    times = night(15 * MINUTE)
    async with mqtt_broker() as (port, stream):
        for part in (times[:9], times[9:]):
            device = await Device().connect(port, "meter")
            device.send(*(PublishPacket("m/a", json.dumps(counter(at)).encode()) for at in part))
            assert [(await anext(stream)).attributes["time"] for _ in part] == part


@conversation
async def test_a_live_reading_over_mqtt(monkeypatch):
    time_ns, at = time.time_ns, CHANGE_S + 30 * MINUTE
    ahead_ns = time_ns() - at * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() - ahead_ns)
    async with mqtt_broker() as (port, stream):
        device = await Device().connect(port)
        device.send(PublishPacket("m/a", json.dumps(counter(at)).encode()))
        assert (await anext(stream)).attributes["time"] == at


@conversation
async def test_a_backlog_over_http_keeps_its_passes_when_the_broker_reads_it_again(tmp_path):
    set_users(
        tmp_path, {"boss": {"publish": "all", "receive": "all"}, "meters": {"publish": "kwh > 0", "set": {"u": 1}}}
    )
    times = night(30 * MINUTE)
    batch = json.dumps(list(map(counter, times))).encode()
    async with api_of(tmp_path, mqtt={"payloads": [RULE]}) as api, api.connect("boss") as watcher:
        stream = await watcher.subscribe("exists kwh")
        for at in times:
            await api.post("topics/m/a", counter(at), user="meters")
        await api.post("topics/m/b", batch, user="meters")
        assert [(await anext(stream)).attributes["time"] for _ in 2 * times] == 2 * times
        async with aiomqtt.Client(
            "127.0.0.1", api.broker.mqtt_port, username="boss", password="boss-secret"
        ) as dashboard:
            await dashboard.subscribe("m/#")
            await api.post("topics/m/c", batch, user="boss")
            assert (await anext(dashboard.messages)).payload == batch
