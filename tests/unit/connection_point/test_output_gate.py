"""What leaves a connection point while its writes wait, and what a crash or a pause then does to its clients."""

from typing import get_args

import pytest

from cluster.connection_point import journal
from cluster.connection_point.routing import changes
from cluster.connection_point.state.output_gate import OutputGate
from cluster.messages import (
    COORDINATOR_PEER,
    MATCHER,
    ClientConnected,
    DurableEnded,
    DurableMoved,
    Flush,
    Log,
    Peer,
    Send,
    Tick,
)
from cluster.mqtt.packets import (
    ConnackPacket,
    ConnectPacket,
    PubackPacket,
    PublishPacket,
    SubackPacket,
    UnsubackPacket,
    UnsubscribePacket,
    Will,
)
from tests.support.mqtt.stepped_broker import Broker


def test_the_writes_that_close_the_gate():
    """A new frequent write belongs in UNGATED, with its reason. Any other belongs here."""
    closing = {one.__name__ for one in set(get_args(journal.Write)) - journal.UNGATED}
    assert closing == {"EndSession", "SaveSubscription", "RemoveSubscription", "RemoveRule"}


def test_output_waits_in_order_for_its_own_batch_and_repetitions_are_held_once():
    gate = OutputGate(writes := journal.Journal())
    ended, moved = Send(COORDINATOR_PEER, DurableEnded("a")), Send(COORDINATOR_PEER, DurableMoved("b"))
    writes.write(journal.EndSession(1))
    assert gate.admit([moved, ended, Log("text"), moved]) == [Log("text")]
    first = writes.take()
    writes.close_gate()
    assert gate.admit([Flush()]) == []
    second = writes.take()
    writes.stored(first.number)
    assert gate.admit([]) == [ended, moved]
    writes.stored(second.number)
    assert gate.admit([ended]) == [Flush(), ended]
    assert not writes.gated


ENDINGS = {
    "expiry": lambda broker, lamp: (broker.drop(lamp), broker.wait(5000)),
    "unsubscribe": lambda broker, lamp: broker.say(lamp, UnsubscribePacket(2, ("lamp",))),
    "clean start": lambda broker, _: broker.login("lamp"),
}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("recovers", [False, True])
def test_a_publisher_waits_until_the_end_of_its_subscriber_is_stored(ending, recovers):
    broker = Broker()
    lamp = broker.login("lamp", "lamp", expiry_s=2)
    broker.assembly.unsynced = list  # this change is the first write that meets the full disk
    ENDINGS[ending](broker, lamp)
    broker.fill_disk()
    assert broker.is_acknowledged("other")
    if recovers:
        broker.crash(Peer(MATCHER, 0))
    assert not broker.is_acknowledged("lamp")
    assert not broker.got(lamp, UnsubackPacket)
    broker.free_disk()
    assert broker.got(broker.last, PubackPacket)
    assert bool(broker.got(lamp, UnsubackPacket)) == (ending == "unsubscribe")


def test_a_session_that_is_due_to_expire_on_a_full_disk_holds_up_no_recovery():
    broker = Broker()
    lamp = broker.login("lamp", "lamp", expiry_s=2)
    broker.fill_disk()
    ENDINGS["expiry"](broker, lamp)
    broker.crash(Peer(MATCHER, 0))
    assert broker.is_acknowledged("other")


def test_changes_that_wait_for_the_disk_do_not_block_those_of_ordinary_sessions(monkeypatch):
    monkeypatch.setattr(changes, "CHANGES_IN_FLIGHT", 2)
    broker = Broker()
    lamps = [broker.login(name, "lamp", expiry_s=60) for name in "abcd"]
    broker.fill_disk()
    for lamp in lamps:
        broker.say(lamp, UnsubscribePacket(2, ("lamp",)))
    assert broker.got(broker.login("wall", "other"), SubackPacket)
    assert broker.gauges()["changes_underway"] == 2
    broker.free_disk()
    assert all(broker.got(lamp, UnsubackPacket) for lamp in lamps)


@pytest.mark.parametrize("ends_session", [False, True])
@pytest.mark.parametrize("steps", range(0, 12, 2))
def test_a_will_arrives_once_whenever_the_broker_crashes(steps, ends_session):
    broker = Broker()
    broker.drop(broker.login("wall", "state", expiry_s=60))
    lamp = broker.login("lamp", expiry_s=60, will=Will("state", b"offline", 1, True))
    broker.drop(lamp)
    if ends_session:
        broker.assembly.feed(broker.peer, ClientConnected(99, protocol="mqtt"))
        broker.send({99: ConnectPacket(version=5, client_id="lamp", clean_start=True)})
    for _ in range(steps):
        broker.step()
    broker.crash(broker.peer)
    broker.wait(32_000)
    assert [one.payload for one in broker.got(broker.login("wall", expiry_s=60))] == [b"offline"]
    assert not broker.assembly.roles[broker.peer].machine.parts.wills.by_client_id


@pytest.mark.parametrize("qos", [0, 1])
def test_a_crash_repeats_a_message_unless_it_has_qos_0(qos):
    broker = Broker()
    wall = broker.login("wall", "t", expiry_s=60, qos=qos)
    broker.send({broker.login("sensor"): PublishPacket("t", b"1", 1, packet_id=1)})
    while not broker.got(wall):
        broker.step()
    broker.crash(broker.peer)
    assert len(broker.got(broker.login("wall", expiry_s=60))) == qos


def test_a_pause_of_the_broker_counts_against_no_keep_alive_and_no_expiry():
    broker = Broker()
    lamp = broker.login("lamp", keep_alive=4)
    broker.drop(broker.login("wall", expiry_s=10))
    broker.wait(1000)
    broker.now_ms += 65_000
    broker.assembly.feed(broker.peer, Tick(broker.now_ms, 65_000))
    broker.wait(3000)
    assert lamp not in broker.closed
    assert broker.got(broker.login("wall", expiry_s=10), ConnackPacket)[0].session_present
    broker.wait(4000)
    assert lamp in broker.closed


def test_an_ended_session_withholds_acknowledgements_only_until_its_end_is_stored():
    """A departing connection point exits after that write, and a later acknowledgement would never be sent."""
    broker = Broker()
    broker.login("lamp", "lamp", expiry_s=60)
    broker.assembly.unsynced = list
    broker.login("lamp")
    batches = broker.assembly.session_disks[broker.peer].waiting
    assert not broker.is_acknowledged("lamp")
    broker.assembly.sync(broker.peer, batches)
    broker.wait(100)
    assert broker.got(broker.last, PubackPacket)
