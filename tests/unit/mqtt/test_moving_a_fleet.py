"""Removing a connection point takes work in proportion to its persistent sessions, and duplicates nothing."""

import pytest

from cluster.config import Durable
from cluster.connection_point.durable.state import SavedState
from cluster.connection_point.migration import handover
from cluster.connection_point.queue import recent_publishers
from cluster.messages import ClientsMoved, DurableMoved, Send
from cluster.mqtt.packets import (
    Properties,
    PubackPacket,
    PublishPacket,
    PubrecPacket,
    PubrelPacket,
    SubscribePacket,
    TopicRequest,
)
from tests.support.mqtt.site import PERSISTENT, Site

DEVICES = 20


def move_all(site):
    """Remove the second connection point, and return the publishers in each moved session's watermarks."""
    site.scale(connection_points=1)
    site.run_until(lambda: len(site.assembly.connection_points()) == 1)
    (peer,) = site.assembly.connection_points()
    sessions = site.assembly.roles[peer].machine.parts.table.sessions.values()
    moved = [one for one in sessions if one.durable is not None and one.durable.marks is not None]
    return {one.client_id: {name for (name, _), _ in one.durable.marks.items()} for one in moved}


@pytest.mark.full
@pytest.mark.parametrize("restarts", [False, True])
def test_a_session_takes_only_the_watermarks_of_its_own_publishers(restarts):
    site, reports = Site(), []
    site.device("backend", "air/#", slot=1, **PERSISTENT)
    site.device("other", "other/#", slot=1).say(PublishPacket("other/0", b"1", 1, packet_id=1))
    for number in range(DEVICES):
        device = site.device(f"d{number}", f"cmd/{number}", slot=1, **PERSISTENT)
        device.say(PublishPacket(f"air/{number}", b"1", 1, packet_id=2))
    site.device("operator").say(PublishPacket("cmd/0", b"on", 1, packet_id=1))
    if restarts:
        site.crash(site.assembly.connection_points()[1])
        site.wait(3)

    def count(_, instructions):
        reports.extend(one for one in instructions if isinstance(one, Send) and isinstance(one.message, DurableMoved))
        return instructions

    site.assembly.instruct = count
    marks = move_all(site)
    assert marks.pop("backend") == {f"d{number}" for number in range(DEVICES)}
    assert marks == {f"d{number}": set() for number in range(DEVICES)} | {"d0": {"operator"}}
    assert len(reports) < 3 * DEVICES


def test_sessions_that_move_in_batches_lose_and_duplicate_nothing(monkeypatch):
    monkeypatch.setattr(handover, "PER_TICK", 1)
    site = Site()
    for number in range(6):
        site.device(f"d{number}", slot=1, **PERSISTENT).say(SubscribePacket(1, (TopicRequest("cmd", 1),)))
    operator, sent = site.device("operator"), 0
    site.scale(connection_points=1)
    while len(site.assembly.connection_points()) > 1:
        sent += 1
        assert sent < 100, "the migration does not end"
        operator.say(PublishPacket("cmd", b"on", 1, packet_id=sent))
        site.wait(0.05)
    (peer,) = site.assembly.connection_points()
    assert [one.unsettled for one in site.assembly.roles[peer].machine.parts.resident_sessions] == 6 * [sent]


def test_a_session_lists_a_publisher_for_one_or_two_periods():
    site = Site(durable=Durable(publisher_away_s=4))
    site.device("device", "cmd/#", slot=1, **PERSISTENT)
    for number in range(DEVICES):
        site.device(f"early{number}").say(PublishPacket("cmd/0", b"on", 1, packet_id=1))
    site.wait(11)
    site.device("late").say(PublishPacket("cmd/0", b"off", 1, packet_id=1))
    site.wait(2)
    assert move_all(site) == {"device": {"late"}}


def test_a_session_with_too_many_publishers_takes_all_watermarks(monkeypatch):
    monkeypatch.setattr(recent_publishers, "LISTED_MAX", 1)
    site = Site()
    site.device("backend", "air/#", slot=1, **PERSISTENT)
    site.device("viewer", "#", slot=1)
    for name, topic in (("a", "air/a"), ("b", "air/b"), ("c", "other")):
        site.device(name).say(PublishPacket(topic, b"1", 1, packet_id=1))
    assert move_all(site) == {"backend": {"a", "b", "c"}}


