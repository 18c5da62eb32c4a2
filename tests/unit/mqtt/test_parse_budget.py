"""Tests that a client's many or long subscriptions are parsed in batches, so that other clients are not starved."""

from unittest.mock import Mock

import pytest

from cluster.config import ClientLimits
from cluster.membership.member import SliceMember
from cluster.messages import ClientClosed, ClientConnected
from cluster.mqtt import subscribing
from cluster.mqtt.encoding import encode
from cluster.mqtt.packets import (
    ConnackPacket,
    ConnectPacket,
    Properties,
    PublishPacket,
    SubackPacket,
    SubscribePacket,
    TopicRequest,
    UnsubackPacket,
    UnsubscribePacket,
)
from tests.support.mqtt.many_devices import Fleet

LONG = f'value > 0 or name == "{"x" * 3000}"'
KEPT = {"clean_start": False, "properties": Properties(session_expiry_interval=600)}


@pytest.fixture
def reads(monkeypatch):
    """Record how many subscription texts are parsed during each state machine event."""
    counts, handle, read = [], SliceMember.handle, Mock(wraps=subscribing.read_subscription)

    def counting(role, event):
        before, out = read.call_count, handle(role, event)
        counts.append(read.call_count - before)
        return out

    monkeypatch.setattr(subscribing, "read_subscription", read)
    monkeypatch.setattr(SliceMember, "handle", counting)
    return counts


def long_requests(count, ending=""):
    return tuple(TopicRequest(f"t/{number}?{LONG}{ending}", 1) for number in range(count))


@pytest.mark.full(after=1)
@pytest.mark.parametrize(
    ("text", "reasons", "read_most"),
    [("t/{}", (0,) * 499 + (0x97,) * 2501, 800), ("t/{}?x >", (0x8F,) * 3000, 3001), ("t", (0,) * 3000, 3001)],
    ids=["too many", "wrong", "repeated"],
)
def test_a_long_subscribe_is_read_in_batches(text, reasons, read_most, reads):
    fleet = Fleet(1, limits=ClientLimits(subscriptions=500))
    fleet.send({1: SubscribePacket(1, (TopicRequest("old", 0),))})
    fleet.settle()
    reads.clear()
    requests = [TopicRequest(text.format(number), 0, retain_handling=2) for number in range(3000)]
    fleet.send({1: SubscribePacket(2, (*requests, TopicRequest("old", 1)))})
    fleet.send({1: PublishPacket("old", b"1")})
    fleet.wait(5000)
    assert [answer.reasons for answer in fleet.got(1, SubackPacket)] == [(0,), (*reasons, 1)]
    assert max(reads) <= 250
    assert sum(reads) <= read_most
    assert len(fleet.got(1)) == 1


@pytest.mark.full(after=1)
@pytest.mark.parametrize(("ending", "reason"), [("", 1), (" or =", 0x8F)], ids=["right", "wrong"])
@pytest.mark.parametrize("per_packet", [1, 100])
def test_long_filters_are_read_two_at_a_time_and_within_the_budget(ending, reason, per_packet, reads):
    fleet, requests = Fleet(1), long_requests(100, ending)
    packets = [SubscribePacket(at + 1, requests[at : at + per_packet]) for at in range(0, 100, per_packet)]
    fleet.send({1: b"".join(encode(packet, 5) for packet in packets)})
    fleet.settle()
    assert sum(reads) < 80
    fleet.wait(10_000)
    assert [one for answer in fleet.got(1, SubackPacket) for one in answer.reasons] == [reason] * 100
    assert max(reads) <= 2


def test_an_unsubscribe_reads_one_batch_of_the_texts_that_it_does_not_know(reads):
    fleet = Fleet(0)
    fleet.send({0: UnsubscribePacket(2, (*(one.topic_filter for one in long_requests(50)), "#"))})
    fleet.settle()
    assert [answer.reasons for answer in fleet.got(0, UnsubackPacket)] == [(0x11,) * 50 + (0,)]
    assert max(reads) == 1


def test_many_long_where_properties_are_refused():
    fleet = Fleet(1)
    fleet.send({1: SubscribePacket(1, (TopicRequest("t", 0),), Properties(user_property=(("$where", LONG),) * 6))})
    fleet.wait(100)
    (answer,) = fleet.got(1, SubackPacket)
    assert answer.reasons == (0x8F,)
    assert "all $where together have more than 16384 characters" in answer.properties.reason_string


@pytest.mark.parametrize("cut_off", [False, True])
def test_a_persistent_session_is_resumed_in_batches_and_gets_its_backlog(cut_off, reads):
    fleet = Fleet(1, **KEPT)
    fleet.send({1: SubscribePacket(1, long_requests(20))})
    fleet.wait(1000)
    fleet.assembly.feed(fleet.peer, ClientClosed(1))
    for number in (19, 0, 7):
        fleet.send({0: PublishPacket(f"t/{number}", b"1", 1, packet_id=number + 1)})
    fleet.wait(200)
    reads.clear()
    for connection in (2, 3) if cut_off else (3,):
        fleet.assembly.feed(fleet.peer, ClientConnected(connection, protocol="mqtt"))
        fleet.send({connection: ConnectPacket(version=5, client_id="device-1", **KEPT)})
        for _ in range(100):
            if sum(reads) < 5:
                fleet.step()
        assert 5 <= sum(reads) < 20
    fleet.wait(200)
    welcome, *messages = fleet.got(3, (ConnackPacket, PublishPacket))
    assert welcome.session_present
    assert [message.topic for message in messages] == ["t/19", "t/0", "t/7"]
    assert max(reads) <= 2
