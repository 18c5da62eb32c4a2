"""Sessions that move together take each of their messages along once."""

from collections import Counter

import pytest

from cluster.config import Flow
from cluster.connection_point import channel
from cluster.connection_point.migration import client_moves, durable_cargo, handover, memory_cargo
from cluster.messages import ClientClosed, ClientConnected, ClientPassable, PassClient, Relay
from cluster.mqtt.packets import PubackPacket, PublishPacket, SubscribePacket, TopicRequest
from cluster.testing import LocalCluster
from tests.sim.stored_messages import check_holders
from tests.support.cluster.durable import LEAVER, OTHER, durable
from tests.support.cluster.faults import crash, machine_of
from tests.support.conversation import simulated
from tests.support.mqtt.site import Site
from tests.support.waiting import until

NAMES = [f"d{number}" for number in range(12)]
SIZE = 60_000


class Traffic:
    """Counts the bytes that the leaving connection point sends about moves, without the retransmitted segments."""

    def __init__(self, local):
        self._segments, self._put = {}, local._assembly._put
        local._assembly._put = self._count

    def _count(self, sender, receiver, message):
        if sender == LEAVER and isinstance(message, Relay) and message.is_bulk and message.data:
            self._segments[message.sender_incarnation, message.receiver_incarnation, message.number] = len(message.data)
        self._put(sender, receiver, message)

    @property
    def bytes(self):
        return sum(self._segments.values())


async def subscribe(local, name, text="exists n"):
    async with durable(local, name, connection_point=1) as client:
        await client.subscribe(text)


async def broadcast(local, count, size):
    """Queue `count` messages for all of NAMES, which are offline."""
    for name in NAMES:
        await subscribe(local, name)
    async with local.connect("p") as publisher:
        await publisher.publish_many({"n": n, "text": "x" * size} for n in range(count))


async def check_arrival(local, count, size, names=NAMES):
    for name in names:
        async with durable(local, name, manual_ack=True) as client:
            stream = await client.take_up(0)
            got = [await anext(stream) for _ in range(count)]
            assert [(one.attributes["n"], len(one.attributes["text"])) for one in got] == [
                (n, size) for n in range(count)
            ]
            assert not any(one.redelivered for one in got)
            for one in got:
                await one.ack()


def records_of(local):
    """Return how many messages the connection points remember for the sake of moves."""
    parts = [machine_of(local, peer).parts for peer in local._assembly.connection_points()]
    records = [
        *(one for own in parts for one in own.handovers.sent_messages.by_receiver.values()),
        *(one for own in parts for one in own.session_receiver.messages.by_donor.values()),
    ]
    return sum(map(len, records))


