"""MQTT clients that reach the rate limit of their role, on a simulated clock."""

import pytest

from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    DisconnectPacket,
    Properties,
    PubackPacket,
    PublishPacket,
    SubscribePacket,
    TopicRequest,
    Will,
)
from cluster.users.document import Limits
from tests.support.mqtt.scripted import WILL, Scripted
from tests.unit.mqtt.kept_sessions_support import HOUR
from tests.unit.mqtt.slowed_support import expected, limited, readings


@pytest.mark.full(after=1)
@pytest.mark.parametrize("qos", [0, 1])
@pytest.mark.parametrize(
    "limits", [Limits(publications_per_s=1), Limits(publications_per_s=10), Limits(bytes_per_s=99)]
)
def test_a_device_with_a_will_is_only_slowed_down(limits, qos):
    world, watcher, lamp = limited(limits, will=Will("lamp/state", b"offline"))
    lamp.say(*readings(15, qos))
    lamp.drop()
    world.wait(20)
    assert watcher.messages() == expected(15) + WILL
    assert not world.assembly.roles[world.assembly.connection_points()[1]].machine.gauges()["connections"]


@pytest.mark.parametrize("limits", [Limits(bytes_per_s=2000), Limits(publications_per_s=1000, bytes_per_s=2000)])
def test_a_byte_limit_paces_a_device_that_waits_for_each_puback(limits):
    world, _, lamp = limited(limits)
    sent, counts = 0, []
    for second in range(1, 5):
        until_ms = world.now_ms + 1000
        while world.now_ms < until_ms and sent < 100:
            if sent == sum(isinstance(one, PubackPacket) for one in lamp.came):
                sent += 1
                lamp.up.append(encode(PublishPacket("lamp/x", b"x" * 200, 1, packet_id=sent), 5))
            world.step()
        counts.append(sent)
        assert sent <= 10 * (second + 1)
    assert counts == sorted(set(counts)), "it is never stopped for a whole second"


def test_a_will_is_published_while_the_user_has_no_credit():
    world, watcher, lamp = limited(Limits(publications_per_s=1))
    lamp.say(*readings(1))
    Scripted(world, "other", 1, username="lamp", password=b"made", will=Will("lamp/state", b"offline")).drop()
    world.wait(1)
    assert watcher.messages() == expected(1) + WILL


@pytest.mark.full
def test_a_packet_may_stay_incomplete_while_the_socket_is_not_read():
    world, watcher, lamp = limited(Limits(publications_per_s=10))
    data = b"".join(encode(packet, 5) for packet in readings(300))
    lamp.up.append(data[:-2])
    world.wait(18)
    assert lamp.socket is not None
    lamp.up.append(data[-2:])
    world.wait(14)
    assert watcher.messages() == expected(300)
    lamp.up.append(data[:2])
    world.wait(13)
    assert lamp.socket is None, "the deadline holds again"


def test_the_backlog_of_a_closed_socket_outlasts_the_keep_alive():
    world, watcher, lamp = limited(Limits(publications_per_s=2), keep_alive=2)
    lamp.say(*readings(20), DisconnectPacket())
    lamp.drop()
    world.wait(12)
    assert watcher.messages() == expected(20)


def test_a_persistent_session_that_resumes_without_credit_gets_no_acknowledgement_of_its_last_connection():
    login = {"clean_start": False, "properties": HOUR}
    world, watcher, lamp = limited(Limits(publications_per_s=4), **login)
    lamp.say(*readings(4, 1))
    lamp.drop()
    lamp = Scripted(world, "lamp", 1, username="lamp", password=b"made", **login)
    world.wait(0.4)
    lamp.say(*readings(12, 1))
    world.wait(5)
    assert watcher.messages() == expected(4) + expected(12)
    assert [(one.packet_id, one.reason) for one in lamp.came[1:]] == [(n + 1, 0) for n in range(12)]


def test_a_slowed_publisher_still_acknowledges_what_it_receives():
    world, _, lamp = limited(Limits(publications_per_s=1), properties=Properties(receive_maximum=1))
    lamp.say(SubscribePacket(1, (TopicRequest("switch", 1),)))
    switch = Scripted(world, "switch", 0, username="operator", password=b"made")
    switch.say(*(PublishPacket("switch", b"%d" % n, 1, packet_id=n + 1) for n in range(2)))
    first = lamp.came[-1]
    lamp.say(*readings(30), PubackPacket(first.packet_id))
    assert lamp.messages() == [("switch", "0"), ("switch", "1")]
