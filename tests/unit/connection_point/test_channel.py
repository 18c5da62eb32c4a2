"""The channel between connection points, over a network that loses, duplicates and reorders segments."""

import random
from types import SimpleNamespace

import pytest

from cluster.connection_point import channel
from cluster.connection_point.state.clock import Clock
from cluster.connection_point.state.membership import Membership
from cluster.messages import CONNECTION_POINT, ToClient, TransferSession
from cluster.messages.handover import MemoryCut


def view(*incarnations):
    members = [SimpleNamespace(layer=CONNECTION_POINT, slot=n, incarnation=one) for n, one in enumerate(incarnations)]
    return SimpleNamespace(members=members, connection_points=(0, 1), access_points=(0,))


class End:
    def __init__(self, slot, incarnations=(1, 2)):
        self.clock, self.membership, self.out = Clock(), Membership(slot, view(*incarnations)), []
        self.channel = channel.PeerChannel(incarnations[slot], self.clock, self.membership, self.out)
        self.channel.view_changed()
        self.delivered, self.restarted = [], []
        self.channel.on_restart.append(self.restarted.append)

    def take(self):
        self.channel.flush()
        relays, self.out[:] = [one.message for one in self.out], []
        return relays

    def receive(self, *relays):
        for relay in relays:
            self.delivered += [message for _, message in self.channel.receive(relay)]

    def tick(self, ms):
        self.clock.now_ms += ms
        self.channel.tick()


@pytest.mark.parametrize("seed", range(20))
def test_messages_arrive_once_and_in_order(seed, monkeypatch):
    monkeypatch.setattr(channel, "SEGMENT_BYTES", 16)
    monkeypatch.setattr(channel, "WINDOW_BYTES", 64)
    rng, ends, sent, network = random.Random(seed), [End(0), End(1)], [[], []], []
    for step in range(1500):
        slot, is_faulty = rng.randrange(2), step < 300
        if is_faulty and rng.random() < 0.2:
            sent[slot].append(ToClient(step, rng.randbytes(rng.randrange(60))))
            ends[slot].channel.send(1 - slot, sent[slot][-1])
        ends[slot].tick(300)
        network += ends[slot].take()
        rng.shuffle(network)
        for _ in range(rng.randint(0, len(network))):
            relay = network.pop()
            ends[relay.receiver].receive(*[relay] * (rng.randrange(3) if is_faulty else 1))
    assert [end.delivered for end in ends] == sent[::-1]
    assert not network


def test_a_migration_does_not_delay_small_messages_or_exceed_the_window():
    sender, receiver = End(0), End(1)
    sender.channel.send(1, TransferSession(1, "lab", MemoryCut([], [], None, bytes(4 * channel.WINDOW_BYTES))))
    sender.channel.send(1, ToClient(1, b"ping"))
    relays = sender.take()
    assert sum(len(relay.data) for relay in relays if relay.is_bulk) == channel.WINDOW_BYTES
    receiver.receive(*relays)
    assert receiver.delivered == [ToClient(1, b"ping")]


def test_the_moves_of_one_round_share_their_segments():
    sender, receiver = End(0), End(1)
    messages = [TransferSession(number, "lab", MemoryCut([], [], None, bytes(100))) for number in range(500)]
    for message in messages:
        sender.channel.send(1, message)
    relays = sender.take()
    receiver.receive(*relays)
    assert len(relays) <= 3
    assert receiver.delivered == messages


def test_a_restarted_peer_gets_nothing_that_was_sent_to_its_predecessor():
    sender, receiver = End(0), End(1, (1, 5))
    sender.channel.send(1, ToClient(1, b"old"))
    receiver.receive(*sender.take())
    sender.membership.view = view(1, 5)
    sender.channel.view_changed()
    sender.channel.send(1, ToClient(1, b"new"))
    sender.tick(channel.RETRANSMIT_MS)
    receiver.receive(*sender.take())
    assert (sender.restarted, receiver.delivered) == ([1], [ToClient(1, b"new")])


def test_a_message_that_arrives_during_a_recovery_is_delivered_and_acknowledged_afterwards():
    sender, receiver = End(0), End(1)
    receiver.membership.recovering = True
    sender.channel.send(1, ToClient(1, b"x"))
    receiver.receive(*sender.take())
    receiver.tick(50)
    assert not receiver.delivered + receiver.out
    receiver.membership.recovering = False
    assert list(receiver.channel.resume()) == [(0, ToClient(1, b"x"))]
    receiver.tick(50)
    sender.receive(*receiver.take())
    sender.tick(channel.RETRANSMIT_MS)
    assert not sender.out


def test_a_timeout_retransmits_one_segment_and_a_reported_gap_all_of_them():
    sender, receiver = End(0), End(1)
    messages = [ToClient(number, b"x") for number in range(50)]
    for message in messages:
        sender.channel.send(1, message)
    sender.take()
    sender.tick(channel.RETRANSMIT_MS)
    (probe,) = sender.take()
    receiver.receive(probe)
    receiver.tick(50)
    sender.receive(*receiver.take())
    receiver.receive(*sender.take())
    assert receiver.delivered == messages