@pytest.mark.parametrize(("wait_s", "expected"), [(0, {"a", "b", "c", "d"}), (11, {"a", "b", "c"})])
def test_a_crash_leaves_a_long_list_unknown_only_while_it_grows(wait_s, expected, monkeypatch):
    monkeypatch.setattr(recent_publishers, "ALWAYS_STORED", 1)
    site = Site()
    site.device("backend", "air/#", slot=1, **PERSISTENT)
    site.device("other", "other", slot=1, **PERSISTENT)
    for name, topic in (("d", "other"), ("a", "air/a"), ("b", "air/b"), ("c", "air/c")):
        site.device(name).say(PublishPacket(topic, b"1", 1, packet_id=1))
    site.wait(wait_s)
    site.crash(site.assembly.connection_points()[1])
    site.wait(3)
    assert move_all(site) == {"backend": expected, "other": {"d"}}


def test_the_publishers_that_an_earlier_release_saved_by_name_are_kept():
    fields = "device", 1, 60, 0, 1, 0, [], 0, {}
    assert SavedState(*fields, publishers=[("a", 7)]).recent_digests == recent_publishers.digest_of("a")
    assert SavedState(*fields, publishers=[]).recent_digests == b""
    assert SavedState(*fields).recent_digests is None


def test_a_shorter_list_survives_a_restart_of_an_idle_session(monkeypatch):
    monkeypatch.setattr(recent_publishers, "LISTED_MAX", 0)
    site = Site(durable=Durable(publisher_away_s=2))
    site.device("device", "cmd/#", slot=1, **PERSISTENT)
    site.device("operator").say(PublishPacket("cmd/0", b"on", 1, packet_id=1))
    site.wait(7)
    site.crash(site.assembly.connection_points()[1])
    site.wait(3)
    assert move_all(site) == {"device": set()}


def test_a_migration_that_outlasts_both_periods_duplicates_nothing():
    site = Site(durable=Durable(publisher_away_s=2))
    site.device("device", slot=1, **PERSISTENT).say(SubscribePacket(1, (TopicRequest("cmd/#", 1),)))
    site.assembly.instruct = lambda _, instructions: [
        one for one in instructions if not (isinstance(one, Send) and isinstance(one.message, ClientsMoved))
    ]
    site.scale(connection_points=1)
    site.wait(1)
    site.device("operator").say(PublishPacket("cmd/0", b"on", 1, packet_id=1))  # both connection points queue it
    site.wait(7)
    site.assembly.instruct = lambda _, instructions: instructions
    site.run_until(lambda: len(site.assembly.connection_points()) == 1)
    (peer,) = site.assembly.connection_points()
    assert site.assembly.roles[peer].machine.parts.resident_sessions.find("device").unsettled == 1


def test_the_retained_messages_of_other_devices_add_no_watermarks():
    site = Site()
    for number in range(DEVICES):
        site.device(f"d{number}").say(PublishPacket(f"state/{number}", b"1", 1, retain=True, packet_id=1))
    site.device("device", "state/0", slot=1, **PERSISTENT)
    assert move_all(site) == {"device": {"d0"}}


def removing_a_slow_clean_subscriber():
    site = Site()
    device, sensor = site.device("slow", slot=1, properties=Properties(receive_maximum=1)), site.device("sensor")
    device.say(SubscribePacket(1, (TopicRequest("air", 1),)))
    sensor.say(*(PublishPacket("air", b"%d" % n, 1, packet_id=n) for n in range(1, 6)))
    site.scale(connection_points=1)
    site.wait(3)
    return site, device


def test_a_cancelled_removal_does_not_disconnect_a_slow_clean_subscriber():
    site, device = removing_a_slow_clean_subscriber()
    site.scale(connection_points=2)
    site.wait(30)
    assert [type(one) for one in device.came[2:]] == [PublishPacket]


@pytest.mark.parametrize("resumes", [True, False], ids=["resumes", "stays stuck"])
def test_a_slow_clean_subscriber_gets_its_queue_before_it_must_reconnect(resumes):
    site, device = removing_a_slow_clean_subscriber()
    for _ in range(5 * resumes):
        device.say(PubackPacket([one for one in device.came if type(one) is PublishPacket][-1].packet_id))
    site.wait(20)
    assert len(site.assembly.connection_points()) == 1
    assert sum(type(one) is PublishPacket for one in device.came) == (5 if resumes else 1)
    assert sum("messages dropped: client 'slow'" in line and ": 4 were" in line for line in site.log) == (not resumes)


def test_a_clean_subscriber_gets_its_pubrel_before_it_must_reconnect():
    site = Site()
    device, sensor = site.device("slow", slot=1), site.device("sensor")
    device.say(SubscribePacket(1, (TopicRequest("air", 2),)))
    sensor.say(PublishPacket("air", b"1", 2, packet_id=1))
    site.scale(connection_points=1)
    site.wait(3)
    device.say(PubrecPacket(device.came[2].packet_id))
    site.wait(3)
    assert type(device.came[3]) is PubrelPacket
    assert len(site.assembly.connection_points()) == 1
