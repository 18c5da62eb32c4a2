"""The mixed fleet is reproducible, has the quirks of real devices, and knows the truth about each message."""

import itertools
import json
import re

import pytest
from paho.mqtt.client import topic_matches_sub

from bench.fleet.traffic import START_S, history, profiles


@pytest.fixture(scope="module")
def messages():
    return [message for _, message in history(42, seed=1, rounds=100)]


def test_the_seed_decides_the_traffic():
    first, again, other = (list(history(18, seed, rounds=20)) for seed in (1, 1, 2))
    assert first == again
    assert first == sorted(first, key=lambda one: one[0])
    assert not {one.topic for _, one in first} & {one.topic for _, one in other}


@pytest.mark.parametrize("count", [1, 2, 8, 200])
def test_the_fleet_has_the_requested_size(count):
    assert len({device.name for client in profiles(count, 1) for device in client.devices}) == count


def test_every_model_occurs_with_every_setting():
    assert len({(one.version, one.persistent, one.qos) for one in profiles(18, 5)}) == 8
    assert len({(type(one.devices[0]), one.version, one.persistent, one.qos) for one in profiles(84, 5)}) == 5 * 8


@pytest.mark.parametrize(
    ("kind", "pattern"),
    [
        ("reading", r'zigbee2mqtt/.*"temperature":"unavailable"'),
        ("reading", r"shellies/.*/power unavailable"),
        ("reading", r'tele/.*/SENSOR {"Time":"1970-01-01T00:00:03"'),
        ("reading", r'tele/.*/SENSOR {"Time":"2026-'),
        ("reading", r'owntracks/.*"tst":3,'),
        ("reading", r".*/events/rpc .*NotifyStatus"),
        ("command", r"zigbee2mqtt/.*/set "),
        ("command", r"cmnd/.*/POWER OFF"),
        ("response", r"stat/.*/RESULT "),
        ("availability", r"zigbee2mqtt/.*/availability .*offline"),
        ("availability", r"tele/.*/LWT Online"),
        ("discovery", r"homeassistant/.*/config "),
        ("discovery", r"tasmota/discovery/"),
        ("discovery", r"zigbee2mqtt/.*/bridge/info .{10000}"),
        ("will", r"tele/.*/LWT Offline"),
        ("will", r"owntracks/.*lwt"),
    ],
)
def test_a_trait_occurs(messages, kind, pattern):
    assert {one.kind for one in messages if re.match(pattern, f"{one.topic} {one.payload.decode()}")} == {kind}


@pytest.mark.parametrize("counter", ["ENERGY.Total", "params.switch:0.aenergy.total", "trip"])
def test_counters_rise_and_sometimes_reset(messages, counter):
    readings = sorted((one for one in messages if counter in one.numbers), key=lambda one: one.device)
    falls = [b.numbers[counter] < a.numbers[counter] for a, b in itertools.pairwise(readings) if a.device == b.device]
    assert 0 < sum(falls) < len(falls) / 10


def test_the_ground_truth_agrees_with_the_payloads(messages):
    for one in messages:
        if one.kind != "reading":
            assert (one.taken_s, one.numbers) == (None, {})
            continue
        assert one.device in one.topic
        assert one.taken_s >= START_S
        assert one.numbers or one.payload == b"unavailable"
        for path, number in one.numbers.items():
            value = json.loads(one.payload)
            for key in path.split(".") if path != "value" else ():
                value = value[key]
            assert value == number


def test_the_filters_match_each_topic_once(messages):
    filters = [one for client in profiles(42, 1) for one in (*client.filters(), *client.subscriptions)]
    for topic in {one.topic for one in messages}:
        assert sum(topic_matches_sub(one, topic) for one in filters) == 1, topic
