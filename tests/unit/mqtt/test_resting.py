"""Tests that idle connections still time out on schedule although the periodic sweep skips them."""

import pytest

from cluster.config import Config
from cluster.connection_point.clients.sweep import REST_MS, Sweep
from cluster.messages import ClientFull
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import Properties, PublishPacket, SubscribePacket, TopicRequest
from tests.support.mqtt.many_devices import Fleet

READING = encode(PublishPacket("t", b"1"), 5)
TEN = range(1, 11)
"""Ten device numbers, one for each sweep pass in which an idle connection can be checked again."""


def assert_closed_after(fleet, milliseconds):
    """Check that the first ten devices are closed after this time, and within one pass of the sweep."""
    fleet.wait(milliseconds)
    assert fleet.closed.isdisjoint(TEN)
    fleet.wait(600)
    assert fleet.closed.issuperset(TEN)


@pytest.fixture
def fleet():
    """Return a fleet of idle devices, large enough that one sweep pass takes 250 ms."""
    made = Fleet(300, keep_alive=30)
    made.send(dict.fromkeys(TEN, READING))
    made.wait(1000)
    return made


def test_the_keep_alive_counts_from_the_last_plain_reading(fleet):
    fleet.wait(20_000)
    fleet.send(dict.fromkeys(TEN, READING))
    assert_closed_after(fleet, 45_000)


def test_a_partial_packet_ends_the_rest(fleet):
    fleet.send(dict.fromkeys(TEN, READING[:3]))
    assert_closed_after(fleet, 45_000)


def test_a_full_socket_is_closed_in_time(fleet):
    for number in TEN:
        fleet.assembly.feed(fleet.peer, ClientFull(number))
    assert_closed_after(fleet, 3 * Config().timing.client_heartbeat_ms)


def test_idle_persistent_subscribers_rest():
    fleet = Fleet(100, properties=Properties(session_expiry_interval=3600))
    fleet.send(dict.fromkeys(range(1, 101), SubscribePacket(1, (TopicRequest("commands/#", 1),))))
    fleet.wait(1000)
    assert fleet.gauges()["durable_sessions"] == 100
    connections = fleet.assembly.roles[fleet.peer].machine.parts.table.connections.values()
    fleet.wait(50)
    assert sum(one.checked_ms >= fleet.now_ms - 50 for one in connections) <= 20


def test_a_device_is_not_silent_because_the_connection_point_has_stood_still():
    fleet = Fleet(2, keep_alive=2)
    fleet.wait(50)
    fleet.now_ms += 4000
    fleet.send({1: READING})
    fleet.wait(3000)
    assert fleet.closed == {2}


@pytest.mark.parametrize("tick_ms", [50, 70, 200])
def test_a_rest_ends_in_time(tick_ms):
    sweep, visited_ms = Sweep({key: key for key in range(3000)}), [0] * 3000
    for now_ms in range(0, 3 * REST_MS, tick_ms):
        assert now_ms - min(visited_ms) <= REST_MS
        for key in sweep.batch(tick_ms):
            visited_ms[key] = now_ms
            sweep.rest(key)