@pytest.mark.parametrize("count", [1, 100])
@simulated
async def test_a_scale_in_sends_a_message_once_for_all_batches_of_sessions(count, monkeypatch):
    monkeypatch.setattr(client_moves, "BATCH", 5)
    async with LocalCluster(connection_points=2) as local:
        await broadcast(local, count, SIZE // count)
        traffic = Traffic(local)
        await local.admin.scale(connection_points=1)
        assert SIZE < traffic.bytes < 1.5 * SIZE
        assert len(check_holders(machine_of(local, OTHER).parts.resident_sessions)) == count
        await check_arrival(local, count, SIZE // count)
        await until(lambda: not records_of(local))


@pytest.mark.parametrize("victim", [LEAVER, OTHER], ids=["donor", "receiver"])
@simulated
async def test_a_crash_between_two_sessions_makes_the_donor_send_the_message_again(victim, monkeypatch):
    monkeypatch.setattr(handover, "PER_TICK", 1)
    async with LocalCluster(connection_points=2) as local:
        await broadcast(local, 1, SIZE)
        traffic, receiver = Traffic(local), machine_of(local, OTHER).parts.resident_sessions
        await local.admin.scale(connection_points=1, wait=False)
        await until(lambda: len(receiver))
        assert len(receiver) < len(NAMES)
        crash(local, victim)
        await until(lambda: local.status()["recovered"] == 1 and not local.status()["recovery"])
        await local.admin.scale(connection_points=1)
        assert 2 * SIZE < traffic.bytes < 2.5 * SIZE
        await check_arrival(local, 1, SIZE)


def move(local, *names):
    parts = machine_of(local, LEAVER).parts
    parts.client_moves.move([one for one in parts.table.sessions.values() if one.client_id in names], OTHER.slot, "")


@simulated
async def test_a_later_session_gets_a_message_that_the_receiver_has_freed_meanwhile(monkeypatch):
    async with LocalCluster(connection_points=2) as local:
        await broadcast(local, 1, SIZE)
        traffic, receiver = Traffic(local), machine_of(local, OTHER).parts.resident_sessions
        with monkeypatch.context() as patch:
            patch.setattr(client_moves.DurableCargo, "may_cut", is_first)
            move(local, "d0", "d1")
            await until(lambda: receiver.find("d0"))
            await check_arrival(local, 1, SIZE, ["d0"])
            await until(lambda: not len(receiver.messages))
        await until(lambda: receiver.find("d1"))
        await check_arrival(local, 1, SIZE, ["d1"])
        assert traffic.bytes < 1.5 * SIZE


def is_first(cargo):
    return cargo.client_id == "d0"


@simulated
async def test_both_sides_forget_the_messages_when_the_moves_have_ended():
    async with LocalCluster(connection_points=2) as local:
        await broadcast(local, 1, SIZE)
        receiver = machine_of(local, OTHER).parts.resident_sessions
        for name in NAMES[:2]:
            move(local, name)
            await until(lambda name=name: receiver.find(name))
            await check_arrival(local, 1, SIZE, [name])
            await until(lambda: not records_of(local) and not len(receiver.messages))


@simulated
async def test_the_receiver_forgets_a_message_that_the_donor_has_freed_while_other_moves_go_on(monkeypatch):
    monkeypatch.setattr(client_moves.DurableCargo, "may_cut", is_first)
    async with LocalCluster(connection_points=2) as local, local.connect("p") as publisher:
        await subscribe(local, "d0")
        await subscribe(local, "d1", "exists other")
        await publisher.publish({"n": 0})
        move(local, "d0", "d1")
        await until(lambda: machine_of(local, OTHER).parts.resident_sessions.find("d0"))
        await until(lambda: not records_of(local))
        assert machine_of(local, LEAVER).parts.handovers.pending


@simulated
async def test_a_donor_exports_no_more_than_its_channel_can_take(monkeypatch):
    backlogs, send = [], channel.PeerChannel.send

    def measure(self, slot, message):
        send(self, slot, message)
        backlogs.append(sum(len(data) for data, _ in self._stream(slot, True).unsent))

    monkeypatch.setattr(channel.PeerChannel, "send", measure)
    async with LocalCluster(connection_points=2) as local, local.connect("p") as publisher:
        for name in NAMES:
            await subscribe(local, name, f'to == "{name}"')
            await publisher.publish_many({"n": n, "to": name, "text": "x" * SIZE} for n in range(5))
        await local.admin.scale(connection_points=1)
        assert max(backlogs) < channel.WINDOW_BYTES + 6 * SIZE
        await check_arrival(local, 5, SIZE)


@pytest.fixture
def cuts_by_tick(monkeypatch):
    counts, send = Counter(), handover.Handovers._send

    def count(handovers, one):
        counts[handovers._clock.now_ms] += 1
        send(handovers, one)

    monkeypatch.setattr(handover.Handovers, "_send", count)
    return counts


@simulated
async def test_fewer_sessions_move_per_tick_if_their_queues_are_long(monkeypatch, cuts_by_tick):
    monkeypatch.setattr(durable_cargo, "NOTIFICATIONS_AT_ONCE", 1)
    async with LocalCluster(connection_points=2) as local:
        await broadcast(local, handover.PER_TICK // 2, 1)
        await local.admin.scale(connection_points=1)
        assert list(cuts_by_tick.values()) == [2] * (len(NAMES) // 2)


def test_clean_sessions_move_at_the_pace_of_their_bytes_and_then_share_a_queued_message(monkeypatch, cuts_by_tick):
    monkeypatch.setattr(memory_cargo, "BYTES_AT_ONCE", SIZE // 70)  # each queue takes over half of a tick's cuts
    site, passed = Site(flow=Flow(flight_bytes=1000)), []
    assembly, (first, second) = site.assembly, site.assembly.connection_points()
    devices = [site.device(name, slot=1) for name in NAMES]
    for device in devices:
        device.say(SubscribePacket(1, (TopicRequest("all", 1),)))
        assembly.feed(second, ClientPassable(device.socket[1]))
    operator, payloads = site.device("operator"), [b"\xff" + bytes([n]) * SIZE for n in range(3)]
    for payload in payloads:
        operator.say(PublishPacket("all", payload, 1, packet_id=1))
    assembly.instruct = lambda _, given: passed.extend(one for one in given if type(one) is PassClient) or given
    donor = assembly.roles[second].machine.parts
    donor.client_moves.move(list(donor.table.sessions.values()), first.slot, "")
    site.run_until(lambda: len(passed) == len(NAMES))
    assert max(cuts_by_tick.values()) == 2
    by_number = {one.socket[1]: one for one in devices}
    for order in passed:
        by_number[order.connection].socket = first, 900 + order.connection
        assembly.feed(second, ClientClosed(order.connection))
        assembly.feed(first, ClientConnected(900 + order.connection, protocol="mqtt", state=order.state))
    site.wait(1)

    sessions = assembly.roles[first].machine.parts.table.by_client_id
    held = [chunk.payload for name in NAMES for chunk in sessions[name].outbox.waiting()]
    assert len(held) == len(NAMES)
    assert len(set(map(id, held))) == 1
    for device in devices:
        device.say(*(PubackPacket(one.packet_id) for one in device.came if type(one) is PublishPacket))
        assert [one.payload for one in device.came if type(one) is PublishPacket] == payloads
