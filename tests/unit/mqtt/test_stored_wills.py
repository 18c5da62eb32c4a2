"""A will is on disk from its CONNACK until its subscribers have it."""

import pytest

from cluster.messages import DISK_FULL, ClientConnected, WritesWait
from cluster.mqtt.packets import ConnackPacket, ConnectPacket, DisconnectPacket, Will
from tests.support.mqtt.stepped_broker import Broker

HOLD_MS = 32_000
each_session = pytest.mark.parametrize("expiry_s", [0, 600], ids=["clean", "persistent"])


def will(payload=b"offline"):
    return Will("state", payload, 1, False)


def watched():
    broker = Broker()
    broker.drop(broker.login("wall", "state", expiry_s=600))
    return broker


def wills_after_a_crash(broker):
    broker.crash(broker.peer)
    broker.wait(HOLD_MS)
    return [one.payload for one in broker.got(broker.login("wall", expiry_s=600))]


def stall(broker):
    broker.assembly.unsynced = list


@each_session
def test_a_crash_right_after_connack_keeps_the_will(expiry_s):
    broker = watched()
    broker.assembly.feed(broker.peer, ClientConnected(99, protocol="mqtt"))
    broker.send({99: ConnectPacket(version=4, client_id="lamp", clean_start=not expiry_s, will=will())})
    while not broker.written[99]:
        if broker.assembly.touched or broker.assembly.lanes:
            stall(broker)
            broker.settle()
            del broker.assembly.unsynced
        else:
            broker.assembly.sync(broker.peer)
    assert wills_after_a_crash(broker) == [b"offline"]


@each_session
@pytest.mark.parametrize("steps", range(0, 12, 2))
def test_a_crash_during_the_publication_does_not_repeat_the_will(expiry_s, steps):
    broker = watched()
    broker.drop(broker.login("lamp", expiry_s=expiry_s, will=will()))
    for _ in range(steps):
        broker.step()
    assert wills_after_a_crash(broker) == [b"offline"]


def test_only_a_clean_session_with_a_will_waits_for_the_disk():
    stall(broker := watched())
    lamp, plain = broker.login("lamp", will=will()), broker.login("plain")
    assert broker.got(plain, ConnackPacket)
    assert not broker.got(lamp, ConnackPacket)


def test_a_login_that_is_abandoned_while_its_will_is_written_leaves_none():
    stall(broker := watched())
    broker.drop(broker.login("lamp", will=will()))
    del broker.assembly.unsynced
    broker.settle()
    assert wills_after_a_crash(broker) == []


def test_clean_sessions_log_in_while_the_disk_is_full_and_their_wills_are_stored_later():
    stall(broker := watched())
    early = broker.login("early", will=will(b"early"))
    broker.assembly.feed(broker.peer, WritesWait(DISK_FULL))
    late, brief = broker.login("late", will=will(b"late")), broker.login("brief", will=will(b"brief"))
    assert all(broker.got(one, ConnackPacket) for one in (early, late, brief))
    broker.say(brief, DisconnectPacket())
    broker.free_disk()
    assert wills_after_a_crash(broker) == [b"early", b"late"]
