"""A will that waits for the disk has a copy at the coordinator, so that it survives its connection point."""

import pytest

from cluster.connection_point.notes import is_note
from cluster.messages import (
    COORDINATOR_PEER,
    DISK_FULL,
    ClientClosed,
    ClientConnected,
    ClientPassable,
    Died,
    Log,
    PassClient,
    Send,
    WritesWait,
)
from cluster.mqtt.packets import ConnackPacket, DisconnectPacket, Will
from cluster.wire.codec import decode_message, encode_message
from tests.support.cluster.crashes import restart_coordinator_of
from tests.support.mqtt.site import Site
from tests.support.mqtt.stepped_broker import Broker

HOLD_MS = 32_000


class Outage(Broker):
    """A broker with a full disk, and an offline subscriber to its wills."""

    def __init__(self):
        super().__init__()
        self.drop(self.login("wall", "state", expiry_s=600))
        self.settle()
        self.log, self.sent, self.is_coordinator_mute = [], [], False
        self.assembly.instruct = self._instruct
        self.fill_disk()

    def _instruct(self, peer, instructions):
        self.log += [one.text for one in instructions if isinstance(one, Log)]
        for message in (one.message for one in instructions if isinstance(one, Send)):
            if "Will" in type(message).__name__:
                self.sent.append(decode_message(encode_message(message)))
        return [] if self.is_coordinator_mute and peer == COORDINATOR_PEER else instructions

    def device(self, name, payload=None):
        return self.login(name, will=Will("state", payload or name.encode(), 1, False))

    def crash_and_find_space(self):
        del self.assembly.unsynced
        self.crash(self.peer)

    def wills(self):
        self.wait(HOLD_MS)
        return [one.payload for one in self.got(self.login("wall", expiry_s=600))]


@pytest.fixture
def broker():
    return Outage()


def test_the_replacement_publishes_the_will_after_the_hold(broker):
    assert broker.got(broker.device("lamp"), ConnackPacket)
    broker.crash_and_find_space()
    wall = broker.login("wall", expiry_s=600)
    broker.wait(HOLD_MS - 4000)
    assert broker.got(wall) == []
    broker.wait(4000)
    assert [one.payload for one in broker.got(wall)] == [b"lamp"]


def test_a_will_survives_if_its_own_write_finds_the_disk_full(broker):
    broker.assembly.feed(broker.peer, WritesWait(""))
    lamp = broker.device("lamp")
    broker.fill_disk()
    broker.settle()
    assert broker.got(lamp, ConnackPacket)
    broker.crash_and_find_space()
    assert broker.wills() == [b"lamp"]


def test_a_device_that_returns_or_has_said_goodbye_is_not_reported(broker):
    broker.device("back")
    broker.say(broker.device("polite"), DisconnectPacket())
    broker.crash_and_find_space()
    broker.login("back")
    assert broker.wills() == []


@pytest.mark.parametrize("steps", range(6))
def test_a_crash_around_the_write_leaves_one_will(broker, steps):
    broker.device("lamp")
    del broker.assembly.unsynced
    broker.assembly.feed(broker.peer, WritesWait(""))
    for _ in range(steps):
        broker.step()
    broker.crash(broker.peer)
    assert broker.wills() == [b"lamp"]


def test_a_copy_ends_when_its_will_is_stored(broker):
    broker.device("lamp")
    broker.free_disk()
    broker.sent.clear()
    broker.crash(broker.peer)
    assert broker.sent == []


def test_the_copy_outlasts_a_replacement_that_cannot_write_either(broker):
    broker.device("lamp")
    broker.crash(broker.peer)
    broker.fill_disk()
    broker.crash_and_find_space()
    assert broker.wills() == [b"lamp"]


def test_the_replacement_stores_the_will(broker):
    broker.device("lamp")
    broker.crash_and_find_space()
    assert any(map(is_note, broker.assembly.session_disks[broker.peer].read().retained))


def test_a_new_coordinator_gets_the_copies(broker):
    broker.device("lamp")
    restart_coordinator_of(broker.assembly)
    broker.wait(200)
    broker.crash_and_find_space()
    assert broker.wills() == [b"lamp"]


def test_the_will_is_lost_if_the_coordinator_fails_too(broker):
    broker.device("lamp")
    del broker.assembly.unsynced
    restart_coordinator_of(broker.assembly, cold=True)
    broker.wait(200)
    assert broker.wills() == []


def test_only_the_first_logins_wait_for_a_coordinator_that_does_not_reply(broker):
    broker.is_coordinator_mute = True  # as while it waits for the same disk
    first = broker.device("first")
    broker.wait(900)
    assert not broker.got(first, ConnackPacket)
    broker.wait(200)
    assert broker.got(first, ConnackPacket)
    assert broker.got(broker.device("second"), ConnackPacket)
    assert broker.gauges()["wills_unprotected"] == 2
    broker.is_coordinator_mute = False
    broker.crash_and_find_space()
    assert broker.wills() == [b"first", b"second"]


def test_a_login_that_is_abandoned_while_it_waits_leaves_no_will(broker):
    broker.is_coordinator_mute = True
    broker.drop(broker.device("lamp"))
    broker.wait(1200)
    broker.is_coordinator_mute = False
    broker.crash_and_find_space()
    assert broker.wills() == []


def test_a_will_beyond_the_limit_is_admitted_with_a_warning(broker, monkeypatch):
    monkeypatch.setattr("cluster.connection_point.mqtt.will_copies.COPIES_BYTES", 2000)
    broker.say(broker.device("gone", 1000 * b"g"), DisconnectPacket())
    broker.device("fits", 1000 * b"f")
    assert broker.got(broker.device("late", 1000 * b"l"), ConnackPacket)
    (warning,) = (line for line in broker.log if "a crash may lose it" in line)
    assert warning.startswith("will not stored yet: client 'late'")
    assert broker.gauges()["wills_unprotected"] == 1
    broker.crash_and_find_space()
    assert broker.wills() == [1000 * b"f"]


def test_no_copy_is_made_while_the_disk_works(broker):
    broker.free_disk()
    broker.drop(broker.device("lamp"))
    broker.wait(200)
    assert broker.sent == []


def test_a_will_that_has_moved_to_a_full_disk_survives_its_receiver():
    site, passed = Site(), []
    assembly, (receiver, donor) = site.assembly, site.assembly.connection_points()
    lamp = site.device("lamp", slot=1, will=Will("state", b"offline", 1))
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
    site.run_until(lambda: not any(map(is_note, assembly.session_disks[donor].read().retained)))
    died = Died(receiver, assembly.incarnations[receiver], "killed by the test")
    site.crash(receiver)
    del assembly.unsynced
    assembly.feed(COORDINATOR_PEER, died)
    site.run_until(lambda: receiver in assembly.serving)
    wall = site.device("wall", "state")
    site.wait(140)
    assert wall.messages() == [("state", "offline")]
