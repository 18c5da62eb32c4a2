"""A will is on disk from its CONNACK until its subscribers have it."""

import pytest

from cluster.connection_point.notes import is_note
from cluster.messages import DISK_FULL, ClientClosed, ClientConnected, ClientPassable, Log, PassClient, WritesWait
from cluster.mqtt.packets import ConnackPacket, ConnectPacket, DisconnectPacket, Properties, Will
from tests.support.mqtt.site import PERSISTENT, Site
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


def test_a_will_that_a_full_disk_keeps_from_being_stored_is_logged_and_survives_a_crash():
    broker, instructions = watched(), []
    broker.login("early", will=will(b"early"))
    broker.fill_disk()
    broker.assembly.instruct = lambda _, given: instructions.extend(given) or given
    assert broker.got(broker.login("late", will=will(b"late")), ConnackPacket)
    (warning,) = (one.text for one in instructions if isinstance(one, Log) and "will not stored yet" in one.text)
    assert "client 'late'" in warning
    del broker.assembly.unsynced  # the next process finds space
    assert wills_after_a_crash(broker) == [b"early", b"late"]


def test_a_persistent_login_waits_for_its_will_although_the_disk_fills_meanwhile():
    stall(broker := watched())
    lamp, wills = (
        broker.login("lamp", expiry_s=600, will=will()),
        broker.assembly.roles[broker.peer].machine.parts.wills,
    )
    while wills.by_client_id["lamp"][0].batch is None:
        broker.assembly.sync(broker.peer)
        broker.settle()
    broker.fill_disk()
    broker.wait(2000)
    assert not broker.got(lamp, ConnackPacket)
    broker.free_disk()
    assert broker.got(lamp, ConnackPacket)


def test_the_donor_keeps_a_will_that_the_receiver_cannot_store():
    site, passed = Site(), []
    assembly, (receiver, donor) = site.assembly, site.assembly.connection_points()
    lamp = site.device("lamp", slot=1, will=will())
    assembly.feed(donor, ClientPassable(lamp.socket[1]))
    assembly.instruct = lambda _, given: passed.extend(one for one in given if isinstance(one, PassClient)) or given
    site.scale(connection_points=1)
    site.run_until(lambda: passed)
    unsynced = assembly.unsynced
    assembly.unsynced = lambda: [peer for peer in unsynced() if peer != receiver]
    assembly.feed(receiver, WritesWait(DISK_FULL))
    assembly.feed(donor, ClientClosed(lamp.socket[1]))
    lamp.socket = receiver, 900
    assembly.feed(receiver, ClientConnected(900, protocol="mqtt", state=passed[0].state))
    site.wait(3)
    assert any(map(is_note, assembly.session_disks[donor].read().retained))


def test_a_clean_start_after_the_hold_is_no_return():
    site = Site()
    wall = site.device("wall", "state", slot=0)
    delayed = Will("state", b"offline", properties=Properties(will_delay_interval=600))
    site.device("lamp", slot=1, will=delayed, **PERSISTENT).drop()
    site.wait(1)
    site.crash(site.assembly.connection_points()[1])
    site.wait(40)
    site.device("lamp", slot=1)
    site.wait(3)
    assert wall.messages() == [("state", "offline")]


def test_a_short_session_expiry_does_not_end_the_hold_while_the_fleet_returns():
    site, brief = Site(), {"clean_start": False, "properties": Properties(session_expiry_interval=10), "will": will()}
    wall = site.device("wall", "state", slot=0)
    for name in ("first", "second"):
        site.device(name, slot=1, **brief)
    site.crash(site.assembly.connection_points()[1])
    site.run_until(lambda: len(site.assembly.serving) == 2)
    for name, after_s in ("first", 28), ("second", 7):
        site.wait(after_s)
        site.device(name, slot=1, **brief)
    site.wait(15)
    assert wall.messages() == []
