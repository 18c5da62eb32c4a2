"""The log has a client's first drop, and then summaries in which no drop is missing."""

import re

import pytest

from cluster.config import Flow, MqttSettings
from cluster.connection_point.clients.loss_log import FIRST_LINES, NAMED
from cluster.messages import ClientFull
from cluster.mqtt.packets import PublishPacket, SubscribePacket, TopicRequest
from tests.support.mqtt.site import Site

KEPT = 3  # one message in flight, and two in the queue


def flood(subscribers, messages, *, is_full=False):
    """Publish to subscribers that acknowledge nothing, one message in each tick."""
    site = Site(mqtt=MqttSettings(in_flight_messages=1), flow=Flow(queue_messages=2, receive_window=1))
    hub, devices = site.device("hub"), [site.device(f"slow-{number}", slot=1) for number in range(subscribers)]
    for device in devices:
        device.say(SubscribePacket(1, (TopicRequest("t", 1),)))
    for number in range(1, messages + 1):
        hub.say(PublishPacket("t", b"x", 1, packet_id=number))
        site.wait(0.2)
        if is_full and number == KEPT:
            site.assembly.feed(devices[0].socket[0], ClientFull(devices[0].socket[1]))
    return site, devices


def logged(site):
    """Return the number of drops in each line about them."""
    lines = [line for line in site.log if line.startswith("messages dropped")]
    return [int(re.findall(r": ([\d,]+) (?:did not fit|more)", line)[0].replace(",", "")) for line in lines]


def test_steady_drops_give_one_line_and_then_one_summary_in_each_period():
    site, _ = flood(1, 100)
    site.wait(11)
    assert logged(site)[0] == 1
    assert sum(logged(site)) == 100 - KEPT
    assert len(logged(site)) <= 1 + site.now_ms // 10_000


def test_many_clients_share_a_summary():
    site, _ = flood(NAMED + 10, KEPT + 2)
    site.wait(11)
    assert len(logged(site)) <= FIRST_LINES + 2
    assert sum(logged(site)) == 2 * (NAMED + 10)
    assert any(line.endswith(" for 10 more") for line in site.log)


@pytest.mark.parametrize("is_full", [False, True], ids=["reported", "behind a full socket"])
def test_the_drops_of_a_connection_that_has_ended_are_logged(is_full):
    site, (device,) = flood(1, 10, is_full=is_full)
    device.drop()
    site.wait(11)
    assert sum(logged(site)) == 10 - KEPT


@pytest.mark.parametrize("ending", ["stop", "removal"])
def test_a_connection_point_logs_its_summary_before_it_ends(ending):
    site, (device,) = flood(1, 10)
    if ending == "stop":
        site.restart()
    else:
        device.drop()
        site.scale(connection_points=1)
        site.run_until(lambda: len(site.assembly.connection_points()) == 1)
    assert sum(logged(site)) == 10 - KEPT
