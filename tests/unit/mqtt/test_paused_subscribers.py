"""A clean session that pauses keeps as many bytes as a persistent one, within one budget for all such queues."""

import pytest

from cluster.config import Flow
from cluster.health.verdict import PAID_GAUGE
from cluster.mqtt.packets import PubackPacket, PublishPacket, SubscribePacket, TopicRequest, UnsubscribePacket
from cluster.users.document import Role
from tests.support.mqtt.many_devices import Fleet
from tests.support.mqtt.site import ROLES, Site

CAMERA, MEGABYTE = 1, 1_000_000


def paused(viewers, flow=None, topic="cam/{}"):
    """Return a fleet in which the clients from 2 on have subscribed, each to its topic, and acknowledge nothing."""
    fleet = Fleet(1 + viewers, flow)
    fleet.send({0: UnsubscribePacket(2, ("#",))})
    fleet.send({at: SubscribePacket(1, (TopicRequest(topic.format(at), 1),)) for at in range(2, 2 + viewers)})
    fleet.wait(100)
    return fleet


def publish(fleet, count, size=MEGABYTE, viewers=(2,)):
    for number in range(1, count + 1):
        for viewer in viewers:
            payload = b"%03d" % number + b"x" * size
            fleet.send({CAMERA: PublishPacket(f"cam/{viewer}", payload, 1, packet_id=100 * viewer + number)})
        fleet.wait(150)
    assert len(fleet.got(CAMERA, PubackPacket)) == count * len(viewers)
    del fleet.written[CAMERA]


def resume(fleet, viewer):
    """Acknowledge messages until no more come, and return their numbers."""
    numbers = []
    while packets := fleet.got(viewer):
        del fleet.written[viewer]
        for packet in packets:
            numbers.append(int(packet.payload[:3]))
            fleet.send({viewer: PubackPacket(packet.packet_id)})
        fleet.wait(100)
    return numbers


def test_a_short_pause_loses_no_large_message():
    publish(fleet := paused(1), 20)
    assert resume(fleet, 2) == list(range(1, 21))


def test_a_queue_ends_at_a_persistent_sessions_quota():
    publish(fleet := paused(1), 80)
    got = resume(fleet, 2)
    assert 64 <= len(got) <= 70
    assert (got[-1], fleet.gauges()["dropped"]) == (80, 80 - len(got))


@pytest.mark.parametrize("viewers", [3, 12])
def test_all_queues_share_one_budget_which_they_return(viewers):
    flow = Flow(queue_bytes=200_000, flight_bytes=100_000, spare_bytes=2 * MEGABYTE)
    publish(fleet := paused(viewers, flow), 40, size=50_000, viewers=range(2, 2 + viewers))
    assert (
        viewers * flow.queue_bytes < 50_000 * fleet.gauges()["queued"] <= viewers * flow.queue_bytes + flow.spare_bytes
    )
    for viewer in range(2, 2 + viewers):
        assert resume(fleet, viewer)[-1] == 40
    fleet.send({viewer: UnsubscribePacket(2, (f"cam/{viewer}",)) for viewer in range(3, 2 + viewers)})
    fleet.wait(100)
    publish(fleet, 30, size=50_000)
    assert resume(fleet, 2) == list(range(1, 31))


def test_files_for_all_count_once():
    flow = Flow(queue_bytes=200_000, flight_bytes=100_000, spare_bytes=2 * MEGABYTE)
    publish(fleet := paused(20, flow, topic="cam/2"), 30, size=50_000)
    assert [resume(fleet, viewer) for viewer in range(2, 22)] == 20 * [list(range(1, 31))]


def test_a_restricted_users_pause_loses_no_large_message(monkeypatch):
    monkeypatch.setitem(ROLES, "customer", Role({}, "none", 'topic starts_with "cam"'))
    site = Site(users=True)
    viewer, camera = site.device("viewer", user="customer"), site.device("camera", slot=1)
    viewer.say(SubscribePacket(1, (TopicRequest("cam", 1),)))
    for number in range(1, 13):
        camera.say(PublishPacket("cam", b"%03d" % number + b"x" * 900_000, 1, packet_id=number))
    site.wait(2)
    numbers = []
    while packets := [one for one in viewer.came if isinstance(one, PublishPacket)]:
        viewer.came.clear()
        numbers += [int(one.payload[:3]) for one in packets]
        viewer.say(*(PubackPacket(one.packet_id) for one in packets))
    assert numbers == list(range(1, 13))


def test_the_largest_queues_give_back_space_for_a_short_pause_and_the_status_names_them():
    flow = Flow(queue_bytes=200_000, flight_bytes=100_000, spare_bytes=2 * MEGABYTE)
    publish(fleet := paused(3, flow), 40, size=50_000, viewers=(2, 3, 4))
    fleet.send({2: UnsubscribePacket(2, ("cam/2",))})
    resume(fleet, 2)
    fleet.send({2: SubscribePacket(3, (TopicRequest("door", 1),))})
    publish(fleet, 20, size=50_000, viewers=(3, 4))  # the other two take what it has returned
    for number in range(1, 16):
        fleet.send({CAMERA: PublishPacket("door", b"%03d" % number + b"x" * 50_000, 1, packet_id=number)})
        fleet.wait(150)
    assert resume(fleet, 2) == list(range(1, 16))
    fleet.wait(1000)
    paid = {name.rpartition(":")[2] for name in fleet.gauges() if name.startswith(f"{PAID_GAUGE}flow.spare_bytes")}
    assert {"device-3", "device-4"} <= paid
